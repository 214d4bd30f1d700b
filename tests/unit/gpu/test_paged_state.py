"""Whatever copies an optimizer's state leaves it in the optimizer's own tensors, which may be paged."""

import pytest
import torch
from fake_device import CUDA, is_on_gpu, paged_like, run_on_fake_gpus
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.algorithms.worker.optimizer_broadcast import broadcast_optimizer_state
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.resuming.part import keeping_own


def new_job(make_momentum=paged_like):
    """Returns a model with a large and a small tensor, its optimizer, and the momenta that this starts with."""
    torch.manual_seed(0)
    model = nn.Linear(256, 128).to(CUDA)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    momenta = [make_momentum(model.weight), torch.zeros_like(model.bias)]
    for parameter, momentum in zip(model.parameters(), momenta, strict=True):
        optimizer.state[parameter]["momentum_buffer"] = momentum
    return model, optimizer, momenta


def holds(optimizer, momenta) -> bool:
    present = [state["momentum_buffer"] for state in optimizer.state.values()]
    return list(map(id, present)) == list(map(id, momenta))


def take_steps(model, optimizer, rank, num_steps):
    for step in range(num_steps):
        for each in model.parameters():
            each.grad = torch.full_like(each, 1.0 + rank + step)
        optimizer.step()


def test_a_forecast_with_paged_state_gives_the_weights_of_one_without():
    def weights_with(make_momentum):
        def body(communicator, gpu):
            model, plain, momenta = new_job(make_momentum)
            optimizer = DistributedOptimizer(
                plain, model, "pipesgd", communicator=communicator, forecast=True
            )
            take_steps(model, optimizer, communicator.rank, 4)
            optimizer.finish()
            assert holds(plain, momenta)
            return model.weight.detach().cpu()

        return run_on_fake_gpus(SimulatedCluster(2), body)

    torch.testing.assert_close(weights_with(paged_like), weights_with(torch.zeros_like), rtol=0, atol=0)


def test_a_broadcast_of_the_state_fills_own_tensors_and_gives_an_idle_rank_usable_ones():
    def body(communicator, gpu):
        rank = communicator.rank
        model, optimizer, momenta = new_job(torch.zeros_like if rank == 2 else paged_like)
        take_steps(model, optimizer, rank, 1)
        if rank == 3:
            optimizer.state.clear()
        broadcast_optimizer_state(communicator, optimizer, always=True)
        take_steps(model, optimizer, 0, 1)
        momentum = optimizer.state[model.weight]["momentum_buffer"]
        assert is_on_gpu(momentum) if rank == 3 else holds(optimizer, momenta)
        return momentum.cpu().unique().item()

    assert run_on_fake_gpus(SimulatedCluster(4), body) == pytest.approx([1.9] * 4)


def test_a_rank_that_resumes_exactly_gets_its_own_values_back():
    def body(communicator, gpu):
        model, optimizer, momenta = new_job()
        take_steps(model, optimizer, communicator.rank, 1)
        with keeping_own(model, optimizer, is_needed=True):
            broadcast_optimizer_state(communicator, optimizer, always=True)
        assert holds(optimizer, momenta)
        return [each.cpu().unique().item() for each in momenta]

    assert run_on_fake_gpus(SimulatedCluster(2), body) == [[1.0, 1.0], [2.0, 2.0]]
