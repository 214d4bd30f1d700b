"""Every name, flag and output key in the manual of a promised release is still offered."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from command_flags import flags_of
from launch import ROOT, TRAIN, launched, python, run_command
from output_keys import output_keys
from public_names import documented_names, problem_of
from slow_cases import slow_except
from stopped_jobs import SMALL
from stored import PROMISED, RELEASE_NAMES, RELEASES, interface_of

from pushreduce.research.simulation.plan_view import CSV_FIELDS
from pushreduce.research.sweep.file import read_sweep_file
from pushreduce.research.sweep.plan import make_plan
from pushreduce.research.sweep.results import records_of, rows_of
from pushreduce.research.training.reporting.comparison import read_settings
from pushreduce.research.training.settings import command_line

DUPLICATES = {
    "summary.json": {"images_per_second"},
    "record of kind evaluation": {
        "top1_percent_by_rank",
        "steps_per_allreduce",
        "staleness",
        "messages_kept_back",
    },
    "TensorBoard tags": {
        "evaluation/workers apart, in updates",
        "evaluation/consensus distance, in updates",  # It is under workers/, as the changelog says.
        "accuracy/top-1 %, by images",
        "accuracy/top-1 %, by wall-clock ms",
        "predictions/true class and prediction",
        "summary/images_per_second",
    },
    "TensorBoard hyperparameters": {
        "sgp.graph",  # It has become topology.graph, as the changelog says.
        "sgp.wire_dtype",
        "data.image_size",
        "data.num_synthetic_samples",
        "data.num_synthetic_classes",
    },
}
"""The second names that b3ebb43 wrote for the programs of earlier releases. Its manual does not have them."""
every_promised_release = pytest.mark.parametrize("release", PROMISED)


def test_all_documented_names_are_offered(tmp_path: Path) -> None:
    """The check runs in a process of its own, because it imports every trainer."""
    program = Path(__file__).with_name("check_names.py")
    finished = run_command(python(str(program)), cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output


@pytest.mark.parametrize(
    "line",
    [
        "pushreduce.no_such_module:name",
        "pushreduce.settings.section:no_such_name",
        "pushreduce.algorithms.base.progress:Progress.no_such_attribute",
        "pushreduce.settings.section:option(other_name)",
        "pushreduce.settings.section:option(name=)",
        "pushreduce.settings.section:OnlyWith(condition, names, allowed)",
    ],
)
def test_the_check_of_names_notices_a_loss(line: str) -> None:
    assert problem_of(line)


@every_promised_release
def test_all_flags_are_offered(release: str) -> None:
    for command, flags in interface_of(release)["flags"].items():
        assert not set(flags) - set(flags_of(command)), command


@pytest.mark.slow
def test_only_documented_names_are_recorded() -> None:
    names = {line.partition("(")[0] for line in documented_names(ROOT)}
    assert {
        "pushreduce:DistributedOptimizer.hosts",
        "pushreduce:SharedBatchSampler",
        "pushreduce:Sum",
    } <= names
    assert any(name.endswith(":WeightAveraging") for name in names)
    assert "pushreduce:DistributedOptimizer.state_keeper" not in names
    assert not [name for name in names if name.startswith("pushreduce.optimizer")]


def test_documented_options_are_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)  # Some commands name settings files of the repository.
    for options in sorted({each for name in PROMISED for each in interface_of(name)["documented_options"]}):
        if "mine.py" not in options:  # It would stay registered, so the next test gives it a process.
            command_line.parse(options.split())


@pytest.mark.slow
@pytest.mark.parametrize("plugin", sorted(RELEASES.glob("*/bmuf.py")), ids=lambda path: path.parent.name)
def test_the_documented_algorithm_in_a_file_trains(plugin: Path, tmp_path: Path) -> None:
    shutil.copy(plugin, tmp_path / "mine.py")
    documented = interface_of(plugin.parent.name)["documented_options"]
    (options,) = (each for each in documented if "mine.py" in each)
    program = python(str(TRAIN), *SMALL.split(), *options.split())
    finished = run_command(launched(2, program), cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output
    assert (tmp_path / "runs" / "mine" / "model.pt").exists()


@pytest.mark.parametrize("run", ["lasgd", "sgp"])
def test_a_new_run_writes_all_promised_output_keys(run: str, simulate, tmp_path: Path) -> None:
    assert simulate(*interface_of(PROMISED[0])["runs"][run].split(), "--run-dir", tmp_path) == 0
    written = output_keys(tmp_path)
    # The changelog says that the hosts' charts have moved, and that HParams has only the settings that apply.
    written["TensorBoard tags"] = [tag.replace("per host/", "hosts/") for tag in written["TensorBoard tags"]]
    written["TensorBoard tags"].append("_hparams_/experiment")  # It hid the columns of other runs.
    applying = {name for name, value in read_settings(tmp_path).items() if value is not None}
    first, *others = sorted(written["TensorBoard hyperparameters"])
    assert first == "Peak learning rate"
    assert {key.rpartition(".")[2] for key in others} == applying
    for release in PROMISED:
        by_output = dict(interface_of(release)["output_keys"][run])
        by_output["TensorBoard hyperparameters"] = [
            key for key in by_output["TensorBoard hyperparameters"] if key.rpartition(".")[2] in applying
        ]
        for output, keys in by_output.items():
            assert not set(keys) - set(written[output]) - DUPLICATES.get(output, set()), (
                f"{output} of {release}"
            )


@every_promised_release
def test_a_plan_has_all_promised_columns(release: str) -> None:
    assert set(interface_of(release)["plan_columns"]) <= set(CSV_FIELDS)


@pytest.mark.parametrize("release", slow_except(RELEASE_NAMES, RELEASE_NAMES[0], RELEASE_NAMES[-1]))
def test_a_stored_run_fills_the_row_of_a_sweep(release: str, runs_of, tmp_path: Path) -> None:
    (tmp_path / "sweep.yaml").write_text("{num_ranks: 2, target: 0}")
    plan = make_plan(read_sweep_file(tmp_path / "sweep.yaml"), tmp_path)
    shutil.copytree(runs_of(release) / "lasgd", plan.runs[0].path)
    (row,) = rows_of(plan, records_of(plan))
    assert [name for name, value in row.items() if value in (None, "")] == ["group"]
    assert {"top1_percent", "validation_loss", "iteration_ms_mean", "samples_per_second"} <= row.keys()


def test_every_recorded_release_is_listed() -> None:
    assert sorted(RELEASE_NAMES) == sorted(path.name for path in RELEASES.iterdir())


@pytest.mark.parametrize("release", RELEASE_NAMES)
def test_the_stored_files_are_small(release: str) -> None:
    assert sum(path.stat().st_size for path in (RELEASES / release).rglob("*.*")) < 1_000_000
