"""Tests the timing code that all experiments share, with made-up times."""

from __future__ import annotations

import pytest

from experiments.harness import timing


def test_steps_are_timed_from_the_start_of_the_first(monkeypatch: pytest.MonkeyPatch) -> None:
    elapsed = [10]
    monkeypatch.setattr(timing, "now", lambda: sum(elapsed))
    assert timing.time_steps(elapsed.append, [1, 2, 4]) == [10, 11, 13, 17]


def test_a_step_lasts_until_the_last_rank_has_ended_it() -> None:
    assert timing.step_seconds([[0, 5, 6], [1, 2, 9]]) == [4, 4]


def test_every_second_round_is_reversed() -> None:
    assert [timing.in_turn("abc", number) for number in range(3)] == ["abc", "cba", "abc"]


def test_a_cell_has_the_median_and_the_range() -> None:
    assert timing.median_and_range([9, 1, 2], 1, ", n = 3") == "2.0 (1.0 to 9.0, n = 3)"
