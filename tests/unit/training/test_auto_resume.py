"""One command line with --auto-resume serves for every start of a run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.section import SettingsError


@pytest.mark.parametrize("source", ["", "--recipe language-model", "--settings FILE"])
def test_the_same_command_starts_and_then_resumes_the_run(tmp_path, source):
    (tmp_path / "FILE").write_text("seed: 5\n")
    words = f"--auto-resume --run-dir {tmp_path} --epochs 7 --trace {source}".replace(
        "FILE", f"{tmp_path}/FILE"
    )
    first = parse(words.split())
    assert (first.resume, first.trace) == (False, True)
    # A run saves the defaults that it has chosen, and must keep them with another number of ranks.
    chosen = replace(first.data, batch_size_per_rank=first.data.batch_size_per_rank or 3)
    saved = replace(first, data=chosen).for_workers(32)
    RunDirectory(tmp_path).save_settings(saved)
    assert parse(words.split()) == replace(saved, resume=True, trace=False)


def test_a_changed_settings_file_applies_to_the_resumed_run(tmp_path):
    file = tmp_path / "mine.yaml"
    words = ["--auto-resume", "--settings", str(file)]
    file.write_text(f"run_dir: {tmp_path}\ntraining: {{epochs: 3}}\n")
    RunDirectory(tmp_path).save_settings(parse(words))
    file.write_text(f"run_dir: {tmp_path}\ntraining: {{epochs: 9}}\n")
    assert (parse(words).resume, parse(words).training.epochs) == (True, 9)


def test_a_resumed_run_uses_the_backend_on_which_its_ranks_have_connected(tmp_path):
    RunDirectory(tmp_path).save_settings(parse(["--backend", "torch"]))
    words = ["--run-dir", str(tmp_path), "--resume"]
    assert parse(words).training.backend == "auto"
    assert parse([*words, "--backend", "mpi"]).training.backend == "mpi"


@pytest.mark.parametrize(
    ("words", "message"),
    [("--auto-resume", "add --run-dir"), ("--auto-resume --resume --run-dir run", "remove one")],
)
def test_mistakes_are_named(words, message):
    with pytest.raises(SettingsError, match=message):
        parse(words.split())


def test_a_run_with_options_that_auto_chose_names_its_algorithm_when_resumed_with_another(tmp_path):
    (tmp_path / "settings.yaml").write_text("algorithm: localsgd\nlocalsgd:\n  local_steps: 4\n")
    with pytest.raises(SettingsError, match="was trained with --algorithm localsgd: resume with that option"):
        parse(f"--resume --run-dir {tmp_path} --algorithm allreduce".split())


def test_auto_says_how_to_change_one_of_its_settings():
    with pytest.raises(SettingsError, match="remove --offload, or copy the options that it prints"):
        parse(["--algorithm", "auto", "--offload"])


def test_other_data_is_allowed_for_one_start_of_a_resumed_run(tmp_path):
    words = ["--run-dir", str(tmp_path), "--auto-resume"]
    RunDirectory(tmp_path).save_settings(parse([*words, "--allow-other-data"]))
    assert parse([*words, "--allow-other-data"]).allow_other_data
    assert not parse(words).allow_other_data
    with pytest.raises(SettingsError, match="no effect on a new run"):
        parse(["--allow-other-data"])


def test_a_stored_run_keeps_the_length_that_was_once_the_default(tmp_path):
    words = ["--recipe", "lora", "--run-dir", str(tmp_path), "--auto-resume"]
    RunDirectory(tmp_path).save_settings(parse([*words, "--sequence-length", "512"]))
    assert parse(words).of_workload.sequence_length == 512
