"""The behaviour that a training loop relies on, tested for every registered algorithm.

Each algorithm runs with its default settings, and with those in `variants.EXTRA_SETTINGS`.
"""

from __future__ import annotations

import io
from typing import Any

import least_squares
import numpy as np
import pytest
import torch
from steps import SGD, build, train
from variants import MOVES_THE_MEAN, Trial, schedules, trials, with_hosts

from pushreduce import algorithms
from pushreduce.algorithms.oracles import global_view


@pytest.mark.slow_except("*-[0-9]", "*=4bit*", "*sparseloco*", "*graph=random-tau=2", "*patience_seconds=0.0")
@pytest.mark.parametrize("trial", [*trials(with_oracle=True), *schedules()])
def test_equals_its_oracle(ranks, trial: Trial) -> None:
    """The ranks run at different speeds and take different numbers of steps."""
    spec, settings = trial

    def body(communicator):
        events: list[dict[str, Any]] = []
        algorithm = build(communicator, trial, recorder=events.append)
        train(algorithm, range(12 + 5 * communicator.rank), seconds=1e-4)
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(algorithm.model), events

    results = ranks.run(body)
    rule = global_view.SGD(momentum=SGD["momentum"], nesterov=True, weight_decay=SGD["weight_decay"])
    x0 = least_squares.vector(least_squares.model())
    replay = algorithms.load(spec.oracle)
    traces = [events for _, events in results]
    expected = replay(x0, traces, least_squares.gradient, rule, settings, seed=0)
    for rank, (x, _) in enumerate(results):
        np.testing.assert_allclose(x, expected[rank], rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("trial", trials(with_oracle=True))
def test_a_sum_of_losses_counts_as_their_mean(ranks, trial: Trial) -> None:
    """As in translation, batch sizes differ between ranks and steps, and all summed losses share one divisor."""
    spec, settings = trial
    divisor = 10

    def size(rank: int, step: int) -> int:
        return 2 + (3 * rank + step) % 9

    def body(communicator):
        events: list[dict[str, Any]] = []
        algorithm = build(communicator, trial, recorder=events.append)
        for step in range(12):
            num_samples = size(communicator.rank, step)
            algorithm.optimizer.zero_grad()
            loss = least_squares.loss(algorithm.model, communicator.rank, step, num_samples)
            (loss * num_samples / divisor).backward()
            algorithm.step(num_samples, loss_divisor=divisor)
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(algorithm.model), events

    results = ranks.run(body)
    rule = global_view.SGD(momentum=SGD["momentum"], nesterov=True, weight_decay=SGD["weight_decay"])
    expected = algorithms.load(spec.oracle)(
        least_squares.vector(least_squares.model()),
        [events for _, events in results],
        lambda rank, step, x: least_squares.gradient(rank, step, x, size(rank, step)),
        rule,
        settings,
        seed=0,
    )
    for rank, (x, _) in enumerate(results):
        np.testing.assert_allclose(x, expected[rank], rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("trial", [*trials(), *schedules()])
def test_one_rank_equals_plain_sgd_bit_for_bit(ranks, trial: Trial) -> None:
    if ranks.size > 1:
        pytest.skip("needs exactly one rank")

    def body(communicator):
        algorithm = build(communicator, trial)
        train(algorithm, range(25))
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(algorithm.model)

    (x,) = ranks.run(body)
    expected = least_squares.train_plainly(25, **SGD)
    assert np.array_equal(x, expected) == (trial[1] not in MOVES_THE_MEAN)


@pytest.mark.parametrize("trial", trials())
def test_finish_is_idempotent_and_steps_may_follow(ranks, trial: Trial) -> None:
    def body(communicator):
        algorithm = build(communicator, trial)
        snapshots = []
        for step in range(4):
            train(algorithm, range(step, step + 1))
            for _ in range(2):
                algorithm.finish()
                snapshots.append(least_squares.vector(algorithm.model))
        algorithm.close()
        return snapshots, algorithm.progress.samples

    for snapshots, samples in ranks.run(body):
        assert samples == 20 * ranks.size
        if trial[1] in MOVES_THE_MEAN:
            continue
        for once, twice in zip(snapshots[::2], snapshots[1::2], strict=True):
            np.testing.assert_allclose(once, twice, rtol=1e-14, atol=1e-14)


@pytest.mark.parametrize(("trial", "worker"), with_hosts(timing_independent=True))
def test_its_state_restores_the_run(ranks, trial: Trial, worker: str) -> None:
    def body(communicator):
        left_out = (4, 7) if worker == "host" and communicator.rank % 2 else ()
        events: list[dict[str, Any]] = []
        undisturbed = build(communicator, trial, worker=worker, recorder=events.append)
        train(undisturbed, range(5), left_out=left_out)
        undisturbed.finish()
        samples = undisturbed.progress.samples
        file = io.BytesIO()
        parts = [undisturbed.model, undisturbed.optimizer, undisturbed]
        torch.save([part.state_dict() for part in parts], file)
        undisturbed.finish()  # as in a run that is evaluated before it continues
        finished = least_squares.vector(undisturbed.model)
        events.clear()
        train(undisturbed, range(5, 12), left_out=left_out)
        undisturbed.finish()

        file.seek(0)
        events_resumed: list[dict[str, Any]] = []
        resumed = build(communicator, trial, worker=worker, recorder=events_resumed.append)
        parts = [resumed.model, resumed.optimizer, resumed]
        for part, state in zip(parts, torch.load(file, weights_only=True), strict=True):
            part.load_state_dict(state)
        assert resumed.progress.samples == samples
        resumed.finish()
        np.testing.assert_allclose(least_squares.vector(resumed.model), finished, rtol=1e-13, atol=1e-14)
        events_resumed.clear()
        train(resumed, range(5, 12), left_out=left_out)
        resumed.finish()
        undisturbed.close()
        resumed.close()
        assert events_resumed == events
        return least_squares.vector(undisturbed.model), least_squares.vector(resumed.model)

    for undisturbed, resumed in ranks.run(body, ranks_per_host=2):
        np.testing.assert_allclose(undisturbed, resumed, rtol=1e-13, atol=1e-14)


@pytest.mark.parametrize("trial", trials())
def test_another_algorithms_state_is_refused_in_one_line(ranks, trial: Trial) -> None:
    def body(communicator):
        algorithm = build(communicator, trial)
        state = algorithm.state_dict()
        for key in ("agreed_samples", "num_steps", "round"):
            with pytest.raises(ValueError, match=f"needs '{key}', so it was saved by another") as caught:
                algorithm.load_state_dict({name: value for name, value in state.items() if name != key})
            assert "\n" not in str(caught.value)
        assert algorithm.progress.agreed_samples == 0
        algorithm.finish()
        algorithm.close()

    ranks.run(body)


@pytest.mark.parametrize(
    ("trial", "worker"), with_hosts(but=("allreduce",))
)  # This leaves no messages in flight.
def test_state_is_refused_in_flight(ranks, trial: Trial, worker: str) -> None:
    def body(communicator):
        algorithm = build(communicator, trial, worker=worker)
        train(algorithm, range(1))
        with pytest.raises(RuntimeError, match="finish"):
            algorithm.state_dict()
        algorithm.finish()
        algorithm.close()

    ranks.run(body)


@pytest.mark.parametrize(("trial", "worker"), with_hosts())
def test_a_request_to_stop_reaches_all_ranks(ranks, trial: Trial, worker: str) -> None:
    def body(communicator):
        algorithm = build(communicator, trial, {"lr": 0.0}, worker=worker)
        num_steps = 0
        while not algorithm.progress.stop_requested:
            if communicator.rank == communicator.size - 1 and num_steps == 7:
                algorithm.request_stop()
            train(algorithm, range(num_steps, num_steps + 1))
            num_steps += 1
        algorithm.finish()
        assert algorithm.progress.stop_requested
        algorithm.withdraw_stop()
        train(algorithm, range(num_steps, num_steps + 3))
        algorithm.finish()
        assert not algorithm.progress.stop_requested
        algorithm.close()
        return algorithm.worker_of_rank[communicator.rank], num_steps

    results = ranks.run(body, ranks_per_host=2)
    assert min(num_steps for _, num_steps in results) >= 1
    assert len(set(results)) == len({number for number, _ in results}), (
        "all ranks of a worker stop at one step"
    )
