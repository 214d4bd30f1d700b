"""The rules of `forecast` and `streaming`, and their lines, as functions of given facts."""

import re
from dataclasses import replace

import pytest

from pushreduce.algorithms.auto.candidates import FORECAST, FORMATS
from pushreduce.algorithms.auto.explanation import reason_for_forecast, reason_for_streaming
from pushreduce.algorithms.auto.facts import Facts, Job
from pushreduce.algorithms.auto.options import forecast_bits, one_host_option, schedule_for, streaming_option
from pushreduce.compression.link_probe import Link


def facts(link_bits, latency=0.0, **others):
    """Two equal hosts divide a batch in one second, in which the link averages that many bits per weight."""

    def link_in(bits):
        return Link(latency, bits / link_bits / 1000)

    return Facts(link_in(32), link_in, 1000, [2.0, 2.0], [1, 1], **{"job": Job(16), **others})


def of_forecast(given):
    return reason_for_forecast(FORECAST.with_settings(compression=FORMATS[forecast_bits(given)]), given)


def of_streaming(given):
    return reason_for_streaming(streaming_option(given), given)


@pytest.mark.parametrize(("link_bits", "bits"), [(2000, 16), (20, 16), (9, 8), (4.3, 4), (4.0, 3), (0.1, 3)])
def test_a_forecast_has_the_most_bits_that_a_step_hides(link_bits, bits):
    assert forecast_bits(facts(link_bits)) == bits


def test_uneven_steps_get_fewer_bits_on_a_link_that_only_just_hides_a_mean_step():
    assert forecast_bits(facts(4.3, job=Job(16, has_uneven_steps=True))) == 3


@pytest.mark.parametrize(
    ("link_bits", "encoding_seconds", "expected", "expected_timed"),
    [(20, 1.0, 16, [16]), (9, 0.0, 8, [8]), (9, 0.3, 4, [8, 4]), (14, 1.2, 16, [8, 4, 3, 16])],
)
def test_a_forecast_goes_by_the_clock_and_times_only_the_widths_that_may_win(
    link_bits, encoding_seconds, expected, expected_timed
):
    timed = []

    def link_in(bits):
        timed.append(bits)
        return Link(0.0, (bits / link_bits + encoding_seconds * (bits < 16)) / 1000)

    assert forecast_bits(replace(facts(link_bits), link_in=link_in)) == expected
    assert timed == expected_timed


def test_a_forecast_keeps_its_bits_if_only_the_latency_is_too_long():
    assert forecast_bits(facts(2000, latency=2.0)) == 16


@pytest.mark.parametrize(
    ("latency", "transfer", "expected"),
    [
        (0.0, 1.0, (4, 1, 4)),
        (0.0, 4.5, (5, 1, 4)),
        (0.0, 5.5, (6, 1, 4)),
        (0.0, 6.5, (4, 1, 2)),
        (0.0, 13.0, (7, 1, 2)),
        (0.5, 2.4, (5, 1, 4)),
        (1.5, 1.0, (6, 2, 4)),
        (2.5, 1.0, (9, 3, 4)),
        (0.0, 500.0, (24, 1, 2)),
        (20.0, 1.0, (24, 8, 4)),
    ],
)
def test_the_period_and_the_staleness_follow_the_link(latency, transfer, expected):
    """The times are in steps, and `transfer` is that of 4 bits."""
    schedule = schedule_for(lambda bits: Link(latency, transfer * bits / 4), 1, 1.0)
    assert (schedule.period, schedule.staleness, schedule.bits) == expected


@pytest.mark.parametrize("latency", [0.0, 0.05, 0.4, 1.0, 3.3])
@pytest.mark.parametrize("transfer", [0.0, 0.7, 4.0, 9.9, 23.0])
def test_no_step_waits_if_the_longest_period_can_hide_the_link(latency, transfer):
    schedule = schedule_for(lambda bits: Link(latency, transfer * bits / 4), 1, 1.0)
    of_fragment = latency + transfer * schedule.bits / 4 / schedule.num_fragments
    assert of_fragment <= schedule.staleness
    assert 4 <= schedule.period <= 24


def test_a_slow_host_at_its_own_pace_gets_a_shorter_period():
    given = replace(facts(2000, job=None, pace="own"), seconds_by_rank=[1.0, 3.0])
    assert streaming_option(given).candidate.period == 2


@pytest.mark.parametrize(
    ("part_seconds", "num_steps", "expected"), [(1.0, 1000, True), (1.0, 100, False), (0.6, 1000, False)]
)
def test_ranks_take_whole_batches_if_a_part_is_hardly_faster_and_the_job_is_long(
    part_seconds, num_steps, expected
):
    job = Job(16, num_steps, may_take_own_pace=True, timed_rows=8, whole_seconds=[1.0, 1.0])
    option = streaming_option(replace(facts(2000, job=job), seconds_by_rank=[part_seconds] * 2))
    assert option.takes_whole_batches == (option.candidate.settings.get("pace") == "own") == expected


@pytest.mark.parametrize(("link_bits", "period", "bits"), [(2000, 4, 4), (1.5, 4, 4), (0.01, 24, 2)])
def test_streaming_averages_as_often_as_the_link_allows(link_bits, period, bits):
    candidate = streaming_option(facts(link_bits)).candidate
    assert (candidate.period, candidate.bits) == (period, bits)


def test_only_a_named_outer_step_moves_farther():
    given = facts(4, outer="whitened")
    assert "--outer whitened --outer-lr 0.8 --outer-momentum 0.5 --outer-floor 2.0`" in of_streaming(given)
    assert "may move much farther" in of_streaming(given)
    assert streaming_option(facts(0.5)).candidate.options.endswith("--outer scaled")


@pytest.mark.parametrize(("link_bits", "bits"), [(2000, 32), (1000, 4)])
def test_a_host_that_computes_alone_rounds_its_weights_only_if_that_saves_time(link_bits, bits):
    candidate, _ = one_host_option(facts(link_bits, latency=100.0), 0, 2.0, arithmetic_seconds=0.0)
    assert candidate.bits == bits


@pytest.mark.parametrize(
    ("reason", "model"), [(of_forecast, "nearly the same model as"), (of_streaming, "a different model from")]
)
@pytest.mark.parametrize(
    ("job", "reference"), [(None, "DDP's"), (Job(16), "one machine's"), (Job.of_ddp(2), "DDP's")]
)
def test_the_first_line_names_the_model_and_the_second_the_options(job, reference, reason, model):
    first, second = reason(facts(2, job=job)).splitlines()
    assert first.startswith(f"you get {model} {reference}")
    assert len(f"pushreduce: {first}".split()) <= 30
    assert re.match(r"(forecast|streaming) chose `--algorithm .*`, because", second)
    assert ("no warm-up" in second) == (reason is of_forecast)
    assert ("Unlike under DDP" in second) == (job == Job.of_ddp(2))
    assert not re.search(r"times (as|the)|sets the pace", second)


def test_the_slowest_rank_of_a_ddp_script_sets_the_pace():
    given = replace(facts(2000), seconds_by_rank=[1.0, 1.0, 4.0], ranks_on_host=[2, 2, 1], job=Job.of_ddp(3))
    assert given.step_seconds == pytest.approx(4.0, rel=0.01)
    assert "Rank 2 sets the pace, because its step takes 4.00 s" in of_forecast(given)


@pytest.mark.parametrize("reason", [of_forecast, of_streaming])
def test_a_known_difference_is_named_and_rules_out_the_same_model(reason):
    line = reason(facts(9, job=Job(16, differences=("this differs", "so does that"))))
    assert "the same" not in line
    assert line.count("this differs; so does that") == 1


def test_it_says_if_hosts_must_idle():
    assert "work for only 1 of the 2 processes, so the others must idle" in of_forecast(facts(9, job=Job(1)))
