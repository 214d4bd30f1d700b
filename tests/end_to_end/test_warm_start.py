"""Neither a program nor its parent process can tell a warm start from a cold one."""

from __future__ import annotations

import json
import signal
import sys

import psutil
import pytest
from launch import Job, launched, run_command
from test_run import finish, hosts  # noqa: F401

from experiments.harness.warm_client import HASH_SEED
from experiments.harness.warm_start import are_possible, fork_of, warm, warm_path, with_warm_workers

pytestmark = pytest.mark.skipif(not are_possible(), reason="all starts are cold here")

LOOK = """
import json, os, resource, signal, sys
seen = {
    "name": [__name__, globals().get("__file__"), sys.argv, sys.modules["__main__"].__dict__ is globals()],
    "place": [os.getcwd(), sys.executable, sys.path, list(sys.flags)],
    "environment": dict(os.environ),
    "files": sorted(os.listdir("/proc/self/fd")),
    "streams": [[s.fileno(), s.line_buffering, s.encoding] for s in (sys.stdin, sys.stdout, sys.stderr)],
    "signals": [str(signal.getsignal(number)) for number in sorted(signal.valid_signals())],
    "limits": [resource.getrlimit(resource.RLIMIT_FSIZE), os.umask(0o22), os.nice(0), sorted(os.sched_getaffinity(0))],
}
for name in list(seen["environment"]):
    if name.startswith(("PMI", "MPI", "HYD", "OMPI", "PMIX", "PRTE")):
        del seen["environment"][name]
loaded = sorted({name.split(".")[0] for name in sys.modules} & {"pushreduce", "mpi4py", "horovod"})
if os.environ.get("PMI_RANK", os.environ.get("OMPI_COMM_WORLD_RANK", "0")) == "0":
    print(json.dumps([seen, loaded]))
"""


@pytest.mark.parametrize(
    ("num_ranks", "words"),
    [(1, ["linked/look.py"]), (2, ["linked/look.py"]), (1, ["-m", "linked.look"]), (1, ["-c", LOOK])],
    ids=["file", "ranks", "module", "text"],
)
def test_a_program_sees_the_same_environment_as_after_a_cold_start(num_ranks, words, tmp_path):
    (tmp_path / "real").mkdir()
    (tmp_path / "real" / "look.py").write_text(LOOK)
    (tmp_path / "linked").symlink_to("real")
    program = [*words, "--option", "a b"]
    env = {"PYTHONPATH": "/here:/there", "OWN": "1", "PYTHONHASHSEED": HASH_SEED}
    cold, warmed = (
        run_command(launched(num_ranks, command), cwd=tmp_path, env=env)
        for command in (["python", *program], warm(program))
    )
    assert (cold.exit_code, warmed.exit_code) == (0, 0), cold.output + warmed.output
    (seen_cold, _), (seen, loaded) = json.loads(cold.output), json.loads(warmed.output)
    files_cold, files = (set(of.pop("files")) for of in (seen_cold, seen))
    assert seen == seen_cold
    # MPICH's launcher leaves open more files than it announces.
    assert {"0", "1", "2"} <= files <= files_cold
    assert loaded == []


@pytest.mark.parametrize(
    "end", ["sys.exit(3)", "raise KeyError('mine')", "os.kill(os.getpid(), 9)", "print('last')"]
)
def test_a_warm_start_exits_as_the_program_does(end, tmp_path):
    (tmp_path / "end.py").write_text(f"import atexit, os, sys\natexit.register(print, 'at exit')\n{end}\n")
    cold, warmed = (
        run_command(command, cwd=tmp_path) for command in (["python", "end.py"], warm(["end.py"]))
    )
    assert warmed.exit_code == cold.exit_code
    assert warmed.output.splitlines()[-1:] == cold.output.splitlines()[-1:]
    assert "mine" not in end or "KeyError: 'mine'" in warmed.output


def test_python_in_a_shell_starts_warm_when_it_runs_a_file(tmp_path):
    (tmp_path / "mine.py").write_text("import sys; print('torch' in sys.modules)\n")
    for command, is_warm in (
        ("python mine.py", True),
        ("python3 -c 'exec(open(\"mine.py\").read())'", False),
    ):
        env = {"PATH": warm_path(tmp_path / "warm")}
        assert run_command(["sh", "-c", command], cwd=tmp_path, env=env).output == f"{is_warm}\n"


HOOKS = """
import sys
from pushreduce import patches

def patch():
    sys.modules["safetensors.torch"].load_file = "patched"

patches.after_import("safetensors.torch", patch)
patches.after_import("transformers.trainer", lambda: print("hook"))
print("before", "transformers" in sys.modules)
from transformers import Trainer
print("after", sys.modules["accelerate.utils.modeling"].safe_load_file)
"""


def test_import_hooks_see_the_trainers_when_the_program_imports_them(tmp_path):
    assert run_command(warm(["-c", HOOKS]), cwd=tmp_path).output == "before False\nhook\nafter patched\n"


@pytest.mark.parametrize(
    ("variables", "expression", "printed"),
    [
        ({"HF_HOME": "/own"}, "__import__('huggingface_hub.constants').constants.HF_HOME", "/own"),
        ({"PYTHONHASHSEED": "1"}, "__import__('sys').flags.hash_randomization", "1"),
    ],
)
def test_a_variable_that_is_read_at_the_start_takes_effect(variables, expression, printed, tmp_path):
    done = run_command(warm(["-c", f"print({expression})"]), cwd=tmp_path, env=variables)
    assert done.output == f"{printed}\n"


def test_a_variable_that_the_program_sets_too_late_is_an_error(tmp_path):
    done = run_command(
        warm(["-c", "import os; os.environ['HF_HOME'] = '/own'; import accelerate"]), cwd=tmp_path
    )
    assert "a warm start has imported accelerate with other variables" in done.output


def test_each_program_draws_its_own_numbers(tmp_path):
    draw = "import numpy, random, torch; print(random.random(), numpy.random.rand(), torch.randn(1).item())"
    first, second = (run_command(warm(["-c", draw]), cwd=tmp_path).output.split() for _ in range(2))
    assert len({*first, *second}) == 6


def test_a_script_under_run_starts_warm_and_its_agent_gets_its_exit_code(hosts):  # noqa: F811
    (hosts.disk(0) / "script.py").write_text("import sys; print('warm', 'torch' in sys.modules); sys.exit(7)")
    assert "warm True" in finish([hosts.start(0, "--min-hosts", "1", "script.py")], 7)[0]


def test_a_program_outside_run_starts_cold_with_the_same_variables(tmp_path):
    command = [sys.executable, "-c", "import sys; print('torch' in sys.modules)"]
    assert run_command(command, cwd=tmp_path, env=with_warm_workers({})).output == "False\n"


WAIT = """
import os, signal
from pathlib import Path
Path("writing").write_text(str(os.getpid()))
Path("writing").rename("pid")
signal.pause()
"""


def test_a_stop_signal_reaches_the_program(tmp_path):
    (tmp_path / "wait.py").write_text(WAIT)
    job = Job(warm(["wait.py"], relays_signals=True), tmp_path, {}, tmp_path / "log")
    job.wait_until((tmp_path / "pid").exists)
    client = psutil.Process(job.pid)
    assert fork_of(client).pid == int((tmp_path / "pid").read_text())
    client.send_signal(signal.SIGINT)
    finished = job.finish()
    assert finished.exit_code == -signal.SIGINT
    assert "KeyboardInterrupt" in finished.output


def test_nothing_is_left_of_a_program_that_is_killed(tmp_path):
    (tmp_path / "wait.py").write_text(WAIT)
    job = Job(launched(1, warm(["wait.py"])), tmp_path, {}, tmp_path / "log")
    try:
        job.wait_until((tmp_path / "pid").exists)
        program = psutil.Process(int((tmp_path / "pid").read_text()))
    finally:
        job.kill()
    program.wait(timeout=10)
