"""Turns the command line of `pushreduce train` into the settings of a run.

An option overrides the file of --settings or --recipe, which overrides the defaults. For a resumed run and for
--evaluate, the settings saved with the run take the place of the defaults.
"""

from __future__ import annotations

import argparse
import stat
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from pushreduce import algorithms
from pushreduce.algorithms.base.shared_settings import GraphSettings
from pushreduce.research import recipes
from pushreduce.research.training.settings import many_ranks
from pushreduce.research.training.settings.help import TopicHelp
from pushreduce.research.training.settings.known_elsewhere import ADVICE
from pushreduce.research.training.settings.migrations import migrate_settings
from pushreduce.research.training.settings.run import (
    Settings,
    check,
    from_text,
    names_of_algorithm_settings,
    run_settings,
    settings_class,
)
from pushreduce.settings.command_line import Parser, add_settings, from_word, help_of, metavar_of, with_values
from pushreduce.settings.error_text import listed
from pushreduce.settings.file import UnreadableFileError, read_text, values_from_yaml
from pushreduce.settings.graphs import EdgeList
from pushreduce.settings.section import (
    Alias,
    SettingsError,
    SharedName,
    documented_option,
    is_hidden,
    leaves,
    option,
    types_of,
)
from pushreduce.settings.spelling import meant_name
from pushreduce.workloads.own import files

DESCRIPTION = f"""\
Trains a model in one process, or under torchrun, mpirun or horovodrun.
Without options, it trains a small CNN on digits with {algorithms.spec(algorithms.DEFAULT).title}.

    # Fine-tune a language model. Run it on two hosts, with one PUSHREDUCE_SECRET.
    pushreduce run --hosts node0 pushreduce \\
        train --recipe lora --data-dir chats.jsonl --algorithm auto
    # Train on four ranks with MPI, and then for longer.
    mpirun -np 4 pushreduce train --run-dir runs/first
    mpirun -np 4 pushreduce train --run-dir runs/first --resume --epochs 30

In a checkout, `python src/train.py` is the same command. The value None
resets an optional setting.
"""
HOLDS_A_RUN = "{} already holds a run: add --resume to continue it, or change --run-dir"
_OVERRIDES = {
    "max_steps": ("epochs", "min_steps"),
    "learning_rate": ("base_lr", "max_lr_scaling"),
    "global_batch_size": ("accumulation_steps", "lr_scaling_ranks"),
}
"""If one of these settings has a value, the others have no effect."""


def build_parser() -> Parser:
    """Returns the parser for the settings of a run, with the algorithms and workloads that are registered."""
    parser = Parser("pushreduce train", usage="%(prog)s [OPTIONS]", description=DESCRIPTION, add_help=False)
    parser.advice = ADVICE
    group = parser.add_topic("run", "Where the settings come from")
    group.add_argument(
        "-h",
        "--help",
        action=TopicHelp,
        nargs="?",
        default=argparse.SUPPRESS,
        metavar="TOPIC",
        help="Show the usual options, or those of a topic, or all.",
    )
    group.add_argument(
        "--settings",
        type=lambda word: from_word(str | None, word),
        metavar="FILE",
        help="Read the settings from this YAML file. Options override it. Every run saves its settings in "
        "RUN_DIR/settings.yaml.",
    )
    group.add_argument(
        "--recipe",
        metavar="NAME",
        help=f"Start from ready-made settings: {', '.join(recipes.names())}. Options override "
        "it. `pushreduce recipes NAME` prints the file.",
    )
    group.add_argument(
        "--auto-resume",
        action="store_true",
        help="Resume the run in --run-dir if any host has it, and start it otherwise. The same command line then "
        "serves for every start.",
    )
    group = parser.add_topic("algorithms", "Options that several algorithms share")
    for shared, users in _shared_names().items():
        lines = [shared.help]
        for name, alias in users.items():
            settings: Any = algorithms.spec(name).settings
            text = f"It sets {option(alias.setting)}. {alias.note}".strip()
            if is_hidden(settings, alias.setting):
                text = help_of(settings(), alias.setting)
            lines.append(f"- {name}: {text}")
            metavar = metavar_of(types_of(settings)[alias.setting])
        # The type depends on the algorithm, so the word is converted once the algorithm is known.
        group.add_argument(
            option(shared.name), default=argparse.SUPPRESS, metavar=metavar, help="\n".join(lines)
        )
    try:
        add_settings(parser, run_settings(), title="The run as a whole")
    except argparse.ArgumentError as error:
        raise SettingsError(
            f"the option {error.argument_name} exists already: rename the plug-in's setting"
        ) from error
    return parser


def _register_plugins(argv: list[str]) -> list[str]:
    """Registers the files and plug-ins that the options name, so that the parser has an algorithm's options.

    Returns `argv` with the name of an algorithm in place of its file.
    """
    registrars: dict[str, Callable[[str], str]] = {
        "--algorithm": algorithms.register_named_by_user,
        **{flag: partial(files.register_named_by_user, option=flag) for flag in files.OPTIONS},
    }
    words = list(argv)
    for index, word in enumerate(argv):
        flag, equals, value = word.partition("=")
        if (register := registrars.get(meant_name(flag, registrars))) is None:
            continue
        if equals:
            words[index] = f"{flag}={register(value)}"
        elif index + 1 < len(argv) and not argv[index + 1].startswith("--"):
            words[index + 1] = register(argv[index + 1])
    return words


@dataclass(frozen=True)
class SavedRun:
    """The settings file of a run that is to be resumed, which may come from another host."""

    run_dir: str
    source: str
    """The path of the file, for messages."""
    text: str
    of_host: dict[str, Any] = field(default_factory=dict)
    """The values that this host has used in place of those in the file, by name."""

    def load(self) -> Settings:
        """Returns the saved settings, or raises SettingsError."""
        return from_text(self.text, self.source)


class Request:
    """A command line that has been read. The settings of a resumed run also depend on those saved with it.

    `--help` prints to standard output and raises SystemExit(0).

    Args:
        argv: The words, without the program's name.

    Raises:
        SettingsError: if the options or the settings file contain a mistake.
    """

    def __init__(self, argv: list[str]) -> None:
        argv = _register_plugins(argv)
        self._given = given = build_parser().parse_given(argv)
        self.run_dir: str | None = given.get("run_dir")
        self.must_resume = bool(given.get("resume"))
        self.may_resume = self.must_resume or given["auto_resume"]
        """Whether the options ask to continue a run that exists."""
        self._from_file: dict[str, Any] = {}
        self._stated: set[str] = set()
        self.unresumed = with_values(run_settings(), given)
        """The settings of a new run. With --resume, they are only the unchecked options and the defaults."""
        if self.must_resume:
            _check_resume(given)
            return
        file, base, self._stated = _read_settings_file(given)
        self.unresumed = _override(base, given, file)
        self.run_dir = self.unresumed.run_dir
        if given["auto_resume"] and self.run_dir is None:
            raise SettingsError("--auto-resume needs the directory of the run: add --run-dir")
        self.may_resume |= self.unresumed.join is not None and self.run_dir is not None
        if self.unresumed.allow_other_data and not self.may_resume and self.unresumed.join is None:
            raise SettingsError("--allow-other-data has no effect on a new run: remove it, or add --resume")
        if file is not None:
            # None stands for a default that the run has chosen and saved at its first start.
            self._from_file = {name: value for name, value in leaves(base) if value is not None}

    def use_run_dir(self, run_dir: str) -> None:
        """Gives a host that joins the directory in which it starts or resumes."""
        self.run_dir = run_dir
        self.may_resume = True
        self.unresumed = replace(self.unresumed, run_dir=run_dir)

    def read_saved_run(self) -> SavedRun | None:
        """Returns the run that the options ask to continue, if this host has it. Raises SettingsError."""
        return read_saved_run(self.run_dir) if self.may_resume and self.run_dir is not None else None

    def settings(self, saved: SavedRun | None) -> Settings:
        """Returns the checked settings that resume `saved`, or those of a new run. Raises SettingsError."""
        if saved is None:
            if self.must_resume:
                raise SettingsError(f"{self.run_dir} holds no run: correct --run-dir, or remove --resume")
            return self.unresumed
        from_file = self._from_file
        given = {**self._given, "run_dir": saved.run_dir, "resume": True}
        if self.unresumed.chooses_settings:  # The run has saved its choice, and keeps it.
            chosen = {"algorithm", "worker", *names_of_algorithm_settings()}
            from_file = {name: value for name, value in from_file.items() if name not in chosen}
            of_auto = {"algorithm", "worker", *algorithms.SETTINGS_OF_AUTO}
            given = {name: value for name, value in given.items() if name not in of_auto}
        before = saved.load()
        kept = many_ranks.kept_on_resume(before, self.unresumed, self._stated)
        from_file = {name: value for name, value in from_file.items() if name not in kept}
        base = with_values(before, {**saved.of_host, **from_file})
        # The ranks connect before they can see the saved settings, so a run does not keep its backend.
        given["backend"] = self.unresumed.training.backend
        if not self.must_resume:
            # A trace cannot be resumed, and this command line must serve for every start.
            given["trace"] = False
        try:
            settings = _override(base, given, saved.source)
        except SettingsError as error:
            if given.get("algorithm", base.algorithm) == base.algorithm:
                raise
            # The error would be about the saved algorithm's settings, which the user may never have typed.
            raise SettingsError(
                f"{saved.run_dir} was trained with --algorithm {base.algorithm}: resume with that option, or start a "
                "new run in another --run-dir"
            ) from error
        return _with_end_of(saved, settings)


def _with_end_of(saved: SavedRun, settings: Settings) -> Settings:
    """Returns the settings of a resumed run, with `epochs` scaled in proportion to the new --max-steps.

    A step keeps the size that it had at the start, so that other numbers of ranks do not move the run's end.
    """
    before = saved.load().training
    num_steps = settings.training.max_steps
    if num_steps is None:
        return settings
    if before.max_steps is None:
        raise SettingsError(
            f"{saved.run_dir} was started without --max-steps: give its new length as --epochs"
        )
    return with_values(settings, {"epochs": before.epochs * (num_steps / before.max_steps)})


def parse(argv: list[str]) -> Settings:
    """Returns the checked settings that `argv` asks for. A run to resume must be on this host. See `Request`."""
    request = Request(argv)
    return request.settings(request.read_saved_run())


def own_files(settings: Settings) -> dict[str, str]:
    """Returns the user's Python files that a run executes, by the options that must name them at every start."""
    algorithm = algorithms.file_of(settings.algorithm)
    return ({"--algorithm": algorithm} if algorithm else {}) | files.by_option(settings.data)


def read_saved_run(run_dir: str) -> SavedRun | None:
    """Returns the settings file in `run_dir` on this host, or None if there is none. Raises SettingsError."""
    path = Path(run_dir) / "settings.yaml"
    try:
        is_file = stat.S_ISREG(path.stat().st_mode)
    except FileNotFoundError, NotADirectoryError:
        is_file = False
    except OSError:  # Reading it reports the cause.
        is_file = True
    try:
        return SavedRun(run_dir, str(path), read_text(path, "settings file")) if is_file else None
    except UnreadableFileError as error:
        raise UnreadableFileError(f"{error}: restore it, or change --run-dir") from error


def _read_settings_file(given: Mapping[str, Any]) -> tuple[Path | None, Settings, set[str]]:
    """Returns the file that the options of a new run override, if any, its settings, and the names that it states."""
    try:
        file = _settings_file(given)
    except OSError as error:
        raise SettingsError(f"{error.filename}: {error.strerror}: correct the path") from error
    try:
        text = "" if file is None else read_text(file, "settings file")  # A pipe can be read only once.
    except UnreadableFileError as error:
        if given["settings"] is None:
            raise
        raise SettingsError(
            f"{error}: check the path, or create the file with `pushreduce recipes NAME > FILE`"
        ) from error
    base = from_text(text, str(file))
    content = values_from_yaml(settings_class(), text, source=str(file), migrate=migrate_settings)
    stated = {name for section in content.values() if isinstance(section, dict) for name in section}
    if "shards" not in stated and files.defines(given.get("dataset", base.data.dataset), "build_shards"):
        base = with_values(base, {"shards": "own"})
    return file, many_ranks.with_limits(base, stated, given), stated


def _override(base: Settings, given: Mapping[str, Any], file: Path | str | None) -> Settings:
    """Returns the checked result of applying the options to the settings `base`, which come from `file`."""
    if base.resume:
        raise SettingsError(f"{file}: resume belongs on the command line: remove it and add --resume")
    for name, overridden in _OVERRIDES.items():
        if meant := [name for name in overridden if given.get(name) is not None]:
            if given.get(name) is not None:
                raise SettingsError(f"{option(name)} takes the place of {option(meant[0])}: remove one")
            base = with_values(base, {name: None})  # Otherwise the file's value would silently win.
    if given.get("global_batch_size") is not None:
        base = with_values(base, {"accumulation_steps": 1})
    if "graph" in given and given["graph"] != dict(leaves(base))["graph"]:
        base = with_values(base, {"graph_checksum": None})  # It was that of another file.
    is_evaluation = given.get("evaluate") is not None
    if is_evaluation:
        base = replace(base, trace=False)  # The saved value applied to the training.
    settings = with_values(
        base, {**given, **_values_of_shared_names(given, given.get("algorithm", base.algorithm))}
    )
    if settings.join is None:  # A run may continue without the hosts that it had joined.
        if given.get("measure_link"):
            raise SettingsError(
                "--measure-link has no effect without --join: use --algorithm streaming instead"
            )
        settings = with_values(settings, {"measure_link": False})
    if file is not None and settings.evaluate is not None:
        _refuse_ignored(settings, base)
    for name, value in leaves(settings):
        if isinstance(value, str) and not value.isprintable():
            raise SettingsError(
                f"{option(name)} {value!a} has characters that cannot be printed: choose another value"
            )
        if isinstance(value, str) and value.startswith("~"):
            raise SettingsError(
                f"{option(name)} {value}: the shell has not expanded the ~: write the full path"
            )
    if settings.chooses_settings:
        _refuse_options_of_algorithms(settings, given)
    files.refuse_unnamed(settings.data)
    check(settings)
    return settings if is_evaluation else _with_graph_checksum(settings)


def _with_graph_checksum(settings: Settings) -> Settings:
    """Checks the file of --graph, and adds its checksum, which the hosts compare and the run saves."""
    own = settings.of_algorithm
    graph = own.load_graph() if isinstance(own, GraphSettings) else None
    return with_values(settings, {"graph_checksum": graph.checksum if isinstance(graph, EdgeList) else None})


def _refuse_options_of_algorithms(settings: Settings, given: Mapping[str, Any]) -> None:
    changed = {
        name
        for (name, value), (_, default) in zip(leaves(settings), leaves(run_settings()), strict=True)
        if value != default
    }
    if names := sorted(changed & given.keys() & names_of_algorithm_settings() - algorithms.SETTINGS_OF_AUTO):
        raise SettingsError(
            f"--algorithm {settings.algorithm} chooses its own settings: remove "
            f"{documented_option(settings, names[0])}, or copy the options that it prints and change those"
        )


def with_algorithm(settings: Settings, options: str) -> Settings:
    """Returns the checked `settings` with the algorithm of `options`, and with defaults for its other settings."""
    # The file of an earlier release holds that release's defaults for all algorithms.
    names = {"worker", *names_of_algorithm_settings()}
    defaults = {name: value for name, value in leaves(run_settings()) if name in names}
    given = build_parser().parse_given(options.split())
    base = with_values(replace(settings, resume=False), defaults)
    return replace(_override(base, given, None), resume=settings.resume)


def _shared_names() -> dict[SharedName, dict[str, Alias]]:
    """Returns the algorithms that use each shared name, with the alias that each one declares."""
    found: dict[SharedName, dict[str, Alias]] = {}
    for spec in algorithms.specs().values():
        for alias in spec.settings.ALIASES if spec.settings is not None else ():
            found.setdefault(alias.shared, {})[spec.name] = alias
    return found


def _values_of_shared_names(given: Mapping[str, Any], algorithm: str) -> dict[str, Any]:
    """Returns the settings of `algorithm` that options such as --staleness give, by their field names."""
    values = {}
    for shared, users in _shared_names().items():
        if shared.name not in given:
            continue
        flag = option(shared.name)
        if algorithm not in users:
            raise SettingsError(
                f"{flag} has an effect only with --algorithm {listed(users, 'or')}, not with {algorithm}: "
                "remove it"
            )
        settings: Any = algorithms.spec(algorithm).settings
        name = users[algorithm].setting
        try:
            values[name] = from_word(types_of(settings)[name], given[shared.name])
        except argparse.ArgumentTypeError as error:
            raise SettingsError(f"argument {flag}: {error}; see `pushreduce train --help`") from error
        settings.check_alias(shared, values[name])
        if given.get(name, values[name]) != values[name]:
            raise SettingsError(
                f"{flag} and {option(name)} are the same setting, but are given as {values[name]} and "
                f"{given[name]}: remove one"
            )
    return values


def _refuse_ignored(settings: Settings, base: Settings) -> None:
    """Refuses the options that an evaluation would ignore. It uses only those of the data and the model."""
    of_data = [base.data, *([settings.of_workload] if settings.of_workload is not None else [])]
    matters = {
        "evaluate",
        "device",
        "dtype",
        "autocast",
        *(name for section in of_data for name, _ in leaves(section)),
    }
    for (name, given), (_, saved) in zip(leaves(settings), leaves(base), strict=True):
        if name not in matters and given != saved:
            raise SettingsError(f"{documented_option(settings, name)} has no effect on --evaluate: remove it")


def _named_files(given: Mapping[str, Any]) -> list[str]:
    return [option(name) for name in ("settings", "recipe") if given[name] is not None]


def _check_resume(given: Mapping[str, Any]) -> None:
    if given["auto_resume"]:
        raise SettingsError(
            "--resume needs an existing run, but --auto-resume may start a new one: remove one"
        )
    if named := _named_files(given):
        raise SettingsError(
            f"--resume uses the settings saved with the run: remove {' and '.join(named)}, or use --auto-resume instead"
        )
    if named := [option(name) for name in ("min_steps", "adaptable") if given.get(name)]:
        raise SettingsError(f"only a new run is adapted to its ranks: remove {named[0]}")
    if given.get("run_dir") is None:
        raise SettingsError("--resume needs the directory of the run: add --run-dir")


def _settings_file(given: Mapping[str, Any]) -> Path | None:
    """Returns the file that the options override, or None if they override the defaults."""
    if len(_named_files(given)) > 1:
        raise SettingsError(
            "--settings and --recipe both name a settings file: remove one. To change a recipe, add options or "
            "edit the output of `pushreduce recipes NAME`"
        )
    if given["recipe"] is not None:
        return recipes.path_of(given["recipe"])
    if given["settings"] is not None:
        return Path(given["settings"])
    if (model := given.get("evaluate")) is not None:
        if not Path(model).name:
            raise SettingsError(f"--evaluate {model} is not a file: give the model.pt of a run")
        file = Path(model).with_name("settings.yaml")
        return file if file.is_file() else None
    return None
