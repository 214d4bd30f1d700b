"""Makes the launch helpers of the end-to-end tests importable, and unpacks the stored runs."""

from __future__ import annotations

import logging
import socket
import sys
import tarfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from stored import RELEASES

sys.path.append(str(Path(__file__).parents[1] / "end_to_end"))


@pytest.fixture
def runs_of(tmp_path: Path) -> Callable[[str], Path]:
    """Returns a function that unpacks the runs of a release into a new folder."""

    def unpack(release: str) -> Path:
        with tarfile.open(RELEASES / release / "runs.tar.xz") as archive:
            archive.extractall(tmp_path / release, filter="data")
        return tmp_path / release

    return unpack


@pytest.fixture
def run_joining_hosts(tmp_path: Path) -> Callable[..., list[str]]:
    """Returns a function that runs one command per host, appends the list of hosts to each, and returns the outputs."""
    from launch import ROOT, start_command

    variables = {
        "PYTHONPATH": str(ROOT / "src"),
        "PUSHREDUCE_SECRET": "a secret for tests",
        "PUSHREDUCE_BACKEND": "torch",
    }

    def run(*commands: list[str]) -> list[str]:
        with ExitStack() as stack:
            servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in commands]
            listed = ",".join(f"localhost:{each.getsockname()[1]}" for each in servers)
        with ExitStack() as stack:
            jobs = [
                stack.enter_context(
                    start_command([*each, listed], log=tmp_path / f"{index}.log", cwd=tmp_path, env=variables)
                )
                for index, each in enumerate(commands)
            ]
            ended = [job.finish() for job in jobs]
        assert not any(each.exit_code for each in ended), "\n".join(each.output for each in ended)
        return [each.output for each in ended]

    return run


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """Returns a function that runs `scripts/simulate` in this process, without a figure, and returns its exit code."""
    from pushreduce.cli.simulate import main
    from pushreduce.communication.runtime.health import stop_signals
    from pushreduce.training import console

    monkeypatch.setattr(stop_signals, "install_signal_flag", lambda *_: lambda: None)
    monkeypatch.setattr(console, "draw_curves", lambda *_: None)

    def run(*arguments: object) -> int:
        monkeypatch.setattr(logging.getLogger("pushreduce"), "handlers", [])
        with pytest.raises(SystemExit) as ending:
            main([str(each) for each in arguments])
        return ending.value.code

    return run
