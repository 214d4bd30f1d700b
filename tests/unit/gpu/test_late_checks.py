"""The checks that a GPU answers a step late still find what they find on a CPU, and do so before anything is saved."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from gpu_training import new_model, train, weights_of
from small_loop import SETTINGS, build

from pushreduce import DistributedOptimizer
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.simulated.communicator import Aborted, SimulatedCluster
from pushreduce.compression.matrices import orthonormalise_stacks


def script(name, *, before_step=None, after_step=None, num_steps=9, end=weights_of, **options):
    """Returns a rank's body. The hooks get the rank, the number of the step and the model."""

    def body(communicator, gpu=None):
        model, optimizer = new_model(gpu)
        optimizer = model.optimizer = DistributedOptimizer(
            optimizer, model, name, communicator=communicator, **options
        )
        steps = iter(range(1, num_steps + 1))

        def update(loss) -> None:
            step = next(steps)
            loss.backward()
            optimizer.synchronize()
            if before_step:
                before_step(communicator.rank, step, model)
            optimizer.step()
            if after_step:
                after_step(communicator.rank, step, model)

        train(communicator, gpu, model, update, num_steps)
        optimizer.finish()
        return end(model)

    return body


def on_gpus(body):
    return run_on_fake_gpus(SimulatedCluster(2), body)


def poison(at_step: int, value: float = math.nan):
    def hook(rank, step, model) -> None:
        if (rank, step) == (1, at_step):
            model[0].weight.grad.fill_(value)

    return hook


@pytest.mark.slow_except("*-3", "lasgd-6")
@pytest.mark.parametrize("num_steps", [3, 6])
@pytest.mark.parametrize("name", ["lasgd", "sgp", "localsgd", "pipesgd", "powersgd"])
def test_a_non_finite_gradient_is_reported_with_its_step_and_rank(name, num_steps) -> None:
    cause = "step 3 is not finite on rank 1|from rank 1 in sending round 2, on rank 0, are not finite"
    if name in ("pipesgd", "powersgd"):  # The other rank may find it first, in the mean.
        cause = "step [34] is not finite"
    with pytest.raises(FloatingPointError, match=cause):
        on_gpus(script(name, before_step=poison(3), num_steps=num_steps))


@pytest.mark.parametrize("num_steps", [3, 6])
def test_all_reduce_sgd_names_the_rank_even_after_the_last_step(num_steps) -> None:
    def body(communicator, gpu):
        model, optimizer = new_model(gpu)
        algorithm, steps = build_algorithm("allreduce", model, optimizer, communicator), iter(range(1, 9))

        def update(loss) -> None:
            (loss * (math.nan if (communicator.rank, next(steps)) == (1, 3) else 1.0)).backward()
            algorithm.step(8)

        with pytest.raises(FloatingPointError, match=r"step 3 is not finite on rank 1$"):  # noqa: PT012
            train(communicator, gpu, model, update, num_steps)
            algorithm.finish()

    on_gpus(body)


def test_the_state_of_a_non_finite_step_cannot_be_saved() -> None:
    def save(rank, step, model) -> None:
        model.optimizer.state_dict()

    with pytest.raises(
        FloatingPointError, match="step 3 was not finite on rank 1, so its state must not be saved"
    ):
        on_gpus(script("lasgd", before_step=poison(3), after_step=save))


@pytest.mark.parametrize(
    ("name", "options"), [("lasgd", {}), ("localsgd", {"local_steps": 4}), ("sgp", {"staleness": 1})]
)
def test_an_overflow_of_float16_names_the_remedy(name, options) -> None:
    with pytest.raises(FloatingPointError, match="fit float16: choose bfloat16"):
        on_gpus(script(name, before_step=poison(7, 1e9), num_steps=12, compression="float16", **options))


@pytest.mark.parametrize("name", ["allreduce", "lasgd", "sgp"])
def test_the_loop_saves_nothing_after_a_non_finite_last_step(tmp_path, name) -> None:
    settings = replace(SETTINGS, algorithm=name, training=replace(SETTINGS.training, epochs=0.12))

    def body(communicator, gpu):
        loop = build(settings, communicator, tmp_path, CUDA)
        if communicator.rank == 1:
            parameter = next(loop.model.parameters())
            parameter.register_hook(lambda gradient: gradient * (math.nan if loop.num_steps == 2 else 1.0))
        loop.run()

    with pytest.raises(Aborted, match="not finite") as caught:
        on_gpus(body)
    assert caught.value.exit_code == 2
    assert not list(tmp_path.rglob("*.pt"))


@pytest.mark.parametrize(("name", "gauge"), [("localsgd", "drift"), ("powersgd", "low_rank_share")])
def test_gauges_are_complete_after_finish(name, gauge) -> None:
    body = script(name, end=lambda model: model.optimizer.algorithm.stats.gauges[gauge])
    assert on_gpus(body) == pytest.approx(SimulatedCluster(2).run(body), rel=1e-4)


def at_step_5(write):
    def hook(rank, step, model) -> None:
        if step == 5:
            with torch.no_grad():
                write(model)

    return hook


DILOCO = {"local_steps": 2, "outer": "nesterov"}
"""Its outer optimizer would pull replaced weights back, unless the algorithm restarts."""


@pytest.mark.parametrize(
    "write",
    [
        lambda model: model.load_state_dict({key: 3 * each for key, each in model.state_dict().items()}),
        lambda model: model[0].weight.add_(1.0),
        lambda model: setattr(model[0].weight, "data", model[0].weight + 1.0),
        lambda model: model[0].weight.clamp_(-0.24, 0.24),
        lambda model: model[0].weight.data.clamp_(-0.24, 0.24),
    ],
)
@pytest.mark.filterwarnings("error")
def test_a_write_to_the_weights_has_the_same_effect_as_on_a_cpu(write) -> None:
    body = script("localsgd", after_step=at_step_5(write), **DILOCO)
    torch.testing.assert_close(on_gpus(body), SimulatedCluster(2).run(body), rtol=0, atol=0)


def test_a_replacement_through_data_restarts_a_step_late_with_a_warning() -> None:
    write = at_step_5(lambda model: model[0].weight.data.add_(1.0))
    body = script("localsgd", after_step=write, local_steps=4, outer="nesterov")
    with pytest.warns(UserWarning, match="replaced through .data, which a GPU reveals one step late"):
        weights = on_gpus(body)[0]
    assert weights[:256].mean() > 0.9


@pytest.mark.parametrize("name", ["allreduce", "pipesgd"])
def test_diverged_replicas_are_found(name) -> None:
    def diverge(rank, step, model) -> None:
        if (rank, step) == (1, 2):
            model[0].weight.data.add_(0.2)

    with pytest.raises(UsageError, match="differs between ranks"):
        on_gpus(script(name, after_step=diverge, num_steps=14))


@pytest.mark.parametrize("first_step", [1, 7])
def test_gradients_that_ranks_scale_differently_leave_the_replicas_identical(caplog, first_step) -> None:
    def scale(rank, step, model) -> None:
        for parameter in model.parameters():
            parameter.grad.data.mul_(1.0 + rank * (step >= first_step))

    body = script("allreduce", before_step=scale, num_steps=11)
    weights = on_gpus(body)
    assert "ranks scaled or changed their gradients in different ways" in caplog.text
    assert torch.equal(*weights)
    if first_step == 1:  # The first steps are checked at once.
        assert torch.equal(weights[0], SimulatedCluster(2).run(body)[0])


@pytest.mark.parametrize("irregularity", ["samples", "passes", "steps"])
def test_irregular_ranks_get_the_same_result_as_on_a_cpu(irregularity) -> None:
    def body(communicator, gpu=None):
        model, optimizer = new_model(gpu)
        optimizer = DistributedOptimizer(optimizer, model, "allreduce", communicator=communicator)
        rank, steps = communicator.rank, iter(range(9))

        def update(loss) -> None:
            is_odd = rank == 1 and next(steps) == 6
            for _ in range(2 if is_odd and irregularity == "passes" else 1):
                optimizer.algorithm.before_accumulating()  # On real ranks, backward() makes both calls.
                loss.backward(retain_graph=True)
                optimizer.synchronize()
            optimizer.step(num_samples=3 if is_odd and irregularity == "samples" else 8)

        train(communicator, gpu, model, update, 9 - 2 * rank * (irregularity == "steps"))
        optimizer.finish()
        return weights_of(model)

    torch.testing.assert_close(on_gpus(body), SimulatedCluster(2).run(body), rtol=0, atol=0)


@pytest.mark.parametrize("write", [lambda table: table.add_(1.0), lambda table: table.data.add_(1.0)])
def test_a_changed_buffer_of_rank_0_reaches_all_ranks(write) -> None:
    def change(rank, step, model) -> None:
        if (rank, step) == (0, 6):
            write(model.table)

    body = script("allreduce", before_step=change, end=lambda model: model.table.tolist())
    assert on_gpus(body) == [[2.0] * 3] * 2


def test_ranks_on_different_kinds_of_device_are_refused() -> None:
    with pytest.raises(UsageError, match="on a GPU on some ranks and on the CPU on others"):
        on_gpus(lambda communicator, gpu: script("lasgd")(communicator, gpu if communicator.rank else None))


def test_dependent_columns_become_zero_as_on_a_cpu() -> None:
    generator = torch.Generator().manual_seed(0)
    stacks = [torch.randn(3, rows, rank, generator=generator) for rows, rank in [(9, 4), (30, 4), (7, 2)]]
    stacks[0][0, :, 1] = 2 * stacks[0][0, :, 0]
    stacks[1][1, :, 0] = 0.0
    stacks[2][2] = 0.0

    def body(communicator, gpu):
        return [each.cpu() for each in orthonormalise_stacks([each.to(CUDA) for each in stacks])]

    (bases,) = run_on_fake_gpus(SimulatedCluster(1), body)
    torch.testing.assert_close(bases, orthonormalise_stacks(stacks))
    assert not bases[0][0, :, 1].any()


@pytest.mark.slow_except("2bit:hadamard")
@pytest.mark.parametrize("compression", ["1bit", "2bit:hadamard"])
def test_resets_and_weight_decay_are_followed_without_waiting(compression) -> None:
    def body(communicator, gpu):
        model, _ = new_model(gpu)
        inner, weight = torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.1), next(model.parameters())
        weight.data[0, 0].fill_(0.25)  # A large first write would count as replacing the weights.
        settings = {"outer": "isoloco", "local_steps": 2, "compression": compression}
        optimizer = DistributedOptimizer(inner, model, "localsgd", communicator=communicator, **settings)

        def update(loss) -> None:
            loss.backward()
            optimizer.step()
            weight.data[0, 0].fill_(0.25)

        train(communicator, gpu, model, update)
        assert [dict(each) for each in gpu.waits[4:] if each.total()] == []
        with optimizer.consensus():
            return weight[0, 0].item()

    assert run_on_fake_gpus(SimulatedCluster(2), body) == [0.25, 0.25]
