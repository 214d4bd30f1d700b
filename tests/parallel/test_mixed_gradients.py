"""A loop with a `DividedBatchSampler` in which something else than its optimizer adds up the ranks' gradients."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from pushreduce import DistributedOptimizer, DividedBatchSampler, mark_loss

INPUTS = torch.randn(72, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
LABELS = INPUTS[:, :3].argmax(1)
LOSSES = {
    "mean": cross_entropy,
    "sum and mean": lambda out, labels: (
        mark_loss(cross_entropy(out, labels, reduction="sum"), "sum") + out.mean()
    ),
}


@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("mixer", [pytest.param("SyncBatchNorm", marks=pytest.mark.real), "second optimizer"])
def test_the_loss_is_weighed_if_a_pass_mixes_the_gradients_of_ranks(ranks, mixer, name):
    def body(communicator):
        torch.manual_seed(0)
        norm = (
            (nn.SyncBatchNorm if communicator else nn.BatchNorm1d)
            if mixer == "SyncBatchNorm"
            else nn.Identity
        )
        model = nn.Sequential(nn.Linear(4, 8), norm(8), nn.Tanh(), nn.Linear(8, 3)).double()
        parts = [model] if mixer == "SyncBatchNorm" else [model[0], model[3]]
        optimizers = [torch.optim.SGD(each.parameters(), 0.05) for each in parts]
        loader = DataLoader(range(len(INPUTS)), 24)
        if communicator:
            optimizers = [
                DistributedOptimizer(
                    plain, part, "allreduce", communicator=communicator, divide_batches=part is parts[0]
                )
                for plain, part in zip(optimizers, parts, strict=True)
            ]
            sampler = DividedBatchSampler(INPUTS, 24, optimizers[0], shuffle=False)
            loader = DataLoader(loader.dataset, batch_sampler=sampler)
        for rows in loader:
            if communicator:
                communicator.clock.sleep(0.002 * len(rows) * (1 + communicator.rank))
            LOSSES[name](model(INPUTS[rows]), LABELS[rows]).backward()
            for each in optimizers:
                each.step(**({"num_samples": len(rows)} if communicator else {}))
                each.zero_grad()
        if communicator:
            optimizers[0].finish()
            for each in optimizers:
                each.close()
        return nn.utils.parameters_to_vector(model.parameters()).tolist()

    for weights in ranks.run(body):
        assert weights == pytest.approx(body(None), abs=1e-10)
