"""A machine on which programs are missing or replaced, for testing the messages of the setup scripts."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]
MPICH = "printf 'HYDRA build details:\\n    Version:                                 4.2.0\\n'"
"""A shell script that imitates MPICH's `mpirun --version`."""


class Machine:
    """A separate checkout, an empty cache and a PATH without MPI or GPU tools. Tests can remove more programs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.checkout, self.programs, self.cache = (
            directory / name for name in ("checkout", "programs", "cache")
        )
        self.programs.mkdir()
        shutil.copytree(ROOT / "scripts", self.checkout / "scripts")
        (self.checkout / "src").symlink_to(ROOT / "src")
        for name in ("requirements.txt", "pyproject.toml", ".python-version"):
            shutil.copy(ROOT / name, self.checkout)
        for folder in os.environ["PATH"].split(os.pathsep):
            for path in Path(folder).glob("*"):
                link = self.programs / path.name
                if path.name not in ("mpicxx", "mpirun", "nvidia-smi") and not link.is_symlink():
                    link.symlink_to(path)

    def without(self, *names: str) -> None:
        for name in names:
            (self.programs / name).unlink(missing_ok=True)

    def replace(self, name: str, script: str) -> None:
        self.without(name)
        (self.programs / name).write_text("#!/bin/sh\n" + script + "\n")
        (self.programs / name).chmod(0o755)

    def run(self, script: str, *options: str, **environment: str) -> subprocess.CompletedProcess[str]:
        """Runs a script of the checkout. `environment` can also override PATH and the cache directory."""
        left_out = ("CXX", "VIRTUAL_ENV", "CONDA_PREFIX", "PYTHONPATH")
        return subprocess.run(
            [str(self.programs / "bash"), str(self.checkout / "scripts" / script), *options],
            capture_output=True,
            text=True,
            timeout=120,
            env={
                **{name: value for name, value in os.environ.items() if name not in left_out},
                "XDG_CACHE_HOME": str(self.cache),
                "PATH": str(self.programs),
                # Bytecode would be stale if a test rewrote a module within a second and kept its length.
                "PYTHONDONTWRITEBYTECODE": "1",
                **environment,
            },
        )

    def refusal(self, script: str, *options: str, **environment: str) -> str:
        """Returns a script's error message, which must be one line and come with exit code 2."""
        result = self.run(script, *options, **environment)
        assert result.returncode == 2, result.stdout
        assert result.stderr.startswith("error: "), result.stderr
        assert result.stderr.count("\n") == 1, result.stderr
        return result.stderr
