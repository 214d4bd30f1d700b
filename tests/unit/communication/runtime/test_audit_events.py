"""Handlers of audit events see a script's files, and never fail a write during the interpreter's exit."""

import subprocess
import sys

PROGRAM = """
import sys
from pushreduce.communication.runtime import audit_events


def on_open(path, *_, is_finalizing=sys.is_finalizing):
    assert not is_finalizing()
    print(path)


class Log:
    def __del__(self, open=open):
        open("late", "wb").close()


audit_events.handle({"open": on_open})
open("early", "wb").close()
log = Log()
"""


def test_handlers_run_until_the_interpreter_is_finalised(tmp_path):
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=True)
    assert (done.stdout, done.stderr) == ("early\n", "")
    assert (tmp_path / "late").exists()
