"""Tests that an experiment computes its own results, and changes the published ones only with --publish."""

import importlib
import os
import sys
from unittest.mock import Mock

import pytest
import torch

from experiments.harness import own_results
from experiments.harness.checkout import EXPERIMENTS
from experiments.harness.table_files import read_rows

PAGE = "<!-- table: t.md -->\n{}<!-- end of table -->\n"


@pytest.fixture(autouse=True)
def runs(tmp_path, monkeypatch):
    monkeypatch.setattr(own_results, "RUNS", tmp_path / "runs")
    return tmp_path / "runs"


@pytest.fixture
def published(tmp_path, monkeypatch):
    monkeypatch.setattr(own_results, "ROOT", tmp_path)
    monkeypatch.setattr(own_results, "EXPERIMENTS", tmp_path / "experiments")
    folder = tmp_path / "experiments" / "a" / "b"
    folder.mkdir(parents=True)
    (folder / "t.md").write_text("| old |\n")
    (folder / "README.md").write_text(PAGE.format("| old |\n"))
    return folder


@pytest.mark.parametrize(("publish", "table"), [(False, "| old |\n"), (True, "| new |\n")])
def test_both_tables_are_shown_and_only_publishing_replaces_one(published, runs, capsys, publish, table):
    with own_results.beside(published, ["t.md"], publish=publish) as folder:
        assert folder == runs / "a-b"
        assert not any(folder.iterdir())
        (folder / "t.md").write_text("| new |\n")
        (folder / "of_another_command.csv").touch()
    output = capsys.readouterr().out
    assert output.index("| new |") < output.index("| old |")
    files = {path.name: path.read_text() for path in published.iterdir()}
    assert files == {"t.md": table, "README.md": PAGE.format(table)}


def test_a_failed_command_publishes_nothing(published):
    def fail():
        with own_results.beside(published, ["t.md"], publish=True) as folder:
            (folder / "t.md").write_text("| new |\n")
            sys.exit(2)

    with pytest.raises(SystemExit):
        fail()
    assert (published / "t.md").read_text() == "| old |\n"


def test_an_analysis_prefers_the_users_measurements(published):
    with own_results.beside(published, [], publish=False) as folder:
        assert own_results.source_of(published, "*.csv") == published
        (folder / "t.csv").touch()
        assert own_results.source_of(published, "*.csv") == folder


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_results_made_with_sudo_belong_to_the_user(published, runs, tmp_path):
    os.chown(tmp_path, 1234, 1234)
    with own_results.beside(published, [], publish=False) as folder:
        (folder / "t.csv").touch()
    assert {path.stat().st_uid for path in (runs, folder, folder / "t.csv")} == {1234}


def test_every_command_that_writes_a_table_keeps_its_own_results():
    """The tables of harness/ and the analysis of lasgd_paper/accuracy are drawn from stored rows."""
    for path in EXPERIMENTS.rglob("*.py"):
        text = path.read_text()
        is_exempt = {"harness", "accuracy"} & set(path.relative_to(EXPERIMENTS).parts)
        if "__main__" in text and "write_table(" in text and not is_exempt:
            assert "own_results" in text, path


@pytest.fixture
def command(monkeypatch, capsys):
    """Runs a command, which must show the published tables and leave their folder alone."""

    def run(line):
        name, *options = line.split()
        folder = EXPERIMENTS.joinpath(*name.split(".")).parent
        before = {path: path.read_bytes() for path in folder.glob("*.*")}
        monkeypatch.setattr(sys, "argv", [name, *options])
        importlib.import_module(f"experiments.{name}").main()
        assert {path: path.read_bytes() for path in folder.glob("*.*")} == before
        assert "The published results" in capsys.readouterr().out

    return run


@pytest.mark.slow_except("*simulated*")
@pytest.mark.parametrize(
    ("line", "function", "file"),
    [
        ("many_ranks.simulated --ranks 8", "train", "many_ranks/simulated.csv"),
        ("many_ranks.real_ranks lasgd-8", "measure", "many_ranks/real_ranks.csv"),
    ],
)
def test_a_published_case_is_measured_and_stored_alone(command, monkeypatch, runs, line, function, file):
    row = read_rows(EXPERIMENTS / file)[0]
    monkeypatch.setattr(f"experiments.{line.split()[0]}.{function}", lambda *_: row)
    command(line)
    assert read_rows(runs / file) == [row]


def test_the_table_of_few_bits_resumes_only_its_own_runs(command, monkeypatch, runs):
    train = Mock(return_value=({"loss": 1.0, "bits": 2.0}, torch.ones(2)))
    monkeypatch.setattr("experiments.slow_links.task_suite.few_bits._train", train)
    monkeypatch.setattr("experiments.slow_links.task_suite.data.prepare", Mock())
    # These settings would outlive the test.
    monkeypatch.setattr(torch, "set_num_threads", Mock())
    monkeypatch.setattr(torch, "set_flush_denormal", Mock())
    for _ in range(2):
        command("slow_links.task_suite.few_bits --tasks convolutional --num-seeds 1")
        assert train.call_count == len(read_rows(runs / "slow_links-task_suite" / "few_bits.csv")) > 0
