"""The self-test ends all processes of a check, and reports the output of a failed one in a form that can be pasted."""

from __future__ import annotations

import time
from contextlib import suppress

import psutil
import pytest

from pushreduce.self_test import processes
from pushreduce.self_test.processes import Program, run_programs

NOISY = r"""
import os
print("early\n" * 100, end="")
print("\r  0%|   | 0/2 [00:00<?, ?it/s]\rLoading: 50%|#  | 1/2 [00:01<00:01, 1it/s]", end="")
print("\x1b[31mthe cause\x1b[0m [of it]")
print("\r7it [00:01, 7it/s]")
print(os.environ["PUSHREDUCE_SECRET"])
raise SystemExit(3)
"""
WITH_CHILD = """
import os, subprocess
child = subprocess.Popen(["sleep", "100"], start_new_session=True)
with open("new", "w") as file:
    print(os.getpid(), child.pid, file=file)
os.rename("new", "ids")
child.wait()
"""


def program(name: str, code: str) -> Program:
    return Program(name, ["-S", "-c", code], {})


def test_the_output_of_a_failure_has_no_secret_colour_or_progress_bar(tmp_path) -> None:
    problem, *lines = run_programs([program("agent 0", NOISY)], tmp_path).split("\n")
    assert problem == "agent 0 has ended with exit code 3"
    assert len(lines) == 30
    assert lines[-3:] == ["    agent 0: early", "    agent 0: the cause [of it]", "    agent 0: <secret>"]


def test_a_check_has_a_time_limit(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(processes, "_TIME_LIMIT_SECONDS", 0.0)
    problem = run_programs([program("rank 0", "import time; time.sleep(100)")], tmp_path)
    assert problem == "it has not ended in 0 s"


@pytest.mark.timeout(60)
def test_an_interruption_also_ends_children_in_other_sessions(monkeypatch, tmp_path) -> None:
    def interrupt(_):
        while not (tmp_path / "ids").exists():
            time.sleep(0.01)
        raise KeyboardInterrupt

    monkeypatch.setattr(processes, "_await_end", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run_programs([program("agent 0", WITH_CHILD)], tmp_path)
    for pid in (tmp_path / "ids").read_text().split():
        with suppress(psutil.NoSuchProcess):
            while psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.01)
