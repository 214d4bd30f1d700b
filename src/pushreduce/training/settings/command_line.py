"""From the command line to the settings of a run: `parse`.

Owns which source wins: option > settings file > default. Does not own names, types, defaults or ranges (`run.py`),
how options are read (`settings/command_line.py`) or the file's form (`settings/file.py`).

    python src/train.py --algorithm lasgd --tau-max 5 --settings experiments/NAME/settings.yaml
"""

from __future__ import annotations

from dataclasses import field, fields, make_dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any

import tyro

from pushreduce import algorithms
from pushreduce.settings.command_line import parse_options
from pushreduce.settings.section import SettingsError, leaves, option
from pushreduce.training.settings.run import Settings, check, load, run_settings, settings_class

DESCRIPTION = (
    "Trains a model with decentralised SGD, under horovodrun or mpirun, or alone. "
    f"Without options: {algorithms.spec(algorithms.DEFAULT).title} and a small CNN on scikit-learn's digits."
)
_FILE_HELP = (
    "YAML file with settings; options override it. A run saves all of its own as RUN_DIR/settings.yaml."
)


@lru_cache
def _options_class(settings: type[Settings]) -> type[Settings]:
    """The settings, and the option that names a file of them."""
    return make_dataclass(
        "_Options",
        [("settings", Annotated[str | None, tyro.conf.arg(help=_FILE_HELP)], field(default=None))],
        bases=(settings,),
        frozen=True,
    )


def parse(argv: list[str]) -> Settings:
    """The settings that `argv` (without the program's name) asks for, checked.

    Options override the settings file: the one named by `--settings`, with `--resume` RUN_DIR/settings.yaml,
    with `--evaluate` the one beside the model file if there is one. `--help` prints to stdout and raises
    SystemExit(0).

    Raises:
        SettingsError: any mistake in the options or the file, in one line.
    """
    base = run_settings()
    options = _parse_options(argv, base)
    try:
        file = _settings_file(options)
    except OSError as error:
        raise SettingsError(f"{error.filename}: {error.strerror}: correct the path") from error
    if file is not None:
        base = load(file)
        if base.resume:
            raise SettingsError(f"{file}: resume belongs on the command line: remove it and add --resume")
        if options.evaluate is not None:
            base = replace(base, trace=False)  # that was about the training
        options = _parse_options(argv, base)
        if options.evaluate is not None:
            _refuse_ignored(options, base)
    settings = run_settings(**{item.name: getattr(options, item.name) for item in fields(base)})
    for name, value in leaves(settings):
        if isinstance(value, str) and not value.isprintable():
            raise SettingsError(
                f"{option(name)} {value!a} has characters that cannot be printed: choose another"
            )
        if isinstance(value, str) and value.startswith("~"):
            raise SettingsError(
                f"{option(name)} {value}: only a shell knows ~, and not behind =: write it out"
            )
    check(settings)
    return settings


def _refuse_ignored(options: Any, base: Settings) -> None:
    """An evaluation takes its data and model from the options, and nothing of the training."""
    of_data = [base.data, *([options.of_workload] if options.of_workload is not None else [])]
    matters = {
        "evaluate",
        "settings",
        "device",
        "dtype",
        *(name for each in of_data for name, _ in leaves(each)),
    }
    for (name, given), (_, saved) in zip(leaves(options), leaves(base), strict=False):
        if name not in matters and given != saved:
            raise SettingsError(f"{option(name)} has no effect on --evaluate: remove it")


def _settings_file(options: Any) -> Path | None:
    if options.resume:
        if options.settings is not None:
            raise SettingsError("--resume takes the settings saved with the run: remove --settings")
        if options.run_dir is None:
            raise SettingsError("--resume needs the directory of the run to go on with: add --run-dir")
        file = Path(options.run_dir) / "settings.yaml"
        if not file.is_file():
            raise SettingsError(f"{options.run_dir} holds no run: correct --run-dir, or leave --resume out")
        return file
    if options.settings is not None:
        return Path(options.settings)
    if options.evaluate is not None:
        if not Path(options.evaluate).name:
            raise SettingsError(f"--evaluate {options.evaluate} is no file: give a run's model.pt")
        file = Path(options.evaluate).with_name("settings.yaml")
        return file if file.is_file() else None
    return None


def _parse_options(argv: list[str], base: Settings) -> Any:
    options = _options_class(settings_class())  # type: ignore[arg-type]  # classes have hashes
    default = options(**{item.name: getattr(base, item.name) for item in fields(base)})
    return parse_options(options, argv, default, prog="python src/train.py", description=DESCRIPTION)
