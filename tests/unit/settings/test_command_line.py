"""The command line of a run: the precedence of options and files, the forms of options, and one-line errors."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import run_settings
from pushreduce.settings.file import to_yaml
from pushreduce.settings.section import SettingsError, documented_option, leaves, option


def error_of(argv: list[str]) -> str:
    with pytest.raises(SettingsError) as caught:
        parse(argv)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_nothing_given_is_the_default_run() -> None:
    assert parse([]) == run_settings()


def test_every_setting_is_an_option_without_its_section(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ending:
        parse(["--help", "all"])
    assert ending.value.code == 0
    words = capsys.readouterr().out.replace(",", " ").split()
    defaults = run_settings()
    assert {documented_option(defaults, name) for name, _ in leaves(defaults)} <= set(words)


def test_values_that_are_given_as_the_defaults_change_nothing() -> None:
    argv = []
    defaults = run_settings()
    for name, value in leaves(defaults):
        if documented_option(defaults, name) != option(name):  # A shared name suits only some algorithms.
            continue
        if isinstance(value, bool):
            argv += [option(name) if value else option("no_" + name)]
        else:
            argv += [option(name), *map(str, value if isinstance(value, tuple) else [value])]
    assert parse(argv) == defaults


@pytest.mark.parametrize(
    ("argv", "name", "expected"),
    [
        ("--no_decay_norms-and_biases", "decay_norms_and_biases", False),
        ("--no-nesterov --nesterov", "nesterov", True),
        ("--seed 1 --seed 2", "seed", 2),
        ("--run_dir=a_b=c", "run_dir", "a_b=c"),
        ("--run-dir=--a_b", "run_dir", "--a_b"),
        ("--dropout None --max-grad-norm 1 --max-grad-norm None", "max_grad_norm", None),
        ("--shard-proportions=1 2e0", "shard_proportions", (1.0, 2.0)),
        ("--shard-proportions 1 2 --shard-proportions None", "shard_proportions", None),
        ("--seed 1 --", "seed", 1),
    ],
)
def test_forms_of_options(argv: str, name: str, expected: object) -> None:
    assert dict(leaves(parse(argv.split())))[name] == expected


def test_option_over_file_over_default(tmp_path: Path) -> None:
    file = tmp_path / "settings.yaml"
    file.write_text("seed: 5\nlasgd: {tau_max: 3, elastic_alpha: 0.5}\noptimizer: {nesterov: false}\n")
    settings = parse(["--settings", str(file), "--tau-max", "7"])
    assert (settings.seed, settings.of_algorithm) == (5, LASGDSettings(tau_max=7, elastic_alpha=0.5))
    assert not settings.optimizer.nesterov
    assert parse(["--settings", str(file), "--nesterov"]).optimizer.nesterov


def test_options_and_file_are_checked_together(tmp_path: Path) -> None:
    file = tmp_path / "settings.yaml"
    file.write_text("optimizer: {schedule: step}\n")
    assert parse(["--settings", str(file), "--decay-epochs", "1", "2"]).optimizer.decay_epochs == (1.0, 2.0)
    assert "--decay-epochs has an effect only with --schedule step" in error_of(["--decay-epochs", "1", "2"])


def test_resume_begins_with_the_settings_of_the_run(tmp_path: Path) -> None:
    (tmp_path / "settings.yaml").write_text(to_yaml(replace(run_settings(), seed=3, algorithm="allreduce")))
    settings = parse(["--resume", "--run-dir", str(tmp_path), "--seed", "4"])
    assert settings == replace(
        run_settings(), seed=4, algorithm="allreduce", resume=True, run_dir=str(tmp_path)
    )


def test_a_traced_run_resumes_without_its_trace(tmp_path: Path) -> None:
    (tmp_path / "settings.yaml").write_text(to_yaml(replace(run_settings(), trace=True)))
    with pytest.raises(SettingsError, match="--no-trace"):
        parse(["--resume", "--run-dir", str(tmp_path)])
    assert not parse(["--resume", "--run-dir", str(tmp_path), "--no-trace"]).trace
    assert not parse(["--evaluate", str(tmp_path / "model.pt")]).trace


def test_impossible_paths_are_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"model\.pt"):
        parse(["--evaluate", "."])
    with pytest.raises(SettingsError, match=r"--run-dir .* cannot be printed"):
        parse(["--run-dir", "runs/\udcff"])
    with pytest.raises(SettingsError, match="File name too long"):
        parse(["--resume", "--run-dir", str(tmp_path / ("x" * 300))])


def test_evaluate_takes_the_settings_beside_the_model_if_there_are_any(tmp_path: Path) -> None:
    model = str(tmp_path / "model.pt")
    assert parse(["--evaluate", model]) == replace(run_settings(), evaluate=model)
    (tmp_path / "settings.yaml").write_text(to_yaml(replace(run_settings(), seed=3)))
    assert parse(["--evaluate", model]) == replace(run_settings(), seed=3, evaluate=model)


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ("--tau-mx 5", "unknown option --tau-mx: did you mean --tau-max?"),
        ("--epo 3", "unknown option --epo"),
        ("--weight-decay -1e-3", "--weight-decay is -0.001"),
        ("--adam-betas 0.9", "--adam-betas: expected 2 arguments"),
        ("--seed None", "'None' is not a whole number"),
        ("--lr 5", "unknown option --lr: use --learning-rate"),
        ("--lr=1 --bf16", "unknown option --lr: use --learning-rate; unknown option --bf16: use --autocast"),
        ("--xyz 1 --bf16", "--help`; unknown option --bf16: use --autocast"),
        ("--lora-rank 4", "not with digits: remove it, or choose the kind of data with --recipe"),
        ("--save-steps 5", "unknown option --save-steps: use --checkpoint-every-steps"),
        ("--lora_r=8", "unknown option --lora_r: use --lora-rank"),
        ("--learning-rate 1 --base-lr 1", "--learning-rate takes the place of --base-lr"),
        ("--max-steps 1 --epochs 1", "--max-steps takes the place of --epochs"),
        ("--batch_size 8", "unknown option --batch_size: did you mean --batch-size-per-rank"),
        ("--xyz", "unknown option --xyz; see `pushreduce train --help`"),
        (
            "--settings nowhere.yaml",
            "check the path, or create the file with `pushreduce recipes NAME > FILE`",
        ),
        ("--algorithm sgp --tau-max 2", "not with sgp: remove it and use --staleness"),
        ("--algorithm allreduce --tau-max 2", "not with allreduce: remove it (its default is 1)"),
        ("5", "unexpected argument '5'"),
        ("--epochs many", "--epochs: 'many' is not a number"),
        ("--epochs", "--epochs: expected one argument"),
        ("--seed 1.5", "--seed"),
        ("--seed -1", "--seed is -1: it must lie in [0, 4294967296)"),
        ("--algorithm sgd", "'sgd' is not one of allreduce, lasgd"),
        ("--decay-epochs 1 x", "--decay-epochs"),
        ("--resume", "add --run-dir"),
        ("--resume --run-dir nowhere", "nowhere holds no run"),
        ("--run-dir=~/run", "--run-dir ~/run: the shell has not expanded the ~"),
        ("--resume --run-dir x --settings y", "remove --settings"),
        ("--settings nowhere.yaml", "nowhere.yaml cannot be read: No such file"),
        ("--worker host --algorithm allreduce", "remove it (its default is process)"),
        ("--algorithm allreduce --tau-max 2", "--tau-max has an effect only with --algorithm lasgd"),
    ],
)
def test_mistakes_are_one_line(argv: str, expected: str) -> None:
    assert expected in error_of(argv.split())


def test_mistakes_in_the_file_name_the_file(tmp_path: Path) -> None:
    file = tmp_path / "settings.yaml"
    file.write_text("resume: true\n")
    assert error_of(["--settings", str(file)]).startswith(f"{file}: resume belongs on the command line")
    file.write_bytes(b"seed: \xff")
    assert "UTF-8" in error_of(["--settings", str(file)])
    assert "Is a directory" in error_of(["--settings", str(tmp_path)])


def test_parsing_prints_no_message_itself(capsys: pytest.CaptureFixture[str]) -> None:
    error_of(["--tau-mx", "5"])
    assert capsys.readouterr() == ("", "")


def test_options_of_the_training_have_no_effect_on_an_evaluation(tmp_path: Path) -> None:
    (tmp_path / "settings.yaml").write_text(to_yaml(run_settings()))
    with pytest.raises(SettingsError, match="--epochs has no effect on --evaluate"):
        parse(["--evaluate", str(tmp_path / "model.pt"), "--epochs", "99"])
    assert (
        parse(["--evaluate", str(tmp_path / "model.pt"), "--dataset", "synthetic"]).data.dataset
        == "synthetic"
    )
