"""The rules of `forecast` and `streaming`, and their lines, as functions of given facts."""

import re
from dataclasses import replace

import pytest

from pushreduce.algorithms.auto.candidates import FORMATS
from pushreduce.algorithms.auto.explanation import reason_for_forecast, reason_for_streaming
from pushreduce.algorithms.auto.facts import Facts, Job
from pushreduce.algorithms.auto.measurement import Link
from pushreduce.algorithms.auto.options import forecast_option, one_host_option, streaming_option


def facts(link_bits, latency=0.0, **others):
    """Two equal hosts divide a batch in one second, in which the link averages that many bits per weight."""
    link = Link(latency, {name: bits / link_bits / 1000 for bits, name in FORMATS.items()})
    return Facts(link, 1000, [2.0, 2.0], [1, 1], **{"job": Job(16), **others})


def of_forecast(given):
    return reason_for_forecast(forecast_option(given), given)


def of_streaming(given):
    return reason_for_streaming(streaming_option(given), given)


@pytest.mark.parametrize(("link_bits", "bits"), [(2000, 16), (20, 16), (9, 8), (4.3, 4), (4.0, 3), (0.1, 3)])
def test_a_forecast_has_the_most_bits_that_a_step_hides(link_bits, bits):
    assert forecast_option(facts(link_bits)).candidate.bits == bits


def test_uneven_steps_get_fewer_bits_on_a_link_that_only_just_hides_a_mean_step():
    assert forecast_option(facts(4.3, job=Job(16, has_uneven_steps=True))).candidate.bits == 3


def test_a_forecast_in_16_bits_is_judged_by_its_own_costs_and_not_by_those_of_4_bits():
    link = Link(0.0, dict.fromkeys(FORMATS.values(), 0.0015) | {"none": 1.8e-3, "bfloat16": 0.9e-3})
    given = Facts(link, 1000, [2.0, 2.0], [1, 1], Job(16), arithmetic_seconds=1.0, copy_seconds=0.01)
    option = forecast_option(given)
    assert option.candidate.options == "--algorithm pipesgd --forecast --compression bfloat16"
    assert option.seconds == pytest.approx(1.17)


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
    assert one_host_option(facts(link_bits, latency=100.0), 0, 2.0).candidate.bits == bits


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
    assert forecast_option(given).seconds == pytest.approx(4.0, rel=0.01)
    assert "Rank 2 sets the pace, because its step takes 4.00 s" in of_forecast(given)


@pytest.mark.parametrize("reason", [of_forecast, of_streaming])
def test_a_known_difference_is_named_and_rules_out_the_same_model(reason):
    line = reason(facts(9, job=Job(16, differences=("this differs", "so does that"))))
    assert "the same" not in line
    assert line.count("this differs; so does that") == 1


def test_it_says_if_hosts_must_idle():
    assert "work for only 1 of the 2 processes, so the others must idle" in of_forecast(facts(9, job=Job(1)))
