"""`forecast` times GPUs correctly if a step has fewer micro-batches than there are GPUs. All times are virtual."""

import pytest
import torch
from divided_training import DividedTraining
from fake_device import CUDA, run_on_fake_gpus
from torch import nn

from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.communication.simulated.communicator import SimulatedCluster

SECONDS = 2.0


@pytest.mark.slow_except("3-2")
@pytest.mark.parametrize(("num_ranks", "count"), [(3, 2), (5, 1)])
def test_a_gpu_that_has_idled_is_not_taken_for_a_fast_one(monkeypatch, num_ranks, count):
    timed, choose = [], Chooser.choose

    def note_times(self, name, seconds_by_rank, parameters):
        timed.append(seconds_by_rank)
        return choose(self, name, seconds_by_rank, parameters)

    def body(communicator, gpu):
        model = nn.Linear(32, 32, bias=False).to(CUDA)
        plain = torch.optim.SGD(model.parameters(), lr=0.1)
        training = DividedTraining(model, plain, communicator, count, "forecast")
        source = training.divider

        def run(_):
            gpu.compute(SECONDS)
            model.weight.grad = torch.ones_like(model.weight)

        for _ in range(5):
            source.accumulate(count, run)
            gpu.synchronize()
            training.update()
        training.finish()

    monkeypatch.setattr(Chooser, "choose", note_times)
    cluster = SimulatedCluster(num_ranks, ranks_per_host=1, average_seconds=lambda *_: 1.0)
    run_on_fake_gpus(cluster, body, copy_seconds=0.0)
    assert timed[0] == pytest.approx([count * SECONDS] * num_ranks)
