"""Reads the YAML file of a sweep. Each value keeps its line, and names stay as they are written."""

from __future__ import annotations

import difflib
import shlex
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from yaml import MappingNode, Node, ScalarNode, SequenceNode

from pushreduce.settings.error_text import listed, without_breaks
from pushreduce.settings.file import load_nodes
from pushreduce.settings.spelling import meant_name, meant_value, number_advice
from pushreduce.settings.yaml_text import value_of

PLACEMENT = ("cluster", "num_ranks", "num_hosts", "ranks_per_host", "straggler_slowness")
"""The keys that say where a run trains. A grid may list them beside the training options."""
_KEYS_OF_PART = ("options", "grid", *PLACEMENT)
_KEYS_OF_FILE = ("seeds", "variants", "groups", "settings", "launcher", "baseline", "metric", "target")
_NUM_SEEDS = 2**32


class Place(NamedTuple):
    """A line of a sweep's file."""

    path: Path
    line: int

    def error(self, message: str) -> ValueError:
        """Returns the error for a mistake in this line."""
        return ValueError(without_breaks(f"{self.path}, line {self.line}: {message}"))


class Given[T](NamedTuple):
    """A value of the file, with the line that has it."""

    value: T
    place: Place


@dataclass
class Part:
    """What the whole file, a group or a variant says about its runs."""

    place: Place
    options: list[Given[str]] = field(default_factory=list)
    """The words of the training options."""
    grid: dict[str, list[Given[Any]]] = field(default_factory=dict)
    placement: dict[str, Given[Any]] = field(default_factory=dict)
    """The values of the keys in `PLACEMENT`."""


@dataclass
class SweepFile:
    """The content of a sweep's file, in which every value has the right type. An absent key is None or empty."""

    path: Path
    shared: Part
    seeds: Given[tuple[int, ...]]
    variants: dict[str, Part] = field(default_factory=dict)
    groups: dict[str, Part] = field(default_factory=dict)
    settings: Given[str | None] | None = None
    """The settings file of all runs. A value of None turns off the default one."""
    launcher: Given[list[str]] | None = None
    baseline: Given[str] | None = None
    metric: Given[str] | None = None
    target: Given[float] | None = None
    is_target_in_percent: bool = False


def read_sweep_file(path: Path, *, ignored_keys: Collection[str] = ()) -> SweepFile:
    """Returns the content of the file at `path`, or raises a ValueError that names the line of a mistake.

    Args:
        ignored_keys: further keys that the file may have, for another program.
    """
    root = load_nodes(path, kind="sweep file")
    assert root is not None  # A blank file has been refused.
    return _Reader(path).file(root, ignored_keys)


def name_of(flag: str) -> str:
    """Returns the name of an option or of a grid's key, with underscores."""
    return flag.lstrip("-").lower().replace("-", "_")


class _Reader:
    """Converts the nodes of one file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def file(self, root: Node, ignored_keys: Collection[str]) -> SweepFile:
        nodes = self._keys(root, "the file", (*_KEYS_OF_PART, *_KEYS_OF_FILE, *ignored_keys))
        start = self._place(root)
        file = SweepFile(self._path, self._part(nodes, start), Given((0,), start))
        file.variants = self._named_parts(nodes.get("variants"), "variant")
        file.groups = self._named_parts(nodes.get("groups"), "group")
        for key, node in nodes.items():
            place = self._place(node)
            # A variant may be called None, as for no compression.
            if key == "baseline" and (not _is_empty(node) or node.value in file.variants.keys() - {""}):
                file.baseline = Given(self._text(node, key), place)
            elif _is_empty(node):
                if key == "settings":
                    file.settings = Given(None, place)
            elif key == "settings" and (text := self._text(node, key)):
                file.settings = Given(text, place)
            elif key == "seeds":
                file.seeds = Given(self._seeds(node), place)
            elif key == "launcher":
                file.launcher = Given([word.value for word in self._words(node, key)], place)
            elif key == "metric":
                file.metric = Given(self._text(node, key), place)
            elif key == "target":
                file.target = Given(self._target(node), place)
                file.is_target_in_percent = node.value.endswith("%")
        return file

    def _place(self, node: Node) -> Place:
        return Place(self._path, node.start_mark.line + 1)

    def _refusal(self, node: Node, subject: str, remedy: str) -> ValueError:
        """Returns an error that quotes what the user has written."""
        if isinstance(node, ScalarNode):
            written = f"`{node.value}`" if node.value else "empty"
        elif isinstance(node, SequenceNode):
            written = "a list" if node.value else "an empty list"
        else:
            written = "a mapping"
        return self._place(node).error(f"{subject} is {written}: {remedy}")

    def _entries(self, node: Node | None, subject: str, example: str) -> Iterator[tuple[Node, Node]]:
        """Yields the names and values of a mapping."""
        if node is None or _is_empty(node):
            return
        if not isinstance(node, MappingNode):
            raise self._refusal(node, subject, f"write one entry in each line, as in `{example}`")
        yield from node.value

    def _keys(self, node: Node, subject: str, known: Collection[str]) -> dict[str, Node]:
        """Returns the values of a mapping that may have only the `known` keys."""
        nodes: dict[str, Node] = {}
        for key, value in self._entries(node, subject, "options: --epochs 5"):
            name = meant_name(key.value, known)
            if name in nodes:
                raise self._place(key).error(f"{name} is given twice, in different spellings: keep one")
            if name not in known:
                raise self._place(key).error(f"{subject} has no key `{name}`: {_advice(name, known)}")
            nodes[name] = value
        return nodes

    def _named_parts(self, node: Node | None, kind: str) -> dict[str, Part]:
        example = "Mine: --algorithm NAME" if kind == "variant" else "Skewed: --shards dirichlet"
        parts = {}
        for key, value in self._entries(node, f"`{kind}s`", example):
            nodes = {"options": value}
            if isinstance(value, MappingNode):
                nodes = self._keys(value, f"the {kind} {key.value}", _KEYS_OF_PART)
            parts[key.value] = self._part(nodes, self._place(key))
        return parts

    def _part(self, nodes: dict[str, Node], place: Place) -> Part:
        part = Part(place)
        for key, node in nodes.items():
            if _is_empty(node):
                continue
            if key == "options":
                part.options = self._options(node)
            elif key == "grid":
                entries = self._entries(node, "`grid`", "learning-rate: [0.05, 0.1]")
                part.grid = {flag.value: self._axis(flag.value, values) for flag, values in entries}
            elif key in PLACEMENT:
                part.placement[key] = self._placement(key, node)
        return part

    def _text(self, node: Node, key: str) -> str:
        if not isinstance(node, ScalarNode):
            raise self._refusal(node, f"`{key}`", "give a single name")
        text: str = node.value
        return text

    def _words(self, node: Node, key: str) -> list[Given[str]]:
        """Splits a text, or each text of a list, as a shell would."""
        words = []
        for each in node.value if isinstance(node, SequenceNode) else [node]:
            if not isinstance(each, ScalarNode):
                example = "--epochs 5 --model mlp" if key == "options" else "mpirun --hostfile hosts"
                raise self._refusal(each, f"`{key}`", f"write it as on the command line, as in {example}")
            place = self._place(each)
            try:
                # Text from a web page has no-break spaces.
                words += [Given(word, place) for word in shlex.split(each.value.replace("\xa0", " "))]
            except ValueError as error:
                raise place.error(
                    f"{each.value!r} cannot be split into words ({error}): correct its quotes"
                ) from error
        return words

    def _options(self, node: Node) -> list[Given[str]]:
        words = self._words(node, "options")
        if words and not words[0].value.startswith("--"):
            text = " ".join(word.value for word in words)
            raise words[0].place.error(
                f"{text!r} does not start with an option: write it as in --algorithm NAME"
            )
        return words

    def _axis(self, flag: str, node: Node) -> list[Given[Any]]:
        subject = f"{flag} in the grid"
        if not isinstance(node, SequenceNode) or not node.value:
            raise self._refusal(node, subject, "list its values in brackets, as in [1, 2]")
        if name_of(flag) in PLACEMENT:
            return [self._placement(name_of(flag), each) for each in node.value]
        for each in node.value:
            for element in each.value if isinstance(each, SequenceNode) else [each]:
                if not isinstance(element, ScalarNode):
                    remedy = "give a word, a number, or a list of numbers"
                    raise self._refusal(element, f"a value of {subject}", remedy)
        return [Given(value_of(each), self._place(each)) for each in node.value]

    def _placement(self, key: str, node: Node) -> Given[Any]:
        value: Any
        in_grid = ", or list several under `grid`" if isinstance(node, SequenceNode) else ""
        if key == "cluster":
            value = self._text(node, key)
        elif key == "straggler_slowness":
            value = _number(node, float)
            if value is None or value <= 0:
                raise self._refusal(node, f"`{key}`", f"give a factor above 0{in_grid}")
        else:
            value = _number(node, int)
            if value is None or value < 1:
                raise self._refusal(node, f"`{key}`", f"give a whole number from 1{in_grid}")
        return Given(value, self._place(node))

    def _seeds(self, node: Node) -> tuple[int, ...]:
        if not isinstance(node, SequenceNode) or not node.value:
            remedy = "list them in brackets, as in [0, 1, 2]"
            if (number := _number(node, int)) is not None and number > 0:
                first = list(range(number)) if number <= 5 else f"[0, 1, …, {number - 1}]"
                remedy = f"write {first} for that many seeds, or [{number}] for that one"
            raise self._refusal(node, "`seeds`", remedy)
        seeds = []
        for each in node.value:
            seed = _number(each, int)
            if seed is None or not 0 <= seed < _NUM_SEEDS:
                raise self._refusal(each, "a seed", f"give a whole number from 0 to {_NUM_SEEDS - 1}")
            seeds.append(seed)
        return tuple(seeds)

    def _target(self, node: Node) -> float:
        text = node.value.removesuffix("%") if isinstance(node, ScalarNode) else ""
        number = meant_value(text, float)
        if not isinstance(number, int | float) or not _is_finite(number):
            advice = number_advice(text).removeprefix(": ")
            raise self._refusal(node, "`target`", advice or "give one value of the metric, such as 90")
        return float(number)


def _is_empty(node: Node) -> bool:
    return isinstance(node, ScalarNode) and value_of(node) is None


def _number[T: (int, float)](node: Node, kind: type[T]) -> T | None:
    """Returns the finite number of this kind that a node stands for, or None."""
    value = meant_value(value_of(node), kind)
    return kind(value) if type(value) in (int, kind) and _is_finite(value) else None


def _is_finite(number: float) -> bool:
    return abs(number) <= sys.float_info.max  # Unlike math.isfinite, this takes integers of any size.


def _advice(unknown: str, known: Collection[str]) -> str:
    if similar := difflib.get_close_matches(unknown, known, n=1, cutoff=0.75):
        return f"did you mean `{similar[0]}`?"
    flag = f"--{name_of(unknown).replace('_', '-')}"
    return f"give a training option as in `options: {flag} VALUE`, or choose from {listed(known, 'and')}"
