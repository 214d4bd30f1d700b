"""Closing the terminal of a job saves a checkpoint, although nothing can be printed any more."""

import shlex

import pytest
from launch import ROOT, TRAIN, run_command
from run_files import checkpoints, steps
from slow_cases import slow

TERMINAL = """
import os, pty, sys
import psutil

shell, terminal = pty.fork()
if shell == 0:
    os.execvp("env", ["env", "--default-signal", "HISTFILE=", "bash", "--norc", "-i"])
os.write(terminal, sys.argv[1].encode() + b"; exit\\n")
shown = b""
while b"to watch it" not in shown:
    shown += (new := os.read(terminal, 4096))
    os.write(1, new)
job = psutil.Process(shell).children(recursive=True)
os.close(terminal)
left = psutil.wait_procs(job, timeout=60)[1]
for process in left:
    process.kill()
sys.exit(len(left))
"""


@pytest.mark.parametrize(
    "command",
    [
        slow("{} 2>&1 | cat"),
        slow("torchrun --standalone --nproc-per-node 2 --no-python {}"),
        slow("pushreduce launch -np 2 {}"),
    ],
    ids=["piped", "torchrun", "launch"],
)
def test_closing_the_terminal_saves_the_run(tmp_path, command):
    options = "--epochs 10000 --checkpoint-every-epochs 10000 --grace-seconds 50 --run-dir run".split()
    typed = command.format(shlex.join(["python", str(TRAIN), *options]))
    finished = run_command(["python", "-c", TERMINAL, typed], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    log = (tmp_path / "run/log.txt").read_text()
    assert "received SIG" in log
    assert "To resume:" in log
    assert ("torchrun kills the ranks 30 s after" in log) == command.startswith("torchrun")
    assert checkpoints(tmp_path / "run")[-1].name.endswith(f"-step-{len(steps(tmp_path / 'run'))}")


@pytest.mark.parametrize(("disposition", "expected"), [("SIG_DFL", 1), ("SIG_IGN", None)])
def test_a_hangup_asks_for_a_stop_except_under_nohup(tmp_path, disposition, expected):
    program = f"""
import os, signal
from pushreduce.communication.runtime.health.stop_signals import install_signal_flag
signal.signal(signal.SIGHUP, signal.{disposition})
stop_signal = install_signal_flag(60)
terminal, line = os.openpty()
os.dup2(line, 1)
os.close(terminal)
print("nobody reads this", flush=True)
signal.raise_signal(signal.SIGHUP)
assert stop_signal() == {expected}
"""
    finished = run_command(["python", "-c", program], cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output
