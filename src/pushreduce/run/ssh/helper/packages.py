"""Installs pushreduce and its missing dependencies into the job's folder, beside the host's own packages."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from pushreduce.run.directory.entries import remove

CODE = "code/site-packages"
"""Where pushreduce goes. By that name, the hosts' comparison knows it for a library."""
DEPENDENCIES = "dependencies"
_PROGRAMS = "code/bin"
_PIP_SECONDS = 1800


def installed_versions() -> dict[str, str]:
    """Returns the version of each of the host's own packages by name."""
    versions: dict[str, str] = {}
    for distribution in importlib.metadata.distributions():
        # Parsing all metadata as e-mails would take up to a second.
        text = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or ""
        name = re.search(r"^Name: *(\S+)", text, re.MULTILINE)
        version = re.search(r"^Version: *(\S+)", text, re.MULTILINE)
        if name and version:
            versions.setdefault(re.sub(r"[-_.]+", "-", name[1]).lower(), version[1])
    return versions


class Packages:
    """What has been installed into one job's folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.only_for_agent = folder / DEPENDENCIES / "agent"
        """Newer versions of packages that the host has. The script does not see them."""

    def add_command(self, version: str) -> None:
        """Gives the copied code its `pushreduce` command and its version."""
        program = self._folder / _PROGRAMS / "pushreduce"
        program.parent.mkdir(exist_ok=True)
        program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m pushreduce "$@"\n')
        program.chmod(0o755)
        metadata = self._folder / CODE / f"pushreduce-{version}.dist-info" / "METADATA"
        metadata.parent.mkdir(exist_ok=True)
        metadata.write_text(f"Metadata-Version: 2.1\nName: pushreduce\nVersion: {version}\n")

    def install(self, missing: list[str], only_for_agent: list[str], pins: list[str]) -> None:
        """Replaces the folder's dependencies, or exits with pip's error.

        Args:
            pins: The versions of the host's packages, which keep pip from replacing any of them.
        """
        with tempfile.TemporaryDirectory(dir=self._folder) as name:
            scratch = Path(name)
            new = scratch / DEPENDENCIES
            new.mkdir()
            (scratch / "pins.txt").write_text("\n".join(pins))
            _pip(missing, ["--prefix", str(new / "all"), "--constraint", "pins.txt"], scratch)
            _pip(only_for_agent, ["--target", str(new / self.only_for_agent.name)], scratch)
            remove(self._folder / DEPENDENCIES)
            new.rename(self._folder / DEPENDENCIES)

    def search_paths(self, variables: dict[str, str]) -> dict[str, str]:
        """Returns PATH and PYTHONPATH with these packages, and with the commands of this Python, in front."""
        prefix = self._folder / DEPENDENCIES / "all"
        # Debian's pip adds a level.
        libraries = [*prefix.glob("lib*/*/*-packages"), *prefix.glob("local/lib*/*/*-packages")]
        modules = [self._folder / CODE, *libraries, variables.get("PYTHONPATH")]
        programs = [
            self._folder / _PROGRAMS,
            os.path.dirname(sys.executable),
            variables.get("PATH"),
            sysconfig.get_path("scripts", "posix_user"),
        ]
        return {
            "PYTHONPATH": os.pathsep.join(str(module) for module in modules if module),
            "PATH": os.pathsep.join(str(program) for program in programs if program),
        }


def _pip(requirements: list[str], options: list[str], scratch: Path) -> None:
    if not requirements:
        return
    quiet = ["--no-cache-dir", "--no-input", "--no-user", "--disable-pip-version-check", "--retries", "2"]
    try:
        done = subprocess.run(
            [sys.executable, *_pip_program(), "install", *quiet, *options, *requirements],
            cwd=scratch,
            env={**os.environ, "TMPDIR": str(scratch)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=_PIP_SECONDS,
        )
    except subprocess.TimeoutExpired:
        cause = f"it has not finished in {_PIP_SECONDS // 60} minutes"
    else:
        if done.returncode == 0:
            return
        errors = re.findall("^ERROR: (.*)", done.stderr, re.MULTILINE)
        cause = errors[0] if errors else done.stderr.strip().rpartition("\n")[2]
    command = shlex.join([sys.executable, "-m", "pip", "install", *requirements])
    sys.exit(
        f"pip cannot install what pushreduce needs ({cause[:200]}): install it there, as with `{command}`"
    )


def _pip_program() -> list[str]:
    """Returns Python's arguments that run pip. An environment of uv has none, but its Python bundles one."""
    bundled = sorted(Path(sysconfig.get_path("stdlib")).glob("ensurepip/_bundled/pip-*.whl"))
    if bundled and importlib.util.find_spec("pip") is None:
        return [str(bundled[-1] / "pip")]
    return ["-m", "pip"]
