"""A loop under `forecast` and `streaming` on simulated links, against the same loop on one machine."""

from functools import wraps
from types import SimpleNamespace

import pytest
import torch
from prepared_job import NUM_WEIGHTS, Job
from slow_cases import slow

from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.section import SettingsError

FORECAST, STREAMING = ["allreduce", "pipesgd"], ["localsgd"]
"""The algorithms that a job runs in turn."""


@pytest.mark.parametrize(
    ("algorithm", "bits", "names", "limit", "num_hosts", "rate"),
    [
        ("forecast", 5, FORECAST, 0.1, 2, 2e-4),
        slow("forecast", 5, FORECAST, 0.1, 4, 1e-6),
        ("streaming", 1.3, STREAMING, 0.25, 2, 2e-4),
        slow("streaming", 1.3, STREAMING, 0.25, 4, 1e-6),
        slow("streaming", 0.3, STREAMING, 0.4, 4, 2e-4),
        slow("streaming", 0.3, STREAMING, 0.4, 4, 1e-6),
    ],
)
def test_the_weights_move_as_far_as_on_one_machine(algorithm, bits, names, limit, num_hosts, rate, capsys):
    job = Job(algorithm, lambda _: bits, rate=rate)
    moved, apart = job.compared_on(num_hosts)
    assert job.names == names
    assert moved == pytest.approx(1, abs=0.12)
    assert apart < limit
    assert capsys.readouterr().err.count(f"pushreduce: {algorithm} chose `--algorithm {names[-1]} ") == 1


@pytest.mark.slow
def test_auto_with_the_whitened_outer_step_means_streaming_and_says_that_it_moves_farther(capsys):
    moved, _ = Job("auto", lambda _: 5, rate=1e-5, outer="whitened").compared_on(2)
    assert moved > 1.5
    output = capsys.readouterr().err
    assert "you get a different model from one machine's (its weights may move much farther)" in output
    assert "streaming chose" in output


@pytest.mark.parametrize("options", ["--outer whitened", "--pace own", "--fsdp", "--join a,b"])
def test_a_request_for_local_steps_turns_auto_into_streaming_and_like_sharding_rules_out_a_forecast(options):
    expected = "auto" if options == "--fsdp" else "streaming"
    assert parse(f"--algorithm auto {options}".split()).meant_algorithm == expected
    with pytest.raises(SettingsError, match="streaming"):
        parse(f"--algorithm forecast {options}".split())


def test_a_script_cannot_ask_for_a_forecast_and_local_steps():
    with pytest.raises(ValueError, match="forecast does not work with"):
        Job("forecast", lambda _: 5, outer="whitened").on(2)


def test_a_clamp_works_behind_a_forecast():
    job = Job("forecast", lambda _: 9, rate=2e-3, limit=0.26)
    _, apart = job.compared_on(2)
    assert job.names == FORECAST
    assert apart < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["forecast", "streaming"])
@pytest.mark.parametrize("later_bits", [0.5, 5000])
def test_the_choice_stays_if_the_link_changes(algorithm, later_bits, capsys):
    Job(algorithm, lambda step: 5 if step < 10 else later_bits, num_steps=200).on(2)
    assert capsys.readouterr().err.count(" chose ") == 1


@pytest.mark.parametrize("algorithm", ["auto", slow("forecast"), slow("streaming")])
def test_a_loaded_state_keeps_its_choice_under_each_name(algorithm, capsys):
    first = Job("forecast", lambda _: 5, num_steps=8)
    first.on(2)
    second = Job(algorithm, lambda _: 0.5, num_steps=8, state=first.saved)
    second.on(2)
    assert second.names == ["pipesgd"]
    assert second.saved["pushreduce"]["chosen"] == first.saved["pushreduce"]["chosen"]
    assert "the loaded state keeps its choice" in capsys.readouterr().err


def wrap_step(_, optimizer):
    step = optimizer.step
    optimizer.step = wraps(step)(lambda: step())


@pytest.mark.parametrize(
    ("adapt", "names"),
    [
        (wrap_step, ["allreduce"]),
        (lambda _, optimizer: optimizer.register_step_pre_hook(lambda *_: None), ["allreduce"]),
        (lambda _, optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 9), FORECAST),
    ],
    ids=["wrapper", "pre-hook", "scheduler"],
)
def test_a_script_whose_own_code_runs_in_the_step_gets_no_forecast_and_is_told(adapt, names, capsys):
    job = Job("forecast", lambda _: 5, num_steps=7)
    job.adapt = adapt
    job.on(2)
    assert job.names == names
    warning = (
        "wait for the gradients instead of using forecast, because the script has a pre-hook or a wrapper"
    )
    assert (warning in capsys.readouterr().err) == (names != FORECAST)


def test_unfreezing_ends_a_forecast_that_no_longer_fits(monkeypatch, capsys):
    def adapt(model, _):
        steps = iter(range(99))

        def freeze_at_first(*_):
            model[0].requires_grad_(next(steps) > 7)

        freeze_at_first()
        model.register_forward_pre_hook(freeze_at_first)

    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=4 * 4 * NUM_WEIGHTS))
    job = Job("forecast", lambda _: 3, num_steps=10)
    job.adapt = adapt
    job.on(2)
    assert job.names == [*FORECAST, "allreduce"]
    assert "because a rank has no memory for 6 more copies" in capsys.readouterr().err
