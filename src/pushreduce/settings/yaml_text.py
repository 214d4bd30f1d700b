"""Parses and writes YAML text, within limits on its size and nesting.

Scalars follow the core schema of YAML 1.2, which is what users expect. For example, `1e-3` is a number, while `no` and
`2024-01-01` are strings. In addition, `None` means null, as on the command line, and `10.000` stays a string,
because it is a number only if the setting is not a whole number.
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from typing import Any, NoReturn

import yaml

from pushreduce.settings.spelling import DOTTED_THOUSANDS

MAX_BYTES = 1 << 18
MAX_VALUES = 20_000
"""The largest number of names and values, with aliases expanded. The longest lists have one number per rank."""
MAX_DEPTH = 10
"""The deepest nesting. A number in a list in a section has depth 4."""

_Resolvers = dict[str | None, list[tuple[str, re.Pattern[str]]]]


def parse(text: str) -> Any:
    """Returns the content of a YAML document as plain values.

    Raises:
        yaml.YAMLError: if the text is not valid YAML, repeats a key or exceeds a limit.
    """
    return _read(text)[1]


def parse_nodes(text: str) -> yaml.Node | None:
    """Returns the root of a document that `parse` accepts. Its nodes know their lines, and their text as written."""
    return _read(text)[0]


def value_of(node: yaml.Node) -> Any:
    """Returns the plain value of a node from `parse_nodes`."""
    return _Loader("").construct_document(node)


def _read(text: str) -> tuple[yaml.Node | None, Any]:
    if len(text) > MAX_BYTES:
        raise yaml.YAMLError(f"the text is larger than the limit of {MAX_BYTES // 1024} KiB: shorten it")
    # Text from a web page may have a no-break space after a name. After a backslash, a quoted value continues.
    text = re.sub(r"(?m)(?<!\\\n)^( *[\w-]+:)\xa0", r"\1 ", text)
    # This is safe, because _Loader is yaml's SafeLoader with a different table of scalars.
    loader = _Loader(text)
    try:
        root = loader.get_single_node()
        return root, None if root is None else loader.construct_document(root)
    except TypeError as error:  # An example is `!!set [a]`.
        raise yaml.YAMLError("a tag is not valid: remove it") from error


def is_blank(text: str) -> bool:
    """Returns whether the text has nothing but white space, comments and the markers around a document."""
    return all(line.partition("#")[0].strip() in ("", "---", "...") for line in text.splitlines())


def dump(content: Any) -> str:
    """Returns the text from which `parse` restores `content`."""
    return yaml.dump(content, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=110)


def _refuse(problem: str, mark: Any) -> NoReturn:
    raise yaml.MarkedYAMLError(problem=problem, problem_mark=mark)


class _Loader(yaml.SafeLoader):
    """Enforces the limits while it reads. It also refuses a repeated key, of which yaml would keep the last value."""

    yaml_implicit_resolvers: _Resolvers = {}  # noqa: RUF012

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._depth = self._num_values = 0
        self._extents: dict[yaml.Node, tuple[int, int]] = {}
        """The number of values and the height of every complete node, with aliases expanded."""

    def compose_node(self, parent: Any, index: Any) -> Any:
        event = self.peek_event()
        if isinstance(event, yaml.AliasEvent):
            node = super().compose_node(parent, index)
            if node not in self._extents:
                _refuse(f"the alias *{event.anchor} is part of its own value: remove it", event.start_mark)
            self._count(*self._extents[node], event.start_mark)
            return node
        before = self._num_values
        self._count(1, 1, event.start_mark)
        self._depth += 1
        node = super().compose_node(parent, index)
        assert node is not None
        self._depth -= 1
        children = node.value if isinstance(node, yaml.SequenceNode) else []
        if isinstance(node, yaml.MappingNode):
            children = [child for pair in node.value for child in pair]
        height = 1 + max((self._extents[child][1] for child in children), default=0)
        self._extents[node] = (self._num_values - before, height)
        return node

    def _count(self, num_values: int, height: int, mark: Any) -> None:
        self._num_values += num_values
        if self._num_values > MAX_VALUES:
            _refuse(
                f"the file exceeds the limit of {MAX_VALUES} values, with aliases expanded: shorten it", mark
            )
        if self._depth + height > MAX_DEPTH:
            _refuse(
                f"the nesting exceeds the limit of {MAX_DEPTH} levels: write `name: value` in sections", mark
            )

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        seen = set()
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode):
                if key.value in seen:
                    _refuse(f"{key.value!r} is given twice: keep one", key.start_mark)
                seen.add(key.value)
        return super().construct_mapping(node, deep)

    def scan_flow_scalar_non_spaces(self, double: bool, start_mark: Any) -> list[str]:
        try:
            return super().scan_flow_scalar_non_spaces(double, start_mark)
        except ValueError:  # For example, "C:\Ufffffff0" is an escape beyond Unicode.
            _refuse("an escape is not valid: remove it, or use single quotes", start_mark)

    def scan_to_next_token(self) -> None:
        """Skips to the next token, also over tabs that are not indentation, as YAML allows.

        It explains two mistakes of pasted text: indentation by tabs or no-break spaces, and a Markdown fence.
        """
        super().scan_to_next_token()
        while self.peek() in "\t\xa0":
            start = self.get_mark()
            is_indentation = not self.buffer[self.pointer - self.column : self.pointer].strip()
            while self.peek() in " \t\xa0":
                self.forward()
            if is_indentation and not self.flow_level and self.peek() not in "#\r\n\0":
                _refuse("the line is indented with a tab or a no-break space: use ordinary spaces", start)
            super().scan_to_next_token()
        if self.prefix(3) == "```":
            _refuse("this line is the fence of a Markdown code block: remove it", self.get_mark())


class _Dumper(yaml.SafeDumper):
    """Quotes exactly those strings that `_Loader` would not read as strings, and writes sections as blocks."""

    yaml_implicit_resolvers: _Resolvers = {}  # noqa: RUF012

    def ignore_aliases(self, data: Any) -> bool:
        return True


for _tag, _pattern, _first in (
    ("null", r"null|Null|NULL|None|~|", ["n", "N", "~", ""]),
    ("bool", r"true|True|TRUE|false|False|FALSE", list("tTfF")),
    ("int", r"[-+]?(0|[1-9][0-9]*)", list("-+0123456789")),
    (
        "float",
        rf"(?!{DOTTED_THOUSANDS}$)[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?",
        list("-+.0123456789"),
    ),
    ("float", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)", list("-+.")),
):
    for _class in (_Loader, _Dumper):
        _class.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(f"(?:{_pattern})$"), _first)
# Double quotes escape every line break that YAML knows, such as U+0085. Single quotes would fold it.
_Dumper.add_representer(
    str,
    lambda dumper, data: dumper.represent_scalar(
        "tag:yaml.org,2002:str", data, style=None if data.isprintable() else '"'
    ),
)
_Dumper.add_representer(
    tuple, lambda dumper, data: dumper.represent_sequence("tag:yaml.org,2002:seq", data, flow_style=True)
)
