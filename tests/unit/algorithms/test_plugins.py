"""Tests how algorithms are loaded from files and installed packages, and what a stored run cannot load."""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

import pytest

from pushreduce import algorithms
from pushreduce.algorithms import plugins
from pushreduce.cli import replay
from pushreduce.optimizer.keywords import settings_of
from pushreduce.research.cluster.supervisor import JobCommand
from pushreduce.research.training.reporting.comparison import read_settings
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import load_without_plugin
from pushreduce.settings.section import SettingsError

EXAMPLE = Path(__file__).parents[3] / "examples" / "own_algorithm" / "bmuf.py"
RESUME = ["--run-dir", ".", "--resume"]


def forget_plugins() -> None:
    """Returns to the state of a new process."""
    for name in algorithms.specs().keys() - set(algorithms.BUILT_IN):
        del algorithms._SPECS[name]
    algorithms._FILES.clear()
    plugins.installed.cache_clear()
    sys.modules.pop("bmuf", None)


@pytest.fixture(autouse=True)
def own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("bmuf.py").write_text(EXAMPLE.read_text())
    Path("marking.py").write_text("open('executed', 'w').close()\nimport absent_dependency\n")
    forget_plugins()
    yield
    forget_plugins()


def install(package: str, group: str = "pushreduce.algorithms", **entries: str) -> None:
    folder = Path(f"{package}-1.dist-info")
    folder.mkdir()
    (folder / "METADATA").write_text(f"Name: {package}\nVersion: 1\n")
    lines = [f"[{group}]", *(f"{name} = {value}" for name, value in entries.items())]
    (folder / "entry_points.txt").write_text("\n".join(lines))


def store_run(options: str) -> None:
    RunDirectory(Path()).save_settings(parse(options.split()))
    forget_plugins()


@pytest.mark.parametrize("option", ["--algorithm bmuf.py", "--Algorithm=bmuf.py"])
def test_a_run_resumes_only_if_the_user_names_its_file_again(option):
    store_run(f"--block-steps 7 {option}")
    for words in (RESUME, [*RESUME, "--algorithm", "bmuf"], ["--settings", "settings.yaml"]):
        with pytest.raises(SettingsError, match=r"'bmuf'.*give its file as --algorithm FILE\.py"):
            parse(words)
    assert parse([*RESUME, *option.split()]).of_algorithm.block_steps == 7


def test_the_help_has_the_settings_of_a_file(capsys):
    with pytest.raises(SystemExit):
        parse(["--algorithm", "bmuf.py", "--help", "bmuf"])
    assert "local steps in a block" in capsys.readouterr().out


def test_an_installed_algorithm_works_by_name():
    project = tomllib.loads(EXAMPLE.with_name("pyproject.toml").read_text())["project"]
    ((group, entries),) = project["entry-points"].items()
    install("example", group, **entries)
    store_run("--algorithm bmuf --block-steps 7")
    for words in (RESUME, ["--settings", "settings.yaml"]):
        assert parse(words).of_algorithm.block_steps == 7
        forget_plugins()
    assert settings_of("bmuf", {"block_lr": 0.5}).block_lr == 0.5


@pytest.mark.parametrize("name", ["marking.py", "marking", "marking:SPEC"])
def test_a_stored_run_cannot_name_code(name):
    Path("settings.yaml").write_text(f"algorithm: '{name}'\n")
    for words in (RESUME, ["--settings", "settings.yaml"], ["--evaluate", "model.pt"]):
        with pytest.raises(SettingsError, match="algorithm must be one of"):
            parse(words)
    assert replay.main(["."]) == 2
    assert read_settings(Path())["algorithm"] == name
    assert not Path("executed").exists()


def test_compare_needs_no_plugin_to_show_its_settings():
    store_run("--algorithm bmuf.py --block-steps 7 --worker host")
    shown = read_settings(Path())
    assert (shown["block_steps"], shown["worker"]) == (7, "host")
    assert "tau_max" not in shown


def test_the_model_of_a_run_is_known_without_its_plugin():
    store_run("--algorithm bmuf.py --block-steps 7 --model mlp")
    assert load_without_plugin(Path("settings.yaml")).data.model == "mlp"


def test_a_run_does_not_depend_on_a_plugin_that_it_has_not_used():
    store_run("--algorithm bmuf.py --algorithm sgp")
    assert parse(RESUME).algorithm == "sgp"


def test_the_supervisor_restarts_with_the_file():
    store_run("--algorithm bmuf.py")
    command = JobCommand("mpirun train.py --run-dir . --algorithm bmuf.py".split())
    assert parse(command.again([], Path("left"))[2:]).algorithm == "bmuf"


def test_bad_installed_plugins_affect_only_themselves(caplog):
    install("first", broken="marking:SPEC", sgp="marking:SPEC", twice="one:SPEC", other="bmuf:SPEC")
    install("second", bmuf="bmuf:SPEC", twice="another:SPEC")
    for name in ("lasgd", "bmuf", "sgp"):
        assert parse(["--algorithm", name]).algorithm == name
    assert "sgp is built in" in caplog.text
    assert not Path("executed").exists()
    for name, message in {
        "broken": "line 2 of marking.py: No module named 'absent_dependency'",
        "twice": "both installed as twice",
        "other": "is named bmuf, but its entry point is other",
    }.items():
        with pytest.raises(SettingsError, match=message):
            parse(["--algorithm", name])


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("import numpy as np", "import numpy as", r"SyntaxError.*bmuf.py, line \d+"),
        ("import numpy as np", "1 / 0", r"ZeroDivisionError in line \d+ of bmuf.py"),
        ("import numpy as np", "raise SystemExit", "SystemExit in line"),
        ("lambda settings: ", "", "memory_model_sizes must be a function"),
        ("SPEC =", "OTHER =", "must supply SPEC"),
        (":BMUF", ":Absent", "has no attribute 'Absent'"),
        (":replay", ":absent", "has no attribute 'absent'"),
        ("def _apply_mean", "def apply_mean", "must define _apply_mean"),
        ("@dataclass(frozen=True)", "", "must be a dataclass"),
        ("block_steps: int = 4", "block_steps: int", "missing 1 required.*block_steps"),
        ('"bmuf"', '"my method"', "must be a Python identifier"),
        ('"bmuf"', '"sgp"', "sgp is registered already"),
        ('"bmuf"', '"auto"', "auto is registered already"),
        ('"bmuf"', '"images"', "already use the name images"),
        ('"bmuf"', '"optimizer"', "already use the name optimizer"),
        ("block_lr", "momentum", "two sections have a setting momentum"),
        ("block_lr", "recipe", "--recipe exists already"),
    ],
)
def test_a_mistake_in_the_file_is_explained(old, new, message):
    Path("bmuf.py").write_text(EXAMPLE.read_text().replace(old, new))
    with pytest.raises(SettingsError, match=message):
        parse(["--algorithm", "bmuf.py"])
