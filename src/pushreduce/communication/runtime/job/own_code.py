"""Finds the user's own modules, as opposed to installed libraries, and gives each a digest for the hosts to compare."""

from __future__ import annotations

import ast
import os
import sys
import sysconfig
import warnings
from collections.abc import Collection, Iterator
from functools import cache, partial
from importlib.machinery import ModuleSpec, PathFinder
from importlib.metadata import distributions
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import ModuleType
from typing import Any

from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.job import config_files, fingerprints
from pushreduce.communication.runtime.job.job_facts import MODEL_CODE, MODULE, MODULE_CODE, SCRIPT

_NEVER_OWN = (
    *"pushreduce torch numpy transformers accelerate peft trl datasets lightning pytorch_lightning".split(),
    *("sitecustomize", "usercustomize", "_remote_module_non_scriptable"),
)
"""The packages that never count as the script's own code.

Hosts may differ in these, even in a checkout of them. The last three belong to the installation or to torch.
"""
_LIBRARIES = (
    "torch transformers kernels trl peft accelerate bitsandbytes liger_kernel pushreduce contextlib".split()
)
"""The packages whose functions are known not to keep a micro-batch from being cut."""
_FOLDERS_OF_LIBRARIES = ("site-packages", "dist-packages", "unsloth_compiled_cache")
_MAIN = ("__main__", "__mp_main__")


def facts() -> dict[str, str]:
    """Returns the facts of the script, its own modules, and the configuration files that it has opened.

    A module counts if it is loaded, or if an `import` in one that counts names it.
    """
    found = {SCRIPT: digest_of_script()}
    for name, path in sorted(_own_modules().items()):
        if name not in _MAIN:
            found[MODULE + name] = digest_of_text(path)
            found[MODULE_CODE + name] = _fingerprint_of(name, str(path))
    return found | config_files.facts()


@cache
def _fingerprint_of(module_name: str, file: str) -> str:
    return fingerprints.of_module(module_name, partial(_tree_of, file))


def facts_of_classes(classes: Collection[type]) -> dict[str, str]:
    """Returns a digest of a model's code in each own module that defines one of these classes or of their bases.

    That code consists of the classes, and of the functions, constants and imports of their module that they name,
    directly or through each other. The rest of the module, such as the path of the data, does not count.
    """
    names_by_module: dict[str, set[str]] = {}
    for kind in {base for derived in classes for base in derived.__mro__}:
        if kind.__module__ not in _MAIN and is_own_class(kind):  # The script is compared as a whole.
            outermost_name = kind.__qualname__.partition(".")[0]
            names_by_module.setdefault(kind.__module__, set()).add(outermost_name)
    return {
        MODEL_CODE + module: _digest_of_definitions(_attribute_of(module, "__file__"), frozenset(names))
        for module, names in sorted(names_by_module.items())
    }


@cache
def _digest_of_definitions(file: str, names: frozenset[str]) -> str:
    """Returns a digest of a file's top-level statements that define these names, or the names that those use."""
    statements = _tree_of(file).body
    defined = {statement: set(_names_defined_by(statement)) for statement in statements}
    needed = set(names)
    used: list[ast.stmt] = []
    while found := [statement for statement in defined if defined[statement] & needed]:
        for statement in found:
            del defined[statement]
            used.append(statement)
            needed.update(node.id for node in ast.walk(statement) if isinstance(node, ast.Name))
    # The text is compared, because the tree depends on the version of Python.
    lines = Path(file).read_bytes().removeprefix(b"\xef\xbb\xbf").splitlines()
    code = []
    for statement in sorted(used, key=statements.index):
        first_line = min(node.lineno for node in [statement, *getattr(statement, "decorator_list", ())])
        code += [line.rstrip() for line in lines[first_line - 1 : statement.end_lineno]]
    return digest(b"\n".join(line for line in code if line and not line.lstrip().startswith(b"#")))


def _names_defined_by(node: ast.AST) -> Iterator[str]:
    """Yields the global names that a statement binds, or whose items or attributes it assigns."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        yield node.name
    elif isinstance(node, ast.alias):
        yield (node.asname or node.name).partition(".")[0]
    elif isinstance(getattr(node, "ctx", None), ast.Store):
        yield from (part.id for part in ast.walk(node) if isinstance(part, ast.Name))
    elif not isinstance(node, ast.expr):  # The variables of a comprehension are not global.
        for child in ast.iter_child_nodes(node):
            yield from _names_defined_by(child)


def digest_of_script() -> str:
    """Returns the script's digest. An installed library's script has none, because its version may differ."""
    path = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    is_installed = path.suffix != ".py" or any(part.endswith("-packages") for part in path.parts)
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


def is_library_code(function: Any) -> bool:
    """Returns whether a function and all that it wraps come from the packages in `_LIBRARIES`.

    The module's name comes from the function's globals, because `functools.wraps` overwrites `__module__`.
    """
    # A partial may wrap a function too, as the hooks of Accelerate's device maps do with a layer's `forward`.
    if hasattr(function, "__wrapped__") and not is_library_code(function.__wrapped__):
        return False
    if isinstance(function, partial):
        return is_library_code(function.func)
    # A callable object has no globals, so its class stands in.
    module = getattr(function, "__globals__", {}).get("__name__") or type(function).__module__
    library, _, _ = module.partition(".")
    return library in _LIBRARIES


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
            waiting += [(spec.name, spec.origin or "", spec.parent or "") for spec in _specs_along(imported)]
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
        or any(folder in file for folder in _FOLDERS_OF_LIBRARIES)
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
    records = (distribution.read_text("RECORD") or "" for distribution in distributions(path=[str(folder)]))
    return frozenset(line.partition(",")[0] for record in records for line in record.splitlines())


def _tree_of(file: str) -> ast.Module:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python gives them when it imports the file.
            return ast.parse(Path(file).read_bytes())
    except SyntaxError, ValueError:
        # Such a module defines and imports nothing. The script may never reach it.
        return ast.Module([], [])


@cache
def _imports_in(file: str, package: str) -> frozenset[str]:
    """Returns the absolute names in a file's import statements. Those after `from x import` may be no modules."""
    names: set[str] = set()
    for node in ast.walk(_tree_of(file)):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level <= len(package.split(".") if package else ()):
            source = resolve_name("." * node.level + (node.module or ""), package)
            names.update(f"{source}.{alias.name}" for alias in node.names)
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
