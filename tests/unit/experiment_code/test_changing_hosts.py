"""Tests the bookkeeping of the experiment with hosts that come and go."""

from collections import Counter

import pytest

from experiments.slow_links.changing_hosts.schedule import Event, draw, live_seconds, stops_of_survivors


@pytest.mark.parametrize("seed", range(5))
def test_a_schedule_has_five_events_of_each_kind_and_spares_the_dead_host(seed):
    events, dead = draw(3, seed), None
    assert Counter(each.kind for each in events) == {"kill": 5, "join": 5, "freeze": 5, "outage": 5}
    assert next(each.host for each in events if each.kind == "kill") == 0
    for event in events:
        assert (event.host == dead) == (event.kind == "join")
        dead = {"kill": event.host, "join": None}.get(event.kind, dead)


def test_a_host_is_live_from_its_start_and_from_the_end_of_a_freeze():
    events = [Event(10, "kill", 0), Event(40, "join", 0), Event(50, "freeze", 1, 20), Event(95, "kill", 1)]
    assert live_seconds(events, 2, end=100) == 200 - 30 - 20 - 5


def test_a_stop_counts_for_its_own_event_and_only_on_the_other_hosts():
    events = [Event(10, "freeze", 0, 20), Event(100, "outage", 0, 20)]
    frozen, survivor = [9, 30, 31], [*range(12), *range(15, 130)]
    assert stops_of_survivors(events, [frozen, survivor], [1, 1]) == [3, 0]


def test_a_run_without_events_has_no_stops():
    assert stops_of_survivors([], [[1, 2]], [1]) == []
