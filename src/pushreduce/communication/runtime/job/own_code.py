"""Finds the user's own modules, as opposed to installed libraries, and gives each a digest for the hosts to compare."""

from __future__ import annotations

import ast
import os
import sys
import sysconfig
import warnings
from collections.abc import Iterator
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.metadata import distributions
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import ModuleType

from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.job.job_facts import MODULE, SCRIPT

_NEVER_OWN = (
    *"pushreduce torch numpy transformers accelerate peft trl datasets lightning pytorch_lightning".split(),
    *("sitecustomize", "usercustomize", "_remote_module_non_scriptable"),
)
"""The packages that never count as the script's own code.

Hosts may differ in these, even in a checkout of them. The last three belong to the installation or to torch.
"""
_FOLDERS_OF_LIBRARIES = ("site-packages", "dist-packages", "unsloth_compiled_cache")
_MAIN = ("__main__", "__mp_main__")


def facts() -> dict[str, str]:
    """Returns a digest of the script and of each own module that is loaded, or that an `import` in those names."""
    found = {SCRIPT: digest_of_script()}
    for name, path in sorted(_own_modules().items()):
        if name not in _MAIN:
            found[MODULE + name] = digest_of_text(path)
    return found


def digest_of_script() -> str:
    """Returns the script's digest. An installed library's script has none, because its version may differ."""
    path = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    is_installed = path.suffix != ".py" or any(each.endswith("-packages") for each in path.parts)
    if is_installed or not path.is_file():
        return ""
    return digest_of_text(path)


def digest_of_text(path: Path) -> str:
    """Returns a digest that ignores a byte order mark, the kind of line ends, and white space at the end."""
    lines = path.read_bytes().removeprefix(b"\xef\xbb\xbf").rstrip().splitlines()
    return digest(b"\n".join(lines))


def is_own_class(kind: type) -> bool:
    """Returns whether a class is defined by the user's own code."""
    return is_own_module(kind.__module__)


def is_own_module(name: str) -> bool:
    """Returns whether the imported module of this name is the user's own code."""
    return name in _MAIN or _is_own(name, _attribute_of(name, "__file__"))


def _own_modules() -> dict[str, Path]:
    """Returns the files by module name. It follows imports without running them, since a function may import later."""
    waiting = [
        (name, _attribute_of(name, "__file__"), _attribute_of(name, "__package__"))
        for name in list(sys.modules)
    ]
    found: dict[str, Path] = {}
    followed: set[str] = set()
    while waiting:
        name, file, package = waiting.pop()
        if name in found or not _is_own(name, file):
            continue
        found[name] = Path(file)
        for imported in _imports_in(file, package) - followed:
            followed.add(imported)
            waiting += [(each.name, each.origin or "", each.parent or "") for each in _specs_along(imported)]
    return found


def _attribute_of(module_name: str, attribute: str) -> str:
    """Returns a module's text attribute, or "". It avoids `getattr`, on which a lazy module would load itself."""
    module = sys.modules.get(module_name)
    if not issubclass(type(module), ModuleType):
        return ""
    value = object.__getattribute__(module, "__dict__").get(attribute)
    return value if isinstance(value, str) else ""


@cache  # A start asks several times about thousands of modules.
def _is_own(name: str, file: str) -> bool:
    package = name.partition(".")[0]
    if (
        package in _NEVER_OWN
        or not file.endswith(".py")
        or any(each in file for each in _FOLDERS_OF_LIBRARIES)
    ):
        return False
    if not os.path.isfile(file):
        return False
    path = Path(file).absolute()
    if _standard_library() in path.resolve().parents:
        return False
    # `pip install --target` puts libraries into any folder.
    return not any(
        path.relative_to(folder).as_posix() in _files_installed_in(folder) for folder in path.parents
    )


@cache
def _standard_library() -> Path:
    return Path(sysconfig.get_path("stdlib")).resolve()


@cache
def _files_installed_in(folder: Path) -> frozenset[str]:
    records = (each.read_text("RECORD") or "" for each in distributions(path=[str(folder)]))
    return frozenset(line.partition(",")[0] for record in records for line in record.splitlines())


@cache
def _imports_in(file: str, package: str) -> frozenset[str]:
    """Returns the absolute names in a file's import statements. Those after `from x import` may be no modules."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python gives them when it imports the file.
            tree = ast.parse(Path(file).read_bytes())
    except (SyntaxError, ValueError):  # Such a module imports nothing. The script may never reach it.
        return frozenset()
    names: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names.update(each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level <= len(package.split(".") if package else ()):
            source = resolve_name("." * node.level + (node.module or ""), package)
            names.update(f"{source}.{each.name}" for each in node.names)
    return frozenset(names)


def _specs_along(name: str) -> Iterator[ModuleSpec]:
    """Yields the specs of `a`, `a.b` and `a.b.c` for the last of these, as far as they exist. It imports nothing."""
    package, *rest = name.split(".")
    if package in _NEVER_OWN:
        return
    if package in sys.modules:
        spec = getattr(sys.modules[package], "__spec__", None)
    else:
        spec = find_spec(package)
    while spec is not None:
        yield spec
        if not rest or not spec.submodule_search_locations:
            return
        # Under its full name, a package without `__init__.py` would need its parent to be imported.
        inner = PathFinder.find_spec(rest[0], list(spec.submodule_search_locations))
        if inner is not None:
            inner.name = f"{spec.name}.{rest.pop(0)}"
        spec = inner
