"""`pushreduce self-test` as a user runs it alone, where MPI and Horovod cannot be imported."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from launch import python, run_command
from warm_scripts import warm_interpreter

from pushreduce.self_test.checks import all_checks
from pushreduce.self_test.features import FEATURES
from pushreduce.self_test.scripts import SCRIPTS

MAIN = "import sys\n{}\nfrom pushreduce.cli.main import main\nmain()\n"


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("warm_workers")
def test_all_checks_pass_alone_without_mpi_or_horovod(tmp_path: Path) -> None:
    """The checks' processes start warm here, and cold in the next test."""
    set_up = f"sys.modules.update(mpi4py=None, horovod=None); sys.executable = {warm_interpreter(tmp_path)!r}"
    (script := tmp_path / "main.py").write_text(MAIN.format(set_up))
    finished = run_command(
        python(str(script), "self-test", "--device", "cpu"), cwd=tmp_path, timeout_seconds=850
    )
    assert finished.exit_code == 0, finished.output
    num_checks = len(all_checks()) + len(SCRIPTS) + len(FEATURES)
    assert f"result:   {num_checks} passed, 0 failed, 0 skipped" in finished.output
    assert finished.output.count("times the plain step time") == len(FEATURES)
    assert "No GPU was tested" in finished.output


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("send", "number"), [(os.killpg, signal.SIGINT), (os.kill, signal.SIGTERM)], ids=["Ctrl-C", "kill"]
)
def test_a_signal_leaves_no_process_and_no_file(tmp_path_factory, send, number) -> None:
    folder = tmp_path_factory.mktemp("t")  # The path of an agent's socket must be short.
    command = psutil.Popen(
        [sys.executable, "-m", "pushreduce", "self-test", "--only", "features", "--device", "cpu"],
        env={**os.environ, "TMPDIR": str(folder)},
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        # Each agent has started its script once two processes are grandchildren of the command.
        while len(command.children(recursive=True)) < len(command.children()) + 2:
            assert command.poll() is None
            time.sleep(0.05)
        started = command.children(recursive=True)
    finally:
        send(command.pid, number)
    assert command.wait(60) == -number
    _, remaining = psutil.wait_procs(started, timeout=2)
    assert [process for process in remaining if process.status() != psutil.STATUS_ZOMBIE] == []
    assert list(folder.glob("pushreduce-*")) == []
