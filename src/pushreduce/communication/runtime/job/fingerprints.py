"""Fingerprints of options, configuration files and modules, which leave out the values that only describe a host.

Those values are paths, devices, numbers of workers, addresses and credentials. Most are known by their names or their
form. A bare word such as `data` is a path only if it exists, which may hold on just one host. A fingerprint therefore
has two digests, one with such words and one without, and two fingerprints match if they share a digest.
"""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Callable, Iterable

from pushreduce.communication.runtime.host_facts import digest

_HOST_NAME = re.compile(
    r"(?<!per)_(devices?|gpus?|cuda|cpu|mps|accelerator|(device|gpu)_(ids?|map|index)|host|hostname|addr|port)$"
    r"|^_rank$|(?<!per_)(workers?|threads)(_per_\w+)?$"
    r"|_(j|num_procs?|n_jobs|nproc_per_node|(node|local|machine)_rank|run_(name|id))$"
    r"|_(secret|password)(_|$)|(^|_(hf|hub|auth|access|api|wandb))_(token|key)$"
)
"""Matches the names, as `_in_snake_case` spells them, whose values never count."""
_PATH_NAME = re.compile(
    r"(dirs?|directory|folders?|paths?|root)$|_(files?|filename|out|output|save|results|report|log)$"
)
"""Matches the names whose values do not count if they are texts. A number such as `drop_path` is a setting."""
_OUTPUT_NAME = re.compile(r"_(out|output|save|results?|metrics|report|log)(_(file|path|json|yaml|to))?$")
_PATH_OR_DEVICE = re.compile(r"([~.]*[/\\]|[A-Za-z]:[/\\]).*|\S*/\S*/\S*|\S*/|cpu|mps|(cuda|xpu)(:\d+)?")
"""A word with one slash inside may be a name on the Hub, so it is a path only if its folder exists."""
_LITERAL = re.compile(r"[-+]?[\d.]+(e[-+]?\d+)?|true|false", re.IGNORECASE)
_MODULES_FOR_PATHS = ("os", "pathlib")

_Rule = Callable[[str, object], bool]
"""Takes a value's name and the value, and returns whether it only describes the host."""


def describes_host(name: str, value: object) -> bool:
    """Returns whether the name or the form of a value shows that it only describes the host."""
    name = _in_snake_case(name)
    if _HOST_NAME.search(name):
        return True
    return _is_text(value) and bool(_PATH_NAME.search(name) or _PATH_OR_DEVICE.fullmatch(str(value)))


def names_output(name: str) -> bool:
    """Returns whether an option's file is one that the script writes, and that an earlier job may have left."""
    return _OUTPUT_NAME.search(_in_snake_case(name)) is not None


def _describes_host_or_exists(name: str, value: object) -> bool:
    return describes_host(name, value) or (_is_text(value) and os.path.exists(str(value).partition("/")[0]))


def _is_text(value: object) -> bool:
    """Returns whether a value is a string other than a number or a flag, which a command line also gives as one."""
    return isinstance(value, str) and not _LITERAL.fullmatch(value)


def _in_snake_case(name: str) -> str:
    """Returns a name's words with an underscore before each, such as `_data_dir` for `--data-dir` or `dataDir`."""
    return "".join(f"_{word.lower()}" for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name))


def of_values(values: Iterable[tuple[str, object]]) -> str:
    """Returns the fingerprint of plain values, each of which comes with its name."""
    pairs = list(values)
    return _fingerprint(lambda rule: [pair for pair in pairs if not rule(*pair)])


def of_module(name: str, parse: Callable[[], ast.Module]) -> str:
    """Returns the fingerprint of a module's code, without its comments, docstrings and layout.

    Args:
        parse: Returns a new tree of the module at each call.
    """
    return _fingerprint(lambda rule: ast.unparse(_WithoutHost(name, rule).visit(parse())))


def _fingerprint(content_by: Callable[[_Rule], object]) -> str:
    rules = describes_host, _describes_host_or_exists
    return " ".join(digest(ascii(content_by(rule)).encode()) for rule in rules)


def match(first: str, second: str) -> bool:
    """Returns whether two fingerprints differ at most in what describes their hosts."""
    return not set(first.split()).isdisjoint(second.split())


class _WithoutHost(ast.NodeTransformer):
    """Removes what only describes the host from a module's tree.

    A constant is judged by the name that it is given to, in an assignment, a call or a dictionary. A global variable
    that describes the host is removed altogether, because hosts may compute a path in different ways.
    """

    def __init__(self, module_name: str, rule: _Rule) -> None:
        self._module_name = module_name
        self._rule = rule

    def visit_Module(self, node: ast.Module) -> ast.AST:
        node.body = [statement for statement in node.body if not self._is_for_host(statement)]
        return self.generic_visit(node)

    def _is_for_host(self, statement: ast.stmt) -> bool:
        match statement:
            case ast.Import(names=[ast.alias(name=module)]) | ast.ImportFrom(module=str(module)):
                return module.partition(".")[0] in _MODULES_FOR_PATHS
            case ast.Assign(targets=[target], value=value) | ast.AnnAssign(target, _, ast.expr() as value):
                # Every text in a module such as `paths.py` counts as a path.
                is_in_paths = _PATH_NAME.search(_in_snake_case(self._module_name))
                name = ast.unparse(target)
                constants = [node.value for node in ast.walk(value) if isinstance(node, ast.Constant)]
                if not constants:
                    return self._rule(name, None)
                is_named = is_in_paths or describes_host(name, "a text") or isinstance(value, ast.Constant)
                return bool(is_named) and all(
                    self._rule(name, constant) or (is_in_paths and _is_text(constant))
                    for constant in constants
                )
        return False

    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        is_docstring = isinstance(node.value, ast.Constant)
        return None if is_docstring else self.generic_visit(node)

    def generic_visit(self, node: ast.AST) -> ast.AST:
        match node:
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                self._blank(ast.unparse(target), node.value)
            case ast.keyword(arg=str(name)):
                self._blank(name, node.value)
            case ast.Dict():
                for key, value in zip(node.keys, node.values, strict=True):
                    self._blank(ast.unparse(key) if key else "", value)
            case ast.arguments():
                for argument, value in zip(reversed(node.args), reversed(node.defaults), strict=False):
                    self._blank(argument.arg, value)
            case ast.Call(
                args=[*_, ast.Constant(value=str(name))]
            ):  # As in `add_argument("--workers", default=4)`.
                for keyword in node.keywords:
                    self._blank(name if keyword.arg == "default" else "", keyword.value)
            case ast.Constant():
                self._blank("", node)
        return super().generic_visit(node)

    def _blank(self, name: str, value: ast.expr | None) -> None:
        """Replaces a constant by a placeholder if it describes the host, and likewise those in a list or a tuple."""
        if isinstance(value, ast.List | ast.Tuple):
            for item in value.elts:
                self._blank(name, item)
        elif isinstance(value, ast.Constant) and self._rule(name, value.value):
            value.value = "<host>"
