"""The help of `pushreduce plan` shows a cluster file that works, and errors about the file point to it."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.cli import plan
from pushreduce.communication.simulated.cluster.machine import TYPICAL_MACHINES
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.research.simulation.planning import baseline
from pushreduce.settings.section import SettingsError

EXAMPLE = re.findall(r"^    (\w+: .*)$", plan.build_parser().format_help(), flags=re.MULTILINE)
MODEL = ClusterModel(
    num_hosts=4,
    link_bits_per_second=1e9,
    latency_seconds=1e-4,
    step_seconds=0.5,
    machine=TYPICAL_MACHINES["gpu"],
)
WITHOUT_DELAY = "num_hosts: 4\nlink_bits_per_second: 1e9\nstep_seconds: 0.5\n"


def model_of(file: Path, *options: str) -> ClusterModel:
    arguments = plan.build_parser().parse_or_raise(["--cluster", str(file), "--model-bytes", "1e6", *options])
    return plan.cluster_model(arguments)


def test_the_example_of_the_help_is_a_cluster_file(tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text("\n".join(EXAMPLE))
    assert model_of(tmp_path / "cluster.yaml") == MODEL


def test_the_option_supplies_a_missing_step_time(tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text("\n".join(line for line in EXAMPLE if "step_seconds" not in line))
    assert model_of(tmp_path / "cluster.yaml", "--step-seconds", "0.5") == MODEL


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("latency_seconds: 0.025", []),
        ("round_trip_ms: 50", []),
        ("Round-Trip-MS: '50'", []),
        ("", ["--round-trip-ms", "50"]),
        ("round_trip_ms: 2\nrelative_uncertainty: {latency_seconds: 0.5}", ["--round-trip-ms", "50"]),
    ],
)
def test_each_way_to_give_a_round_trip(line: str, options: list[str], tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text(WITHOUT_DELAY + line)
    assert model_of(tmp_path / "cluster.yaml", *options) == replace(MODEL, latency_seconds=0.025)


def test_a_device_fills_in_the_figures_that_the_file_omits(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(WITHOUT_DELAY + "round_trip_ms: 1\ndevice: CPU\nmachine: {operation_seconds: 0.25}")
    assert model_of(file).machine == replace(TYPICAL_MACHINES["cpu"], operation_seconds=0.25)
    chosen = model_of(file, "--device", "gpu", "--backend", "torch")
    assert (chosen.machine, chosen.backend) == (TYPICAL_MACHINES["gpu"], "torch")


@pytest.mark.parametrize(
    ("line", "options", "message"),
    [
        ("round_trip_ms: 50\nlatency_seconds: 0.025", [], "describe the same delay: remove one"),
        ("round_trip_ms: 50ms", [], "round_trip_ms is '50ms': give the milliseconds .* without a unit"),
        ("round_trip_ms: -1", [], "round_trip_ms is -1: give the milliseconds"),
        ("", ["--round-trip-ms", "-1"], "--round-trip-ms is -1.0: give the milliseconds"),
        ("round_trip_ms: 1\ndevice: [tpu]", [], r"device is \['tpu'\]: choose gpu or cpu"),
        ("round_trip_ms: 1\ndevice:", [], "device is None: choose gpu or cpu"),
        ("round_trip_ms: 1\nRound-Trip-MS: 2", [], "round_trip_ms is given twice"),
    ],
)
def test_mistakes_in_the_round_trip_and_the_device(
    line: str, options: list[str], message: str, tmp_path: Path
) -> None:
    (tmp_path / "cluster.yaml").write_text(WITHOUT_DELAY + line)
    with pytest.raises(SettingsError, match=message):
        model_of(tmp_path / "cluster.yaml", *options)


@pytest.mark.parametrize(
    ("latency", "per_doubling", "warns"),
    [(0.025, 0.051, True), (0.025, 0.0002, False), (7e-5, 0.0002, False)],
)
def test_overheads_that_hold_round_trips_get_a_warning(
    latency, per_doubling, warns, tmp_path, capsys
) -> None:
    lines = f"latency_seconds: {latency}\naverage_overhead_seconds_per_doubling: {per_doubling}"
    (tmp_path / "cluster.yaml").write_text(WITHOUT_DELAY + lines)
    assert model_of(tmp_path / "cluster.yaml").average_overhead_seconds_per_doubling == per_doubling
    assert ("run `pushreduce calibrate` again" in capsys.readouterr().err) == warns


def test_errors_name_all_missing_keys_and_point_to_the_example(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    with pytest.raises(SettingsError, match=r"cannot be read: .*`pushreduce plan --help`"):
        model_of(file)
    file.write_text("num_hosts: 4")
    missing = "link_bits_per_second, latency_seconds and step_seconds are missing"
    with pytest.raises(SettingsError, match=f"{missing}: .*`pushreduce plan --help`"):
        model_of(file)


def test_the_recommendation_is_that_of_auto_for_any_optimizer(tmp_path, monkeypatch, capsys):
    options = "--optimizer adamw --learning-rate 5e-5"
    monkeypatch.setattr("pushreduce.research.simulation.planning.variants_of", lambda *_: [baseline()])
    monkeypatch.setattr("pushreduce.research.simulation.plan_view.draw", lambda *_: None)
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text("\n".join(EXAMPLE))
    monkeypatch.setattr(
        "sys.argv", f"plan --cluster cluster.yaml --model-bytes 1e8 --max-workers 2 {options}".split()
    )
    plan.main()
    assert f"or {streaming(4, 1, 4, False).options}." in capsys.readouterr().out
