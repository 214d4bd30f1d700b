"""A loop under a `DistributedOptimizer` on simulated hosts, which can be compared with one machine's."""

from copy import deepcopy

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from pushreduce import DistributedOptimizer, DividedBatchSampler
from pushreduce.communication.simulated.communicator import SimulatedCluster

INPUTS = torch.randn(8000, 16, generator=torch.Generator().manual_seed(0))
WIDTH = 512
NUM_WEIGHTS = 2 * 16 * WIDTH
BATCH_SIZE = 16


class Job:
    """The hosts divide a batch in one second, and the link averages `bits(step)` per weight in that time."""

    def __init__(self, algorithm, bits, num_steps=60, rate=1e-4, limit=None, state=None, **options):
        vars(self).update(locals())
        self.step = 0

    def adapt(self, model, optimizer):
        """Stands for what a script does before it wraps the optimizer."""

    def on(self, num_ranks, ranks_per_host=1):
        """Returns the change of the weights."""

        def average_seconds(num_bytes, _):
            return 8 * num_bytes / NUM_WEIGHTS / self.bits(self.step)

        self.step = 0
        cluster = SimulatedCluster(num_ranks, ranks_per_host=ranks_per_host, average_seconds=average_seconds)
        results = cluster.run(self.train)
        self.weights_by_rank = [weights for weights, *_ in results]
        weights, self.names, self.saved = results[0]
        assert all(torch.equal(weights[-1], of_rank[-1]) for of_rank in self.weights_by_rank)
        return weights[-1] - weights[0]

    @property
    def had_equal_weights(self):
        """Whether all ranks had the same weights after each step of the last run."""
        return all(torch.equal(weights, self.weights_by_rank[0]) for weights in self.weights_by_rank)

    def compared_on(self, num_ranks, ranks_per_host=1):
        """Returns the distances from the first weights and from one machine's last, over that machine's way."""
        alone, change = self.on(1), self.on(num_ranks, ranks_per_host)
        return float(change.norm() / alone.norm()), float(change.dist(alone) / alone.norm())

    def train(self, ranks):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, WIDTH, bias=False), nn.GELU(), nn.Linear(WIDTH, 16, bias=False))
        weights = [parameters_to_vector(model.parameters()).detach()]
        optimizer = torch.optim.AdamW(model.parameters(), self.rate)
        loader = DataLoader(INPUTS[: BATCH_SIZE * self.num_steps], BATCH_SIZE)
        self.adapt(model, optimizer)
        if ranks.size > 1:
            optimizer = DistributedOptimizer(
                optimizer, model, self.algorithm, communicator=ranks, divide_batches=True, **self.options
            )
            sampler = DividedBatchSampler(loader.dataset, BATCH_SIZE, optimizer, shuffle=False)
            loader = DataLoader(loader.dataset, batch_sampler=sampler)
        if self.state:
            optimizer.load_state_dict(deepcopy(self.state))
        names = []
        for self.step, inputs in enumerate(loader):
            ranks.clock.sleep(ranks.size * len(inputs) / BATCH_SIZE)
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), inputs.tanh()).backward()
            optimizer.step(**{"num_samples": len(inputs)} if ranks.size > 1 else {})
            if self.limit:
                model[0].weight.data.clamp_(-self.limit, self.limit)
            weights.append(parameters_to_vector(model.parameters()).detach())
            if (name := getattr(optimizer, "name", "")) not in names[-1:]:
                names.append(name)
        getattr(optimizer, "finish", lambda: None)()
        weights.append(parameters_to_vector(model.parameters()).detach())
        return torch.stack(weights), names, optimizer.state_dict()
