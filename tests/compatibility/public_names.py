"""Lists the public names of a source tree, and checks such a list against the installed package.

A line is "module:name" or "module:Class.member". A function, a method and a class's constructor are followed by their
parameters, where "=" marks one that has a default. A name is public if docs/api.md or docs/extending.md lists it.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Collection, Iterator
from functools import cache, reduce
from importlib import import_module
from pathlib import Path
from typing import Any

import yaml

_NOT_OFFERED = {"logger", "T"}


def documented_names(tree: Path) -> list[str]:
    """Returns the lines for the names that a tree's manual lists. The tree must be the one that Python imports."""
    api, extending = ((tree / "docs" / page).read_text() for page in ("api.md", "extending.md"))
    defined = list_names(tree / "src" / "pushreduce")

    def lines_of(module: str, name: str, members: Collection[str] | bool) -> Iterator[str]:
        """Yields the object and its members under the documented path, because its own module may be private."""
        found = getattr(import_module(module), name)
        for line in defined:
            its_module, _, entry = line.partition(":")
            owner, _, member = entry.partition("(")[0].partition(".")
            is_listed = not member or members is True or member in (members or ())
            if (its_module, owner) == (found.__module__, name) and is_listed:
                yield f"{module}:{entry}"

    lines = [f"pushreduce:{name}" for name in re.findall(r"`pushreduce\.(\w+)`", api)]
    for module, name, block in re.findall(r"^::: (\S+)\.(\w+)\n((?: +.*\n)*)", api, re.MULTILINE):
        options = (yaml.safe_load(block) or {}).get("options", {})
        own = list(lines_of(module, name, options.get("members", True)))
        assert own, f"{module}.{name} was not found"
        lines += own
    # The guide names classes without their modules, and members without their classes.
    words = set(re.findall(r"\w+", " ".join(re.findall(r"`([^`\n]+)`", extending))))
    modules: dict[str, str] = {}
    for line in sorted(defined, key=lambda each: each.partition(":")[0].count(".")):
        module, _, name = line.partition("(")[0].partition(":")
        found = getattr(import_module(module), name) if name in words and name[0].isupper() else None
        if inspect.isclass(found) and found.__module__ == module:
            modules.setdefault(
                name, module
            )  # Of two classes with one name, it means the less specialised one.
    lines += [line for name, module in modules.items() for line in lines_of(module, name, words)]
    return list(dict.fromkeys(lines))


def list_names(package: Path) -> list[str]:
    """Returns the lines for all names without an underscore in the source folder `package`, which is not imported."""
    lines = []
    for path in sorted(package.rglob("*.py")):
        parts = path.relative_to(package.parent).with_suffix("").parts
        module = ".".join(parts).removesuffix(".__init__")
        if "._" not in module:
            lines += [f"{module}:{entry}" for entry in _entries(ast.parse(path.read_text()))]
    return list(dict.fromkeys(lines))


def _entries(tree: ast.Module) -> Iterator[str]:
    for node in tree.body:
        if isinstance(node, ast.FunctionDef) and _is_public(node.name):
            yield node.name + _parameters(node.args, skip=0)
        elif isinstance(node, ast.ClassDef) and _is_public(node.name):
            yield from _class_entries(node)
        elif _assigned(node) == ["__all__"]:
            yield from ast.literal_eval(node.value)
        else:
            yield from filter(_is_public, _assigned(node))


def _class_entries(cls: ast.ClassDef) -> Iterator[str]:
    methods = {node.name: node for node in cls.body if isinstance(node, ast.FunctionDef)}
    header = " ".join(map(ast.unparse, [*cls.decorator_list, *cls.bases]))
    if "__init__" in methods:
        yield cls.name + _parameters(methods["__init__"].args, skip=1)
    elif "dataclass" in header or "NamedTuple" in header:
        own = [
            node.target.id + "=" * (node.value is not None)
            for node in cls.body
            if isinstance(node, ast.AnnAssign)
            and _is_public(node.target.id)
            and "ClassVar" not in ast.unparse(node.annotation)
            and "init=False" not in ast.unparse(node)
        ]
        # Inherited fields come first, so only the names of a subclass's own fields are known.
        is_derived = any(ast.unparse(base) not in ("Section", "NamedTuple") for base in cls.bases)
        keyword_only = ["*"] if own and (is_derived or "kw_only" in header) else []
        yield f"{cls.name}({', '.join(keyword_only + own)})"
    else:
        yield cls.name
    for name, method in methods.items():
        decorators = " ".join(map(ast.unparse, method.decorator_list))
        if _is_public(name) and "property" not in decorators and "setter" not in decorators:
            yield f"{cls.name}.{name}{_parameters(method.args, skip='staticmethod' not in decorators)}"
        elif _is_public(name):
            yield f"{cls.name}.{name}"
    yield from (f"{cls.name}.{name}" for name in sorted(_attributes(cls)) if _is_public(name))


def _attributes(cls: ast.ClassDef) -> set[str]:
    """Returns the names that the class's body declares and that its methods assign to `self`."""
    return {name for node in cls.body for name in _assigned(node)} | {
        node.attr
        for node in ast.walk(cls)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    }


def _assigned(node: ast.stmt) -> list[str]:
    targets = [node.target] if isinstance(node, ast.AnnAssign) else getattr(node, "targets", [])
    names = (each for target in targets for each in ast.walk(target) if isinstance(each, ast.Name))
    return [each.id for each in names if isinstance(each.ctx, ast.Store)]


def _parameters(arguments: ast.arguments, skip: int) -> str:
    positional = [*arguments.posonlyargs, *arguments.args]
    num_required = len(positional) - len(arguments.defaults)
    words = [each.arg + "=" * (index >= num_required) for index, each in enumerate(positional)][skip:]
    if arguments.kwonlyargs:
        pairs = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
        words += ["*", *(each.arg + "=" * (default is not None) for each, default in pairs)]
    return f"({', '.join(words)})"


def _is_public(name: str) -> bool:
    return not name.startswith("_") and name not in _NOT_OFFERED


def problem_of(line: str) -> str | None:
    """Returns what the installed package lacks of one line, or None if it offers all of it."""
    target, has_parameters, parameters = line.removesuffix(")").partition("(")
    module, _, qualified_name = target.partition(":")
    *classes, name = qualified_name.split(".")
    try:
        owner = reduce(getattr, classes, import_module(module))
    except (ImportError, AttributeError) as error:
        return str(error)
    if not hasattr(owner, name):
        is_instance_attribute = classes and any(name in _attributes_of(each) for each in owner.__mro__)
        return None if is_instance_attribute and not has_parameters else "it is missing"
    if not has_parameters:
        return None
    words = parameters.split(", ") if parameters else []
    return None if _accepts(_signature(owner, name), words) else "it does not accept these parameters"


@cache
def _attributes_of(cls: type) -> set[str]:
    if not cls.__module__.startswith(("pushreduce", "experiments")):
        return set()
    return _attributes(ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0])


def _signature(owner: Any, name: str) -> inspect.Signature:
    """Returns the signature without `self`."""
    function = getattr(owner, name)
    skip = int(inspect.isclass(owner) and inspect.isfunction(inspect.getattr_static(owner, name, None)))
    if inspect.isclass(function) and inspect.isfunction(function.__init__):
        function, skip = function.__init__, 1
    return inspect.Signature(list(inspect.signature(function).parameters.values())[skip:])


def _accepts(signature: inspect.Signature, words: list[str]) -> bool:
    """Checks the calls with all arguments by keyword, with only the required ones, and with all by position."""
    if any(word.startswith("_") for word in words):  # Callers pass unused arguments only by position.
        return len(signature.parameters) == len(words)
    names = [word.rstrip("=") for word in words if word != "*"]
    required = [word for word in words if word != "*" and not word.endswith("=")]
    positional = names[: words.index("*")] if "*" in words else names
    try:
        signature.bind(**dict.fromkeys(names))
        signature.bind(**dict.fromkeys(required))
        bound = signature.bind(*positional, **{name: name for name in names[len(positional) :]}).arguments
    except TypeError:
        return False
    return all(bound.get(name) == name for name in positional)
