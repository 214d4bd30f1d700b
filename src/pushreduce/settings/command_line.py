"""The argument parser that all commands use, and command-line options generated from a dataclass of settings.

Every field becomes an option that is named after the field alone, without its section. The field's docstring is the
option's help text. This module needs only the standard library.
"""

from __future__ import annotations

import argparse
import ast
import inspect
import re
import shlex
import sys
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal, NoReturn, get_args, get_origin

from pushreduce.settings.error_text import listed
from pushreduce.settings.section import (
    BAD_INPUT,
    SettingsError,
    documented_option,
    is_hidden,
    option,
    types_of,
)
from pushreduce.settings.spelling import (
    is_choice,
    meant_name,
    meant_value,
    number_advice,
    similar_options,
    without_none,
)

HOSTFILE_VARIABLE = "PUSHREDUCE_LAUNCH_HOSTFILE"
"""The variable in which `pushreduce launch` tells the ranks the hostfile for the command that resumes their run."""
HOST_LIST_OPTIONS = ("-H", "-host", "--host", "-hosts", "--hosts", "-hostlist")
"""The options with which horovodrun and both kinds of mpirun take a list of hosts."""
_METAVARS = {int: "N", float: "X", str: "TEXT", Path: "PATH"}


class Parser(argparse.ArgumentParser):
    """An argument parser that reports every mistake in one line, and accepts no abbreviated options."""

    def __init__(self, prog: str | None = None, **options: Any) -> None:
        super().__init__(prog, allow_abbrev=False, **{"formatter_class": _Formatter, **options})
        self.advice: Mapping[str, str] = {}
        """The remedy for each option that users know from other programs, or from a settings file."""
        self.topics: dict[str, dict[str, list[argparse.Action]]] = {}
        """The options of each section of the settings, by its name and then by its title."""
        # By default argparse takes values such as -1e-3, -inf and ---- for unknown options.
        self._negative_number_matcher = re.compile(
            r"-+$|-+[^A-Za-z-]|---|-(inf|infinity|nan)$", re.IGNORECASE
        )

    def error(self, message: str) -> NoReturn:
        """Raises a SettingsError instead of exiting, so that the ranks of a job can report it once."""
        raise SettingsError(f"{message}; see `{self.prog} --help`")

    def _get_value(self, action: argparse.Action, arg_string: str) -> Any:
        """Reads the choices and numbers of options that a command adds itself like those of `add_settings`."""
        # The action of the subcommands also gets all later words, which may be a user's own command.
        if action.nargs in (argparse.PARSER, argparse.REMAINDER):
            return arg_string
        if action.type in (int, float):
            try:
                return from_word(action.type, arg_string)
            except argparse.ArgumentTypeError as error:
                raise argparse.ArgumentError(action, str(error)) from error
        return super()._get_value(action, meant_name(arg_string, action.choices or ()))

    def print_help(self, file: Any = None) -> None:
        """Prints the help. Unlike argparse, it lets the error of a closed pipe reach the caller."""
        print(self.format_help(), end="", file=file)

    def add_topic(self, name: str, title: str) -> Any:
        """Returns a new group of options, which is also one of `topics`."""
        group = self.add_argument_group(title)
        self.topics.setdefault(name.replace("_", "-"), {})[title] = group._group_actions
        return group

    def action_of(self, flag: str) -> argparse.Action:
        """Raises KeyError if there is no such option."""
        return self._option_string_actions[meant_name(flag, self._option_string_actions)]

    def help_on(
        self,
        groups: Mapping[str, Sequence[argparse.Action]],
        above: str | None = None,
        below: str | None = None,
    ) -> str:
        """Returns the help of some options, by their groups' titles."""
        formatter = self._get_formatter()
        formatter.add_usage(self.usage, (), ())
        formatter.add_text(above)
        for title, actions in groups.items():
            formatter.start_section(title)
            formatter.add_arguments(actions)
            formatter.end_section()
        formatter.add_text(below)
        return formatter.format_help()

    def parse_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        """Returns the parsed arguments. After a mistake, it prints one line and exits with code 2."""
        try:
            return self.parse_or_raise(args, namespace)
        except SettingsError as error:
            self.exit(BAD_INPUT, f"error: {error}\n")

    def parse_or_raise(self, args: Iterable[str] | None = None, namespace: Any = None) -> argparse.Namespace:
        """Returns the parsed arguments, which default to those of the process.

        Raises:
            SettingsError: if the arguments contain a mistake.
        """
        arguments: argparse.Namespace
        arguments, unknown = self.parse_known_args(None if args is None else list(args), namespace)
        word = next((word for word in unknown if word != "--"), None)
        if word is None:
            return arguments
        if word.lower() in ("true", "false"):
            self.error(f"unexpected argument {word!r}: a switch takes no value, so write --NAME or --no-NAME")
        if not word.startswith("-") or "--" in unknown:
            self.error(f"unexpected argument {word!r}")
        # A command that is copied from another program has several.
        flags = [word, *(word for word in unknown if word.startswith("--"))]
        raise SettingsError(
            "; ".join(map(self._about_unknown, dict.fromkeys(flag.partition("=")[0] for flag in flags)))
        )

    def _about_unknown(self, word: str) -> str:
        if advice := self.advice.get(meant_name(word, self.advice)):
            return f"unknown option {word}: {advice}"
        similar = similar_options(word, list(self._option_string_actions))
        remedy = f": did you mean {listed(similar, 'or')}?" if similar else f"; see `{self.prog} --help`"
        return f"unknown option {word}{remedy}"

    def parse_given(self, argv: Sequence[str]) -> dict[str, Any]:
        """Returns the values that `argv` gives for the options of `add_settings`, by name.

        Options may be written with underscores and capitals, and the first of several values may follow an equals sign.

        Raises:
            SettingsError: if the arguments contain a mistake.
        """
        actions = {flag: action for action in self._actions for flag in action.option_strings}
        words = []
        for word in argv:
            flag, equals, value = word.partition("=")
            flag = meant_name(flag, actions) if word.startswith("--") else flag
            if not word.startswith("--") or flag not in actions:
                words.append(word)
            elif equals and isinstance(actions[flag], _StoreTuple):
                words += [flag, value]
            else:
                words.append(flag + equals + value)
        return vars(self.parse_or_raise(words))


class _Formatter(argparse.RawDescriptionHelpFormatter):
    """Keeps the line breaks of a help text, and never breaks an option's name at a hyphen."""

    def _split_lines(self, text: str, width: int) -> list[str]:
        wrap = partial(textwrap.wrap, width=width, break_on_hyphens=False, break_long_words=False)
        return [
            part
            for line in text.splitlines()
            for part in wrap(line, subsequent_indent="  " if line.startswith("- ") else "")
        ]


class _StoreTuple(argparse.Action):
    """Stores the values of an option as a tuple. `const` holds the tuple's type annotation."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        annotation, is_optional = without_none(self.const)
        try:
            is_none = is_optional and len(values) == 1 and meant_value(values[0], self.const) is None
            value = None if is_none else tuple(from_word(get_args(annotation)[0], word) for word in values)
        except argparse.ArgumentTypeError as error:
            raise argparse.ArgumentError(self, str(error)) from error
        setattr(namespace, self.dest, value)


def add_settings(
    parser: Parser, settings: Any, *, title: str = "", positional: str = "", topic: str = "run"
) -> None:
    """Adds a group with an option for each field of a dataclass, and a further group for each nested dataclass.

    An option that is not given is absent from the parsed arguments, so a caller can tell it from a default.

    Args:
        settings: an instance, whose values the help shows as the defaults.
        title: the heading of the group. The default is the first paragraph of the class's docstring.
        positional: the name of a field that becomes a positional argument.
        topic: the group's name in `parser.topics`. A nested dataclass has that of its field.
    """
    group = parser.add_topic(topic, title or title_of(type(settings)))
    annotations = types_of(type(settings))
    for item in fields(settings):
        name = item.name
        value = getattr(settings, item.name)
        if is_dataclass(value):
            add_settings(parser, value, topic=name)
            continue
        how = _how_to_read(annotations[name])
        if name == positional:
            how["metavar"] = name.upper()
            group.add_argument(name, help=help_of(settings, name, with_default=False), **how)
        elif is_hidden(type(settings), name):
            # Users see the field's name in a run's settings file.
            parser.advice = {**parser.advice, option(name): f"give {documented_option(settings, name)}"}
        else:
            group.add_argument(option(name), default=argparse.SUPPRESS, help=help_of(settings, name), **how)


def add_options(parser: Parser, defaults: Any) -> None:
    """Adds a command's own options, which no file can set, with one for each field of `defaults`.

    Unlike with `add_settings`, the parsed arguments include the defaults, and there is no `None` or `--no-...` to undo
    a value. A field's metadata holds further arguments of `add_argument`.
    """
    annotations = types_of(type(defaults))
    for item in fields(defaults):
        kind, _ = without_none(annotations[item.name])
        how: dict[str, Any] = {"action": "store_true"} if kind is bool else _how_to_read(kind)
        how |= {
            "default": getattr(defaults, item.name),
            **item.metadata,
            "help": help_of(defaults, item.name),
        }
        parser.add_argument(option(item.name), **how)


def _how_to_read(annotation: Any) -> dict[str, Any]:
    """Returns the arguments of `add_argument` for a field of this type."""
    inner, _ = without_none(annotation)
    if inner is bool:
        return {"action": argparse.BooleanOptionalAction}
    if get_origin(inner) is tuple:
        elements = get_args(inner)
        nargs = "*" if ... in elements else len(elements)
        return {
            "action": _StoreTuple,
            "const": annotation,
            "nargs": nargs,
            "metavar": metavar_of(elements[0]),
        }
    return {"type": partial(from_word, annotation), "metavar": metavar_of(inner)}


def metavar_of(annotation: Any) -> str:
    """Returns the placeholder that the help shows for a value of this type."""
    inner, _ = without_none(annotation)
    if get_origin(inner) is Literal:
        choices = ",".join(map(str, get_args(inner)))
        return f"{{{choices}}}" if len(choices) < 60 else "NAME"
    return _METAVARS.get(inner, "VALUE")


def from_word(annotation: Any, word: str) -> Any:
    """Converts a word of the command line to a scalar or Literal type. An optional type accepts the word None.

    Raises:
        argparse.ArgumentTypeError: if the word is not a value of that type.
    """
    inner, is_optional = without_none(annotation)
    meant = meant_value(word, annotation)
    if is_optional and (meant is None or word == "None"):
        return None
    if get_origin(inner) is Literal:
        choices = {str(choice): choice for choice in get_args(inner)}
        if not is_choice(meant, choices):
            raise argparse.ArgumentTypeError(f"{word!r} is not one of {', '.join(choices)}")
        return choices.get(meant, meant)
    try:
        return inner(str(meant))  # From text, int refuses a fraction instead of cutting it off.
    except ValueError as error:
        expected = {int: "a whole number", float: "a number"}.get(inner, "a valid value")
        raise argparse.ArgumentTypeError(f"{word!r} is not {expected}{number_advice(word)}") from error


def with_values[T](settings: T, values: Mapping[str, Any]) -> T:
    """Returns a copy of a dataclass in which the named fields, in any section, have the given values."""
    changes = {}
    for item in fields(settings):  # type: ignore[arg-type]  # It is a dataclass.
        if is_dataclass(section := getattr(settings, item.name)):
            changes[item.name] = with_values(section, values)
        elif item.name in values:
            changes[item.name] = values[item.name]
    return replace(settings, **changes)  # type: ignore[type-var]


def program_command() -> str:
    """Returns the words that start this program, without a launcher and without options."""
    if sys.argv[0].startswith(("pushreduce ", "python -m pushreduce ")):  # The dispatcher has put them there.
        return sys.argv[0]
    return f"python {shlex.quote(sys.argv[0])}"


def title_of(section: type) -> str:
    """Returns the first paragraph of a class's docstring as a heading."""
    paragraph = (section.__doc__ or section.__name__).split("\n\n")[0]
    return " ".join(paragraph.replace("`", "").replace("%", "%%").split()).removesuffix(".")


def help_of(settings: Any, name: str, *, with_default: bool = True) -> str:
    """Returns the help of a field, escaped for argparse, with its value in `settings` as the default.

    The text is the entry "help" of the field's metadata, or else the docstring below the field. A default of None is
    not shown, because the docstring says what None means.
    """
    metadata = next(item.metadata for item in fields(settings) if item.name == name)
    docstrings = (_docstrings(base.__module__).get((base.__name__, name)) for base in type(settings).__mro__)
    text = metadata.get("help") or next(filter(None, docstrings), "")
    default = getattr(settings, name)
    if with_default and default is not None:
        shown = " ".join(map(str, default)) if isinstance(default, tuple) else str(default)
        if isinstance(default, bool):
            shown = "on" if default else "off"
        first, line_break, rest = text.partition("\n")
        text = f"{first} (default: {shown}){line_break}{rest}"
    return text.replace("%", "%%").strip()


@cache
def _docstrings(module: str) -> dict[tuple[str, str], str]:
    """Returns the docstrings of a module's fields, by class name and field name."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except KeyError, OSError, TypeError:  # A built-in or interactive module has no source code.
        return {}
    return {
        (cls.name, ast.unparse(node.target)): " ".join(str(below.value.value).split())
        for cls in ast.walk(tree)
        if isinstance(cls, ast.ClassDef)
        for node, below in pairwise(cls.body)
        if isinstance(node, ast.AnnAssign)
        and isinstance(below, ast.Expr)
        and isinstance(below.value, ast.Constant)
    }
