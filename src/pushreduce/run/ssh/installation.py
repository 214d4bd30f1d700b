"""Brings this very pushreduce to a host, with the dependencies that it lacks, and names what a script lacks there."""

from __future__ import annotations

import json
import os
import re
import shlex
from contextlib import suppress
from functools import cache
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.host_facts import digest, release
from pushreduce.run.ssh.connection import HostError
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper import files
from pushreduce.run.ssh.helper.packages import CODE, DEPENDENCIES
from pushreduce.run.ssh.helper.wire import Wire
from pushreduce.run.ssh.host import Host
from pushreduce.settings.error_text import EXTRA_OF_MODULE, listed

_PACKAGE = Path(__file__).parents[2]
_OF_TERMINAL = ("packaging",)
_OF_AGENT = ("grpcio", "cryptography")
"""The packages that only the agent imports, so that it can have other versions of them than the script."""
_MISSING_MODULE = re.compile(
    r"No module named '?(\w+)'?$|the optional package (\w+) is not installed", re.MULTILINE
)
_MISSING_COMMAND = re.compile(r"'([\w.-]+)' cannot be run \(no such file or command\)")


def check_torch(host: Host) -> None:
    """Raises HostError unless the host's Python has torch. Only the user knows which build suits its GPU."""
    needed = _requirements()["torch"]
    version = host.facts.versions.get("torch")
    if version is None or not _meets(version, needed):
        found = "no torch" if version is None else f"torch {version}"
        raise HostError(
            f"{host.facts.python} on {host.label} has {found}: name another with --python {host.label}=PATH "
            f"(`which python` in a login there shows it), or run: {_pip_line(host, str(needed))}"
        )


def install(host: Host, display: Display) -> None:
    """Brings the code and the dependencies in the host's folder up to date."""
    facts = host.facts
    of_code = digest(ascii([_code(), facts.python]).encode())
    versions = {str(requirement): facts.versions.get(name) for name, requirement in _requirements().items()}
    of_dependencies = digest(ascii([facts.python, facts.python_version, versions]).encode())
    has_code, has_dependencies = host.connection.ask("marks", [CODE, DEPENDENCIES])
    if has_code != of_code:
        display.show_state(host.label, "copying pushreduce")
        _copy_code(host)
        host.connection.ask("mark", CODE, of_code)
    if has_dependencies != of_dependencies:
        _install_dependencies(host, display)
        host.connection.ask("mark", DEPENDENCIES, of_dependencies)


def _copy_code(host: Host) -> None:
    def send_files(wire: Wire) -> None:
        for name in _code():
            files.send(wire, _PACKAGE / name)

    host.connection.ask("remove", CODE, ["."])
    host.connection.ask("store", f"{CODE}/pushreduce", [], list(_code()), transfer=send_files)
    host.connection.ask("add_command", metadata.version("pushreduce"))


def _install_dependencies(host: Host, display: Display) -> None:
    versions = host.facts.versions
    needed = _requirements()
    missing = [name for name in needed if name not in versions]
    unsuitable = [name for name in needed if name in versions and not _meets(versions[name], needed[name])]
    for_agent = [name for name in unsuitable if name in _OF_AGENT]
    if kept := [name for name in unsuitable if name not in _OF_AGENT]:
        display.say(
            f"warning: {host.label} keeps its {listed((f'{name} {versions[name]}' for name in kept), 'and')}. "
            f"If the job fails there, run: {_pip_line(host, *(str(needed[name]) for name in kept))}"
        )
    if missing or for_agent:
        display.show_state(host.label, f"installing {listed(missing + for_agent, 'and')}")
    pins = [f"{name}=={version}" for name, version in versions.items() if _is_valid(version)]
    host.connection.ask(
        "install", [str(needed[name]) for name in missing], [str(needed[name]) for name in for_agent], pins
    )


def missing_package(host: Host, errors: str) -> str:
    """Returns a line that names the package whose absence the end of a host's errors shows, or "".

    It advises installing a name only if that is known to be in an index. Any other may belong to a stranger there.
    """
    if found := _MISSING_COMMAND.search(errors):
        name = found[1]
        programs = metadata.entry_points(group="console_scripts", name=name)
        packages = [program.dist.name for program in programs if program.dist]
    elif found := _MISSING_MODULE.search(errors):
        name = found[1] or found[2]
        packages = list(metadata.packages_distributions().get(name, []))
    else:
        return ""
    package = packages[0] if packages else name
    lack = f"{host.label} lacks the package {package}"
    origin = _origin_of(package) if packages else None
    if packages and origin is None:
        return f"{lack}. To install it, run: {_pip_line(host, f'{package}=={release(package)}')}"
    if folder := _own_folder_with(name):
        setting = shlex.quote(f"{host.label}=PYTHONPATH={folder}")
        return (
            f"{host.label} cannot import {name} from its copy of the working directory: add `--env {setting}`"
        )
    if origin is not None:
        return f"{lack}, which this machine has from {origin} and not from an index: install it there from that source"
    if name in EXTRA_OF_MODULE:
        return f"{lack}. To install it, run: {_pip_line(host, name)}"
    return (
        f"{host.label} lacks {name}. If it is yours, put it into the working directory. Otherwise find out which "
        f"package has it, and run: {_pip_line(host, 'PACKAGE')}"
    )


def _origin_of(package: str) -> str | None:
    """Returns where a package of this machine has come from, or None for an index."""
    distribution = metadata.distribution(package)
    if text := distribution.read_text("direct_url.json"):  # pip records any other origin here (PEP 610).
        return re.sub(r"//[^/]*@", "//", json.loads(text)["url"])  # This drops any password.
    # `setup.py develop` and `setup.py install` record no installer and no origin.
    return None if distribution.read_text("INSTALLER") else str(distribution.locate_file(""))


def _own_folder_with(module: str) -> Path | None:
    """Returns the relative path of the folder in the working directory from which this machine imports a module."""
    with suppress(ValueError, ImportError):  # The module may be elsewhere, or the name that of a command.
        spec = find_spec(module) if module.isidentifier() else None
        if spec is not None:
            # A module that is built into Python has no path, and so is in no folder.
            place = next(
                iter(spec.submodule_search_locations or []), spec.origin if spec.has_location else None
            )
            folder = Path(place or os.sep).resolve().parent.relative_to(Path.cwd())
            return None if "site-packages" in folder.parts else folder
    return None


def _pip_line(host: Host, *requirements: str) -> str:
    """Returns the command with which the user installs packages on a host from this terminal."""
    command = shlex.join([host.facts.python, "-m", "pip", "install", *requirements])
    if host.target.is_local:
        return command
    # Single quotes within single quotes are hard to read.
    quoted = shlex.quote(command) if re.search(r'[$`"\\!]', command) else f'"{command}"'
    return f"{shlex.join(['ssh', *host.target.ssh_words])} {quoted}"


@cache
def _code() -> dict[str, files.Stamp]:
    """Returns the stamps of the package's files. Hidden ones belong to editors."""
    stamps = sorted(files.stamps_below(_PACKAGE).items())
    return {name: stamp for name, stamp in stamps if not re.search(r"(^|/)(\.|__pycache__/)", name)}


@cache
def _requirements() -> dict[str, Requirement]:
    """Returns what pushreduce needs on a host without any extra, by name."""
    try:
        parsed = map(Requirement, metadata.requires("pushreduce") or [])
    except metadata.PackageNotFoundError:
        raise UsageError("--ssh needs an installed pushreduce: run `pip install .` in its checkout") from None
    return {
        canonicalize_name(requirement.name): requirement
        for requirement in parsed
        if not requirement.marker and requirement.name not in _OF_TERMINAL
    }


def _meets(version: str, requirement: Requirement) -> bool:
    # NVIDIA's containers have versions such as 2.6.0a0.
    return _is_valid(version) and Version(version).base_version in requirement.specifier


def _is_valid(version: str) -> bool:
    try:
        Version(version)
    except InvalidVersion:
        return False
    return True
