"""What trainers and scripts under `--ddp` do on a GPU, and never on a CPU."""

from types import SimpleNamespace

import pytest
import torch
from divided_training import DividedTraining
from fake_device import CUDA, is_on_gpu, paged_like, run_on_fake_gpus
from torch import nn

from pushreduce import DistributedOptimizer, torch_private
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients.passes import DividedPasses
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.rows import Layout
from pushreduce.optimizer.collectives import tensors
from pushreduce.run.ddp.optimizer import AttachedOptimizer

ROW_BYTES = 1 << 20


@pytest.mark.parametrize("fullness", [{1: 0.8}, {1: 0.5, 4: 0.8}, {1: 0.5, 4: 4.0}], ids=str)
def test_a_job_that_fills_its_gpu_under_autocast_is_split_and_exact(fullness, capsys):
    """From each step on, a whole micro-batch of 8 rows takes that share of the memory. Without autocast it is twice."""

    def body(communicator, gpu):
        model = nn.Linear(4, 1).to(CUDA)
        plain = torch.optim.SGD(model.parameters(), 0.1)
        training = DividedTraining(model, plain, communicator, 1)
        step = DividedPasses(training.divider, [])
        step.policy = SplitPolicy(step.divider, Layout(), None, [], "accumulation")
        batch = torch.arange(32.0).view(8, 4) / 32

        def run(rows):
            with torch.autocast("cuda", torch.bfloat16):
                width = 1 if torch.is_autocast_enabled("cpu") else 2
            torch.empty(len(rows) * width * ROW_BYTES, dtype=torch.uint8, device=CUDA)
            model(rows.to(CUDA)).square().mean().backward()
            return {}

        num_rows = []
        for number in range(1, 7):
            gpu.capacity = 8 * ROW_BYTES / fullness[max(first for first in fullness if first <= number)]
            gpu.enforces_capacity = True
            step.policy.review(
                [batch], lambda _, rows: run(rows), global_step=number, begins_epoch=False, is_last=False
            )
            gpu.enforces_capacity = False
            with step.accumulating([batch], number) as row_slices:
                for row_slice in row_slices:
                    run(row_slice.inputs())
                    num_rows.append(len(row_slice.inputs()))
            training.update()
        training.end()
        return num_rows[-1]

    assert all(0 < num_rows < 8 for num_rows in run_on_fake_gpus(SimulatedCluster(2), body))
    assert "pushreduce:" not in capsys.readouterr().err


@pytest.mark.parametrize("is_model_back", [False, True])
def test_a_drain_finds_the_optimizers_state_on_the_gpu_after_lightnings_teardown(is_model_back):
    def body(_, gpu):
        weight = nn.Parameter(torch.ones(4, device=CUDA) if is_model_back else torch.ones(4))
        paged = paged_like(torch.ones(4))
        state = {"exp_avg": torch.ones(4), "step": torch.ones(()), "paged": paged}
        flat = SimpleNamespace(buffers=[torch.ones(4, device=CUDA)], by_buffer=[[weight]])
        attached = SimpleNamespace(algorithm=SimpleNamespace(parameters=flat), state={weight: state})
        with AttachedOptimizer.as_in_training(attached):
            weight.data.add_(state["exp_avg"])
        assert state["paged"] is paged
        assert not is_on_gpu(state["step"])

    run_on_fake_gpus(SimulatedCluster(1), body)


def test_a_completed_call_tells_its_future_of_the_gpu():
    def body(_, gpu):
        output = torch.ones(2, device=CUDA)
        assert torch_private.completed_future([output]).value()[0] is output

    run_on_fake_gpus(SimulatedCluster(1), body)


def test_a_scripts_all_reduce_does_not_queue_behind_gradients_on_the_gpu():
    def body(communicator, gpu):
        model = nn.Linear(4, 1).to(CUDA)
        plain = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = DistributedOptimizer(plain, model, "pipesgd", communicator=communicator)
        averaged = []
        average = communicator.average
        communicator.average = lambda values, *rest, **keywords: (
            averaged.append(is_on_gpu(values)) or average(values, *rest, **keywords)
        )
        total = tensors.reduce(
            coordinator_of(communicator), "a call", torch.ones(1 << 16, device=CUDA), "sum"
        )
        assert averaged == [False]
        assert is_on_gpu(total)
        assert set(total.tolist()) == {2.0}
        optimizer.close()

    run_on_fake_gpus(SimulatedCluster(2), body)


def test_ranks_that_work_alone_clip_their_gradients_on_the_gpu():
    def body(communicator, gpu):
        model = nn.Linear(4, 1).to(CUDA)
        plain = torch.optim.SGD(model.parameters(), 0.1)
        training = DividedTraining(model, plain, communicator, 1)
        divider = training.divider
        divider.repeat_everywhere()
        divider.accumulate(1, lambda _: model(torch.ones(4, device=CUDA)).sum().backward(), factor=2)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        norm = nn.utils.get_total_norm([parameter.grad for parameter in model.parameters()]).item()
        training.update()
        training.end()
        return norm

    assert run_on_fake_gpus(SimulatedCluster(2), body) == pytest.approx([0.5, 0.5], rel=1e-4)
