"""Tests Pipe-SGD on matrix parameters, with damped updates and low-rank compression of the gradients."""

from __future__ import annotations

import io
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from linear_map import NUM_INPUTS, NUM_OUTPUTS, SGD, gradient, linear, set_gradient, train, vector
from torch import nn

from pushreduce.algorithms.oracles import global_view
from pushreduce.algorithms.pipesgd import SPEC
from pushreduce.algorithms.pipesgd.algorithm import PipeSGD
from pushreduce.algorithms.pipesgd.oracle import replay
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.section import SettingsError, check

DAMPED, LOW_RANK = PipeSGDSettings(damped_rank=4), PipeSGDSettings(damped_rank=4, sent_rank=3)
both = pytest.mark.parametrize("settings", [DAMPED, LOW_RANK], ids=["damped", "factored"])
NUM_WEIGHTS = NUM_OUTPUTS * NUM_INPUTS


def build(communicator: Any, settings: PipeSGDSettings, sgd: dict[str, Any] = SGD, **more: Any) -> PipeSGD:
    model = linear()
    return PipeSGD(model, torch.optim.SGD(model.parameters(), **sgd), communicator, settings, seed=5, **more)


def assert_equal_to_oracle(
    run: Any, settings: PipeSGDSettings, lengths: list[list[int]], is_adam: bool
) -> None:
    """The ranks use different numbers of samples, and take the given numbers of steps before each `finish()`."""

    def body(communicator):
        model, rank = linear(), communicator.rank
        events: list[dict[str, Any]] = []
        parameters = model.parameters()
        optimizer = torch.optim.Adam(parameters, 0.02) if is_adam else torch.optim.SGD(parameters, **SGD)
        algorithm = PipeSGD(
            model, optimizer, communicator, settings, seed=5, recorder=events.append, max_grad_norm=2.0
        )
        first = 0
        for length in lengths[rank]:
            train(algorithm, range(first, first + length), 4 + rank)
            algorithm.finish()
            first += length
        return vector(model), events

    ends, traces = zip(*run(body), strict=True)
    sgd = global_view.SGD(momentum=0.9, nesterov=True, weight_decay=1e-3, max_grad_norm=2.0)
    rule = global_view.Adam(max_grad_norm=2.0) if is_adam else sgd
    expected = replay(
        vector(linear()),
        traces,
        lambda rank, step, x: gradient(rank, step, x, 4 + rank),
        rule,
        settings,
        seed=5,
    )
    np.testing.assert_allclose(ends, expected, rtol=1e-8, atol=1e-10)
    assert all(np.array_equal(ends[0], other) for other in ends)
    if len(ends) > 1:
        assert len(traces[0][0]["damped"]) == (settings.damped_rank > 0)
        assert len(traces[0][0]["factored"]) == (settings.sent_rank is not None)


@pytest.mark.slow_except("*-factored-adam", "*-damped-sgd")
@pytest.mark.parametrize("is_adam", [False, True], ids=["sgd", "adam"])
@both
def test_equals_its_oracle(ranks, settings, is_adam):
    assert_equal_to_oracle(ranks.run, settings, [[7, 3 + 3 * rank] for rank in range(ranks.size)], is_adam)


@pytest.mark.slow
@given(
    settings=st.builds(
        PipeSGDSettings, st.integers(1, 3), st.integers(0, 2), sent_rank=st.none() | st.integers(1, 3)
    ),
    lengths=st.lists(st.lists(st.integers(1, 5), min_size=2, max_size=2), min_size=2, max_size=3),
    seed=st.integers(0, 1000),
)
def test_all_ranks_use_the_same_bases_under_any_timing(settings, lengths, seed):
    assert_equal_to_oracle(
        SimulatedCluster(len(lengths), jitter=3.0, seed=seed).run, settings, lengths, False
    )


def test_only_the_largest_directions_of_an_update_are_damped(ranks):
    """Two directions of the ten-row matrix are damped. The bias is not damped, and neither is a single worker."""
    random = np.random.default_rng(0)
    left, right = (
        np.linalg.qr(random.standard_normal((length, 4)))[0] for length in (NUM_OUTPUTS, NUM_INPUTS)
    )
    sizes, shares = np.array([9.0, 8.0, 1.0, 0.5]), [0.1, 0.1, 1.0, 1.0] if ranks.size > 1 else 1.0
    values, expected = (
        np.append(left * each @ right.T, np.ones(NUM_OUTPUTS)) for each in (sizes, sizes * shares)
    )

    def body(communicator):
        algorithm = build(communicator, DAMPED, {"lr": 1.0})
        for _ in range(10):
            before = vector(algorithm.model)
            set_gradient(algorithm.model, values)
            algorithm.step(1)
        moved = before - vector(algorithm.model)
        algorithm.finish()
        return moved

    for moved in ranks.run(body):
        np.testing.assert_allclose(moved, expected, atol=1e-10)


def test_every_mean_gradient_is_applied_or_stays_in_the_residual(ranks):
    """Most of it must be applied, even if the first gradients are zero, which could leave the factors zero for ever."""
    gradients = np.random.default_rng(0).standard_normal((30, ranks.size, NUM_WEIGHTS + NUM_OUTPUTS)) + 1.0
    gradients[:4] = 0.0

    def body(communicator):
        algorithm = build(communicator, replace(LOW_RANK, damped_rank=0), {"lr": 1.0})
        before = vector(algorithm.model)
        for values in gradients[:, communicator.rank]:
            set_gradient(algorithm.model, values.copy())
            algorithm.step(3)
        algorithm.finish()
        kept = np.zeros_like(before)
        for rest in algorithm.state_dict()["rests"].values():
            kept[:NUM_WEIGHTS] = communicator.average(rest, "kept").flatten().numpy()
        return before - vector(algorithm.model), kept

    for moved, kept in ranks.run(body):
        np.testing.assert_allclose(moved + kept, gradients.mean(axis=1).sum(axis=0), rtol=1e-11, atol=1e-11)
        assert np.linalg.norm(kept) < 0.1 * np.linalg.norm(moved)


@both
def test_a_matrix_without_a_gradient_stays_where_it_is(ranks, settings):
    def body(communicator):
        algorithm = build(communicator, settings)
        train(algorithm, range(3), 12)
        algorithm.finish()
        before, algorithm.model.weight.grad = vector(algorithm.model), None
        algorithm.model.bias.grad = torch.ones_like(algorithm.model.bias)
        algorithm.step(1)
        algorithm.finish()
        return before != vector(algorithm.model)

    for has_moved in ranks.run(body):
        assert has_moved.tolist() == [False] * NUM_WEIGHTS + [True] * NUM_OUTPUTS


@both
def test_rows_without_gradients_stay_and_a_two_class_head_has_the_full_learning_rate(settings):
    def body(communicator):
        model = nn.ParameterList(torch.zeros(shape, dtype=torch.float64) for shape in ((40, 12), (2, 12)))
        algorithm = PipeSGD(model, torch.optim.SGD(model, lr=1.0), communicator, settings)
        for _ in range(6):
            model[0].grad, model[1].grad = torch.randn_like(model[0]), torch.ones_like(model[1])
            model[0].grad[20:] = 0.0
            algorithm.step(1)
        algorithm.finish()
        return model

    embedding, head = SimulatedCluster(2).run(body)[0]
    assert embedding[:20].all()
    assert not embedding[20:].any()
    assert (head == -6.0).all()


@both
def test_matrices_of_one_shape_are_treated_independently(settings):
    """The second of three matrices has a gradient in every other step. Alone, the others are too small to matter."""

    def run(communicator, large):
        shapes = [(10, 12) if index in large else (1,) for index in range(3)]
        model = nn.ParameterList(torch.zeros(shape, dtype=torch.float64) for shape in shapes)
        algorithm = PipeSGD(model, torch.optim.SGD(model, **SGD), communicator, settings)
        for step in range(8):
            for index, each in enumerate(model):
                values = np.random.default_rng([communicator.rank, step, index]).standard_normal(each.shape)
                each.grad = (
                    None if index == 1 and (step + communicator.rank) % 2 else torch.from_numpy(values)
                )
            algorithm.step(1)
        algorithm.finish()
        return model

    def body(communicator):
        for index, together in enumerate(run(communicator, (0, 1, 2))):
            torch.testing.assert_close(together, run(communicator, (index,))[index], rtol=1e-9, atol=1e-12)

    SimulatedCluster(2).run(body)


def test_the_residual_is_kept_while_a_rank_has_no_gradient():
    def body(communicator):
        algorithm = build(communicator, LOW_RANK)
        train(algorithm, range(3), 12)
        algorithm.finish()
        before = [rest.clone() for rest in algorithm.state_dict()["rests"].values()]
        algorithm.model.weight.grad = None
        algorithm.step(1)
        algorithm.skip_step()
        algorithm.finish()
        torch.testing.assert_close(list(algorithm.state_dict()["rests"].values()), before, rtol=0, atol=0)

    SimulatedCluster(2).run(body)


@both
def test_autocast_and_memory_layout_do_not_change_the_result(ranks, settings):
    def run(communicator, memory_format, is_cast):
        torch.manual_seed(3)
        model = nn.Conv2d(4, 12, 3).to(memory_format=memory_format)
        algorithm = PipeSGD(
            model, torch.optim.SGD(model.parameters(), **SGD, fused=True), communicator, settings
        )
        for step in range(4):
            random = torch.Generator().manual_seed(10 * step + communicator.rank)
            for each in model.parameters():
                each.grad = torch.empty_like(each).copy_(torch.randn(each.shape, generator=random))
            with torch.autocast("cpu", enabled=is_cast):
                algorithm.step(1)
        algorithm.finish()
        return model.weight.detach()

    def body(communicator):
        plain = run(communicator, torch.contiguous_format, False)
        torch.testing.assert_close(run(communicator, torch.channels_last, True), plain, rtol=0, atol=1e-5)

    ranks.run(body)


@both
def test_a_resumed_run_equals_one_that_only_called_finish(ranks, settings):
    """The runs are bitwise equal, except where Horovod sums over several ranks in an order that may vary."""

    def body(communicator):
        finished, resumed = build(communicator, settings), build(communicator, settings)
        train(finished, range(6), 3)
        finished.finish()
        file = io.BytesIO()
        torch.save([part.state_dict() for part in (finished.model, finished.optimizer, finished)], file)
        file.seek(0)
        parts = (resumed.model, resumed.optimizer, resumed)
        for part, state in zip(parts, torch.load(file, weights_only=True), strict=True):
            part.load_state_dict(state)
        for algorithm in (finished, resumed):
            train(algorithm, range(6, 11), 3)
            algorithm.finish()
        return vector(finished.model), vector(resumed.model)

    for finished, resumed in ranks.run(body):
        np.testing.assert_allclose(resumed, finished, rtol=0, atol=1e-13 if ranks.real else 0)


def test_resuming_with_other_settings_keeps_the_residual_or_is_refused():
    def body(communicator):
        algorithm = build(communicator, LOW_RANK)
        train(algorithm, range(3), 12)
        algorithm.finish()
        state = algorithm.state_dict()
        other = build(communicator, PipeSGDSettings(pipeline_steps=2, damped_rank=1, sent_rank=2))
        other.load_state_dict(state)
        assert other.state_dict()["rests"][0].equal(state["rests"][0])
        train(other, range(4), 12)
        other.finish()
        for settings in (DAMPED, replace(LOW_RANK, sent_rank=6)):
            with pytest.raises(ValueError, match="resume with the run's own --compression-rank"):
                build(communicator, settings).load_state_dict(state)
        algorithm.load_state_dict(state)  # the tensors that are in use
        assert algorithm.state_dict()["rests"][0].any()
        algorithm.begin_at(100)
        assert not algorithm.state_dict()["rests"][0].any()

    SimulatedCluster(2).run(body)


@pytest.mark.slow
@both
def test_workers_that_round_differently_do_not_diverge(settings):
    """Each worker computes the directions itself. One worker's weights are off by float32 rounding in every step."""

    def body(communicator):
        algorithm, random = build(communicator, settings), torch.Generator().manual_seed(0)
        for step in range(300):
            train(algorithm, range(step, step + 1), 8)
            weight = algorithm.model.weight.detach()
            weight *= 1 + 1e-7 * communicator.rank * torch.randn(weight.shape, generator=random).double()
        algorithm.finish()
        return vector(algorithm.model)

    np.testing.assert_allclose(*SimulatedCluster(2).run(body), rtol=0, atol=2e-6)


@both
def test_the_spec_states_the_payload_size(settings):
    def body(communicator):
        algorithm = build(communicator, settings)
        train(algorithm, range(1), 3)
        num_bytes = algorithm.stats.bytes_sent
        algorithm.finish()
        return num_bytes

    stated = 130 * SPEC.payload_model_sizes(settings, [(NUM_OUTPUTS, NUM_INPUTS), (NUM_OUTPUTS,)])
    assert 0 < SimulatedCluster(2).run(body)[0] / 8 - stated < 15  # The difference is the control counters.


def test_damping_is_off_unless_one_of_its_settings_is_changed():
    assert PipeSGDSettings().damped_rank == 0
    assert PipeSGDSettings(damped_share=0.2).damped_rank == 4
    assert parse("--algorithm pipesgd --damped-share 0.2".split()).of_algorithm.damped_rank == 4


def test_replace_treats_the_default_rank_as_the_constructor_does():
    assert replace(PipeSGDSettings(), damped_share=0.2) == PipeSGDSettings(damped_rank=4, damped_share=0.2)
    assert replace(replace(PipeSGDSettings(), pipeline_steps=2), damped_share=0.2).damped_rank == 4
    assert replace(PipeSGDSettings(), damped_rank=2).damped_rank == 2
    assert replace(PipeSGDSettings(damped_rank=0), damped_share=0.2).damped_rank == 0


@pytest.mark.filterwarnings("error")
def test_damping_can_be_turned_off_for_a_damped_state_without_a_warning():
    def body(communicator):
        undamped = build(communicator, PipeSGDSettings(damped_rank=0))
        undamped.load_state_dict(build(communicator, DAMPED).state_dict())
        return undamped.state_dict()["rights"]

    assert SimulatedCluster(2).run(body) == [[], []]


def test_a_damped_state_does_not_lose_its_damping_silently():
    def body(communicator):
        state = build(communicator, DAMPED).state_dict()
        build(communicator, PipeSGDSettings()).load_state_dict(state)

    with pytest.warns(UserWarning, match="pass damped_rank=4 to keep it"):
        SimulatedCluster(2).run(body)


def test_a_damped_share_without_damped_directions_is_refused():
    with pytest.raises(SettingsError, match="--damped-share has no effect with --damped-rank 0"):
        check(PipeSGDSettings(damped_rank=0, damped_share=0.2))
