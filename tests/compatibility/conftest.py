"""Makes the launch helpers of the end-to-end tests importable, and unpacks the stored runs."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from stored import RELEASES, unpack

sys.path.append(str(Path(__file__).parents[1] / "end_to_end"))


@pytest.fixture
def runs_of(tmp_path: Path) -> Callable[[str], Path]:
    """Returns a function that unpacks the runs of a release into a new folder."""

    def unpack_runs(release: str) -> Path:
        unpack(RELEASES / release / "runs.tar.xz", tmp_path / release)
        return tmp_path / release

    return unpack_runs


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """Returns a function that runs `simulate` in this process, without a figure, and returns its exit code."""
    from pushreduce.cli.simulate import main
    from pushreduce.communication.runtime.health import stop_signals
    from pushreduce.research.training import console

    monkeypatch.setattr(stop_signals, "install_signal_flag", lambda *_: lambda: None)
    monkeypatch.setattr(console, "draw_curves", lambda *_: None)

    def run(*arguments: object) -> int:
        monkeypatch.setattr(logging.getLogger("pushreduce"), "handlers", [])
        with pytest.raises(SystemExit) as ending:
            main([str(each) for each in arguments])
        return ending.value.code

    return run
