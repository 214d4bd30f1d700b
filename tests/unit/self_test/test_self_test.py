"""`pushreduce self-test` covers every algorithm, and fails when one is wrong.

`tests/end_to_end/test_self_test_command.py` runs the whole command alone, and
`test_self_test_on_ranks.py` on real ranks.
"""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import torch

from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.pipesgd.forecast import Forecast
from pushreduce.cli import self_test
from pushreduce.communication.simulated.communicator import Aborted, SimulatedCluster, SimulatedCommunicator
from pushreduce.communication.simulated.exchange import CollectiveOperation
from pushreduce.compression.wire import Wire
from pushreduce.research.training.settings.command_line import parse
from pushreduce.self_test import checks, features, report, running

CHECKS = checks.all_checks()
DEFAULTS = [each for each in CHECKS if (each.title, each.dtype) == (each.spec.name, "float64")]


def named(*titles: str, dtype: str = "float64") -> list[checks.Check]:
    return [next(each for each in CHECKS if (each.title, each.dtype) == (title, dtype)) for title in titles]


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    """Runs the command alone with the given checks, and returns its exit code and the lines of the checks."""
    monkeypatch.setattr("os.environ", {})

    def run(chosen: list[checks.Check]) -> tuple[int, list[str]]:
        monkeypatch.setattr(checks, "all_checks", lambda: chosen)
        code = self_test.main(["--device", "CPU", "--only", "algorithms"])
        return code, capsys.readouterr().out.split("\n\n")[1].splitlines()

    return run


def test_every_algorithm_is_checked_in_its_main_variants() -> None:
    assert [each.title for each in DEFAULTS] == list(algorithms.specs())
    assert {each.spec.name for each in CHECKS if each.dtype == "float32"} == set(algorithms.specs())
    assert {each.title for each in CHECKS} >= {
        "lasgd --tau-max 2",
        "lasgd --worker host",
        "sgp --compression float16",
        "pipesgd --compression-rank 2",
        "pipesgd --forecast",
        "dpsgd --mixing after --correction d2",
    }


@pytest.mark.slow
def test_a_title_selects_the_same_settings_for_training() -> None:
    for check in {each.title: each for each in CHECKS}.values():
        settings = parse(["--algorithm", *check.title.split()])
        assert (settings.of_algorithm, settings.worker) == (check.settings, check.worker)


def test_compression_applies_to_the_model() -> None:
    """Otherwise these checks would pass without testing anything new."""

    def final(title: str):
        (check,) = named(title)
        return (
            SimulatedCluster(2)
            .run(lambda each: running.record(check, each, torch.device("cpu")))[0]
            .finals[0]
        )

    assert abs(final("allreduce") - final("allreduce --compression bfloat16")).max() > 1e-7
    assert abs(final("pipesgd") - final("pipesgd --compression-rank 2")).max() > 1e-3
    assert abs(final("powersgd") - final("powersgd --compression-rank 2")).max() > 1e-3


@pytest.mark.slow
def test_a_slightly_wrong_gradient_on_one_rank_fails_every_algorithm(command, monkeypatch) -> None:
    loss = running.Regression.loss

    def wrong(problem, model, batch):
        is_oracle = not hasattr(model, "is_trained")
        return loss(problem, model, batch) * (1.0 if is_oracle or problem._rank != 3 else 1.00001)

    build = running._build

    def marking(*arguments):
        algorithm = build(*arguments)
        algorithm.model.is_trained = True
        return algorithm

    monkeypatch.setattr(running.Regression, "loss", wrong)
    monkeypatch.setattr(running, "_build", marking)
    code, lines = command(DEFAULTS)
    assert code == 1
    assert [(line.split()[0], line.split()[3]) for line in lines] == [("FAILED", "difference")] * len(
        DEFAULTS
    )


def test_an_algorithm_with_a_wrong_formula_fails_and_the_others_pass(command, monkeypatch) -> None:
    lasgd = algorithms.load(algorithms.spec("lasgd").implementation)
    construct = lasgd.__init__

    def with_wrong_alpha(self, model, optimizer, communicator, settings, **more):
        construct(self, model, optimizer, communicator, replace(settings, elastic_alpha=0.999), **more)

    monkeypatch.setattr(lasgd, "__init__", with_wrong_alpha)
    code, lines = command(named("lasgd", "lasgd --worker host", "sgp"))
    assert (code, [line.split()[0] for line in lines]) == (1, ["FAILED", "FAILED", "ok"])


def test_a_wrong_average_fails_in_float32(command, monkeypatch) -> None:
    monkeypatch.setattr(
        CollectiveOperation,
        "mean",
        lambda self, mean=CollectiveOperation.mean: _without_a_share(self, mean(self)),
    )
    code, (line,) = command(named("allreduce", dtype="float32"))
    assert (code, line.split()[0], line.split()[3]) == (1, "FAILED", "difference")


def _without_a_share(operation: CollectiveOperation, mean: torch.Tensor) -> torch.Tensor:
    """Loses the last rank's part of large averages, which leaves the control counters intact."""
    return mean - operation.values[3] / 4 if mean.dim() == 2 or mean.numel() > 100 else mean


def test_wrong_messages_fail_even_where_the_oracle_does_not_model_rounding(command, monkeypatch) -> None:
    decode = Wire.decode

    def losing_values(*arguments):
        payload = decode(*arguments).clone()
        payload[:8] = 0
        return payload

    monkeypatch.setattr(Wire, "decode", losing_values)
    code, (line,) = command(named("sgp --compression bfloat16"))
    assert (code, line.split()[0]) == (1, "FAILED")


def test_nan_on_the_last_rank_fails() -> None:
    (check,) = named("lasgd")
    recording = SimulatedCluster(2).run(lambda each: running.record(check, each, torch.device("cpu")))[0]
    assert running.judge(check, recording).verdict == "ok"
    recording.finals[-1][0] = float("nan")
    assert running.judge(check, recording).verdict == "FAILED"


def test_a_crash_fails_its_check_and_the_rest_still_run(command, monkeypatch) -> None:
    def crash(*arguments):
        raise RuntimeError("CUDA error:\nan illegal memory access")

    monkeypatch.setattr(SimulatedCommunicator, "open_mailbox", lambda *arguments, **more: crash())
    code, (first, second) = command(named("sgp", "lasgd"))
    assert (code, second.split()[0]) == (1, "ok")
    assert first.startswith("FAILED  sgp")
    assert first.endswith("RuntimeError: CUDA error: an illegal memory access")


def test_tf32_is_turned_off(command) -> None:
    torch.set_float32_matmul_precision("high")
    assert command(named("lasgd"))[0] == 0
    assert torch.get_float32_matmul_precision() == "highest"


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
@pytest.mark.parametrize("options", ["--device cuda", "--backend torch"])
def test_what_cannot_be_checked_is_one_line(command, capsys, options: str) -> None:
    with pytest.raises(SystemExit) as ending:
        self_test.main(options.split())
    output, errors = capsys.readouterr()
    assert (ending.value.code, output, errors.count("\n")) == (2, "", 1)


def on_ranks(chosen: list[checks.Check], monkeypatch, **attributes) -> list[bool]:
    """Runs the code for real ranks on two simulated ones, whose communicators get the given attributes."""
    monkeypatch.setattr(report, "describe_environment", lambda size: {"backend": "simulated"})

    def body(communicator):
        vars(communicator).update(attributes)
        return report.check_on_ranks(chosen, "cpu", communicator)

    return SimulatedCluster(2).run(body)


def test_an_algorithm_that_needs_locks_is_skipped_on_a_backend_without_them(monkeypatch, capsys) -> None:
    chosen = named("adpsgd", "easgd --worker host", "easgd --centre-update synchronous")
    assert on_ranks(chosen, monkeypatch, has_locked_vectors=False) == [True, True]
    output = capsys.readouterr().out
    assert output.count("it needs remote locks") == 2
    assert "1 passed, 0 failed, 2 skipped" in output


def test_broken_windows_end_the_job_instead_of_being_skipped(monkeypatch) -> None:
    def lose_data(own):
        raise ValueError("windows lose data")

    with pytest.raises(Aborted, match=r"FAILED  adpsgd in float64, on rank .: ValueError: windows") as raised:
        on_ranks(named("adpsgd"), monkeypatch, open_vectors=lose_data)
    assert raised.value.exit_code == 1


def test_all_ranks_learn_of_a_failure(monkeypatch) -> None:
    finish = Algorithm.finish

    def spoiling(algorithm):
        finish(algorithm)
        if algorithm.communicator.rank == 1:
            next(algorithm.model.parameters()).data += 1e-6

    monkeypatch.setattr(Algorithm, "finish", spoiling)
    assert on_ranks(named("lasgd"), monkeypatch) == [False, False]


@pytest.mark.parametrize(
    ("second", "verdict"),
    [
        ({}, "ok"),
        ({"change": [3, 3]}, "FAILED"),
        ({"change": [3, float("nan")]}, "FAILED"),
        ({"has_learnt": False}, "FAILED"),
    ],
)
def test_a_feature_fails_if_either_rank_has_a_wrong_result(monkeypatch, second, verdict) -> None:
    def run_ranks(feature, device, folder, ports):
        first = {"change": [3, 4], "reference": [3, 4], "has_learnt": True, "seconds": 3, "plain_seconds": 2}
        for rank, results in enumerate((first, first | second)):
            (folder / f"{rank}.json").write_text(json.dumps(results))

    monkeypatch.setattr(features, "_run_ranks", run_ranks)
    result = features.check_feature(features.FEATURES[0], torch.device("cpu"))
    assert result.verdict == verdict
    assert result.detail.endswith("1.50 times the plain step time")


def test_a_feature_whose_rank_crashes_fails_with_its_output(monkeypatch, tmp_path) -> None:
    (python := tmp_path / "python").write_text(
        '#!/bin/sh\n[ "$RANK" = 0 ] && exec sleep 100\necho crash; exit 3\n'
    )
    python.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(python))
    result = features.check_feature(features.FEATURES[0], torch.device("cpu"))
    assert result == ("FAILED", "rank 1 has ended with exit code 3\n    rank 1: crash")


def test_a_missing_forecast_fails_its_check(command, monkeypatch) -> None:
    chosen = named("pipesgd --forecast")
    assert command(chosen)[0] == 0
    monkeypatch.setattr(Forecast, "_step", lambda self: None)
    assert command(chosen)[0] == 1


def test_the_report_names_the_versions(monkeypatch, tmp_path) -> None:
    (program := tmp_path / "nvidia-smi").write_text(
        '#!/bin/sh\n[ "$1" = --query-gpu=name ] && a=L4 || a=580.65\necho $a; echo $a\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    versions = report._describe_versions()
    for name in (
        "pushreduce ",
        "torch ",
        "Transformers ",
        "Python ",
        "CUDA 13.0, NVIDIA driver 580.65 for 2 x L4",
    ):
        assert name in versions
    program.unlink()
    assert "no NVIDIA driver found" in report._describe_versions()
