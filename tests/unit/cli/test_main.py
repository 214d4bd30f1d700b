"""The `pushreduce` program: its commands, their help, and the recipes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from pushreduce.cli import main
from pushreduce.cli import train as train_command
from pushreduce.communication.runtime.health import shutdown
from pushreduce.research import recipes
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.command_line import Parser, program_command
from pushreduce.settings.section import SettingsError

ROOT = Path(__file__).parents[3]


@pytest.fixture
def call(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    """Runs the program in this process, and returns its exit code, its output and its errors."""
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr(shutdown, "install_exception_hook", lambda **_: None)

    def call(*words: str, program: str = "/env/bin/pushreduce") -> tuple[object, str, str]:
        monkeypatch.setattr(sys, "argv", [program, *words])
        with pytest.raises(SystemExit) as ending:
            main.main()
        return (ending.value.code, *capsys.readouterr())

    return call


def test_every_module_of_the_package_is_a_command() -> None:
    modules = {path.stem for path in Path(main.__file__).parent.glob("*.py")} - {"__init__", "main", "entry"}
    assert modules == {name.replace("-", "_") for name in main.COMMANDS}


def test_the_overview_lists_the_commands_and_imports_none_of_them() -> None:
    command = [sys.executable, "-X", "importtime", "-m", "pushreduce", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert all(
        f"  {name} " in done.stdout and each.summary in done.stdout for name, each in main.COMMANDS.items()
    )
    imported = {line.split("|")[-1].strip() for line in done.stderr.splitlines()}
    assert "pushreduce.cli.main" in imported
    assert not imported & {"torch", "numpy", "yaml", "pushreduce.algorithms"}


def test_the_version_is_printed(call) -> None:
    code, output, _ = call("--version")
    assert (code, output.split()[0]) == (0, "pushreduce")


@pytest.mark.parametrize(
    ("word", "remedy"),
    [("trian", "did you mean train?"), ("check_cluster", "did you mean check-cluster?"), ("xyz", "--help")],
)
def test_an_unknown_command_is_one_line(call, word: str, remedy: str) -> None:
    code, output, errors = call(word)
    assert (code, output, errors.count("\n")) == (2, "", 1)
    assert remedy in errors


@pytest.mark.parametrize("name", main.COMMANDS)
def test_every_command_has_help_from_the_shared_parser(call, name: str) -> None:
    parser = main.parser_of(name)
    assert isinstance(parser, Parser)
    assert [action.dest for action in parser._actions if not action.help and not action.choices] == []
    code, output, _ = call(name, "--help", *["all"] * (name == "train"))
    assert (code, output) == (0, parser.format_help())
    assert output.startswith(f"usage: pushreduce {name}")


# The commands that run on several ranks start MPI before they report a mistake, and have end-to-end tests.
@pytest.mark.parametrize("name", sorted(main.COMMANDS.keys() - {"train", "calibrate"}))
def test_options_cannot_be_abbreviated(call, name: str) -> None:
    code, output, errors = call(name, "--hel")
    assert (code, output, errors.count("\n")) == (2, "", 1)


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        ("/env/bin/pushreduce", "pushreduce train"),
        ("/env/pushreduce/__main__.py", "python -m pushreduce train"),
    ],
)
def test_a_command_knows_how_it_was_started(call, monkeypatch, program: str, expected: str) -> None:
    monkeypatch.setattr(train_command, "main", lambda: print(program_command(), *sys.argv[1:]))
    assert call("train", "--seed", "1", program=program) == (0, f"{expected} --seed 1\n", "")


def test_a_script_is_started_by_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["my runs/train.py"])
    assert program_command() == "python 'my runs/train.py'"


@pytest.mark.parametrize(
    ("name", "experiment"),
    [
        ("imagenet", "imagenet/settings.yaml"),
        ("language-model", "language_model/own_text.yaml"),
        ("translation", "translation/settings.yaml"),
        ("wmt16-en-de", "wmt16_en_de/settings.yaml"),
    ],
)
def test_a_recipe_is_listed_printed_and_used(call, name: str, experiment: str, tmp_path: Path) -> None:
    assert (ROOT / "experiments" / experiment).samefile(recipes.path_of(name))
    assert f"{name}  " in call("recipes")[1]
    (tmp_path / "copy.yaml").write_text(call("recipes", name)[1])
    assert parse(["--recipe", name]) == parse(["--settings", str(tmp_path / "copy.yaml")]) != parse([])


def test_options_override_a_recipe() -> None:
    settings = parse(["--epochs", "7", "--recipe", "imagenet"])
    assert (settings.training.epochs, settings.data.model) == (7, "resnet50")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--recipe mnist", "choose one of fine-tune, imagenet"),
        ("--recipe imagenet --settings a.yaml", "--settings and --recipe both name a settings file"),
        ("--recipe imagenet --resume --run-dir run", "remove --recipe"),
    ],
)
def test_a_recipe_must_exist_and_be_the_only_settings_file(words: str, expected: str) -> None:
    with pytest.raises(SettingsError, match=expected):
        parse(words.split())


def test_an_unknown_recipe_is_one_line(call) -> None:
    code, output, errors = call("recipes", "mnist")
    assert (code, output, errors.count("\n")) == (2, "", 1)
