"""Every multiple of every interval is a milestone exactly once and in order, even after resuming at any point."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.research.training.milestones import Milestones
from pushreduce.research.training.settings.training import TrainingSettings

intervals = st.sampled_from([0.1, 0.3, 1 / 3, 0.7, 1.0, 2.5, 7.0, 1000.0])


def milestones(epochs, evaluate, checkpoint, global_batch_size=1):
    settings = TrainingSettings(
        epochs=epochs, evaluate_every_epochs=evaluate, checkpoint_every_epochs=checkpoint
    )
    return Milestones(settings, 600, global_batch_size, drains_to_evaluate=True)


def walk(current):
    passed = []
    while not current.ended:
        passed.append((current.next / 600, current.next_actions))
        current.pass_next()
    return passed


@given(st.sampled_from([0.25, 1.0, 2.0, 3.7, 12.0]), intervals, intervals)
def test_every_multiple_once_and_both_at_the_end(epochs, evaluate, checkpoint):
    passed = walk(milestones(epochs, evaluate, checkpoint))
    where = [epoch for epoch, _ in passed]
    assert where == sorted(where)
    assert where[-1] == pytest.approx(epochs, abs=1 / 600)
    assert set(passed[-1][1]) == {"evaluate", "checkpoint"}
    for action, interval in (("evaluate", evaluate), ("checkpoint", checkpoint)):
        due = [epoch for epoch, actions in passed if action in actions]
        expected = [k * interval for k in range(1, int(epochs / interval + 1e-9) + 1)]
        if not expected or expected[-1] < epochs - 1e-9:
            expected.append(epochs)
        assert due == pytest.approx(expected, abs=1 / 600)  # one sample


@given(intervals, intervals, st.integers(0, 30))
def test_a_restart_anywhere_changes_nothing(evaluate, checkpoint, num_before):
    undisturbed = walk(milestones(3.0, evaluate, checkpoint))
    first = milestones(3.0, evaluate, checkpoint)
    for _ in range(min(num_before, len(undisturbed))):
        first.pass_next()
    second = milestones(3.0, evaluate, checkpoint)
    second.load_state_dict(first.state_dict(), samples=0)
    assert walk(second) == undisturbed[num_before:]


@given(intervals, intervals, st.integers(1, 2000))
def test_nothing_is_due_twice_in_one_step(evaluate, checkpoint, global_batch_size):
    current = milestones(7.0, evaluate, checkpoint, global_batch_size)
    samples, steps_of = 0, {"evaluate": [], "checkpoint": []}
    while not current.ended:
        while samples < current.next:
            samples += global_batch_size
        for action in current.next_actions if current.next < 7 * 600 else ():
            steps_of[action].append(samples)
        current.pass_next()
    for steps in steps_of.values():
        assert len(set(steps)) == len(steps)


def test_an_extended_run_continues_at_the_next_multiples():
    first = milestones(7.0, 2.0, 5.0)
    walk(first)
    longer = milestones(20.0, 2.0, 5.0)
    longer.load_state_dict(first.state_dict(), samples=0)
    passed = walk(longer)
    assert [epoch for epoch, actions in passed if "checkpoint" in actions] == pytest.approx([10, 15, 20])
    assert [epoch for epoch, actions in passed if "evaluate" in actions] == pytest.approx(
        [8, 10, 12, 14, 16, 18, 20]
    )


def test_observations_are_no_milestones_and_a_resumed_run_repeats_at_most_one():
    def observing(every):
        settings = TrainingSettings(epochs=6.0, evaluate_every_epochs=every)
        return Milestones(settings, 600, 1, drains_to_evaluate=False)

    rare, often = observing(100.0), observing(1.0)
    assert often.next_observation == 600
    assert walk(observing(1.0)) == [(5.0, ["checkpoint"]), (6.0, ["evaluate", "checkpoint"])]
    rare.pass_next()
    often.load_state_dict(rare.state_dict(), samples=3010)
    assert often.next_observation == 3000
