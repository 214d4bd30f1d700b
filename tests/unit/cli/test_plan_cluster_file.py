"""The help of `pushreduce plan` shows a cluster file that works, and errors about the file point to it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from pushreduce.cli import plan
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.settings.section import SettingsError

EXAMPLE = re.findall(r"^    (\w+: .*)$", plan.build_parser().format_help(), flags=re.MULTILINE)
MODEL = ClusterModel(num_hosts=4, link_bits_per_second=1e9, latency_seconds=1e-4, step_seconds=0.5)


def model_of(file: Path, *options: str) -> ClusterModel:
    arguments = plan.build_parser().parse_or_raise(["--cluster", str(file), "--model-bytes", "1e6", *options])
    return plan.cluster_model(arguments)


def test_the_example_of_the_help_is_a_cluster_file(tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text("\n".join(EXAMPLE))
    assert model_of(tmp_path / "cluster.yaml") == MODEL


def test_the_option_supplies_a_missing_step_time(tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text("\n".join(line for line in EXAMPLE if "step_seconds" not in line))
    assert model_of(tmp_path / "cluster.yaml", "--step-seconds", "0.5") == MODEL


def test_errors_name_all_missing_keys_and_point_to_the_example(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    with pytest.raises(SettingsError, match=r"cannot be read: .*`pushreduce plan --help`"):
        model_of(file)
    file.write_text("num_hosts: 4")
    missing = "link_bits_per_second, latency_seconds and step_seconds are missing"
    with pytest.raises(SettingsError, match=f"{missing}: .*`pushreduce plan --help`"):
        model_of(file)
