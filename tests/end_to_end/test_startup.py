"""Start-up and shutdown of real processes: which errors are reported, by which rank, and that no rank hangs."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from launch import PUSHREDUCE, python
from slow_cases import slow

pytestmark = pytest.mark.skipif(shutil.which("mpirun") is None, reason="needs the mpirun of the environment")

PREAMBLE = """
import os, signal, sys, threading, time
from pushreduce.communication.runtime.health import shutdown, stop_signals
from pushreduce.communication.mpi.startup import mpi_start
from pushreduce.communication.mpi import connection
def say(text): os.write(1, (text + "\\n").encode())
"""
LAUNCHERS = re.compile(r"(OMPI|PMI|PMIX|PRTE|MPI_LOCAL|HYDI|SLURM)")


@contextlib.contextmanager
def started(
    tmp_path: Path, body: str, *launcher: str, is_cold: bool = False, **variables: str
) -> Iterator[subprocess.Popen[str]]:
    """Starts `body` under `launcher`, or as a plain process without one. Its processes do not outlive the test.

    A test of imports or of SIGINT needs a cold start.
    """
    script = tmp_path / "job.py"
    script.write_text(PREAMBLE + body)
    environment = {name: value for name, value in os.environ.items() if not LAUNCHERS.match(name)}
    for prefix in ("OMPI", "PRTE"):
        environment |= {f"{prefix}_ALLOW_RUN_AS_ROOT": "1", f"{prefix}_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    environment |= {
        "OMPI_MCA_rmaps_base_oversubscribe": "1",
        "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    }
    job = subprocess.Popen(
        [
            *launcher,
            *([sys.executable, str(script)] if is_cold else python(str(script), relays_signals=True)),
        ],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=environment | variables,
        start_new_session=True,
    )
    try:
        yield job
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(job.pid, signal.SIGTERM if job.poll() is None else signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(timeout=10)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(job.pid, signal.SIGKILL)


def run(
    tmp_path: Path, body: str, *launcher: str, is_cold: bool = False, **variables: str
) -> tuple[int, str]:
    """Returns the exit code and the output of a job. A job that hangs fails the test."""
    with started(tmp_path, body, *launcher, is_cold=is_cold, **variables) as job:
        output, _ = job.communicate(timeout=120)
        return job.returncode, output


def ranks(number: int) -> tuple[str, ...]:
    return ("mpirun", "-np", str(number))


@pytest.mark.slow
def test_both_libraries_agree_and_settings_are_made(tmp_path: Path) -> None:
    code, output = run(
        tmp_path,
        """
process = connection.start(quiet=True)
import json, torch, horovod.torch as hvd
from mpi4py import MPI
from pushreduce.communication.runtime.environment import describe_environment
assert (process.rank, process.size) == (MPI.COMM_WORLD.rank, 3) == (hvd.rank(), hvd.size())
assert (process.local_rank, process.local_size) == (process.rank, 3)
assert MPI.Query_thread() == MPI.THREAD_MULTIPLE
assert torch.get_num_threads() == 1
assert connection.start(quiet=True) == process
assert os.environ["HOROVOD_CONTROLLER"] == "mpi"
assert os.environ["HOROVOD_CYCLE_TIME"] == "3.5"
if process.rank == 0:
    say("environment " + json.dumps(describe_environment(process.size)))
shutdown.shut_down()
shutdown.shut_down()
""",
        *ranks(3),
        is_cold=True,
        HOROVOD_CYCLE_TIME="3.5",
        HOROVOD_SECRET_KEY="a secret",
        OMP_NUM_THREADS="1",
    )
    assert code == 0, output
    environment = json.loads(output.split("environment ", 1)[1].splitlines()[0])
    assert environment["settings_made"]["HOROVOD_CONTROLLER"] == "mpi"
    assert environment["settings_of_user"]["HOROVOD_CYCLE_TIME"] == "3.5"
    assert "a secret" not in output
    assert environment["num_ranks"] == 3
    assert environment["host"]["cores"] == os.cpu_count()


def test_without_a_launcher_there_is_one_worker(tmp_path: Path) -> None:
    code, output = run(tmp_path, "say(repr(connection.start())); shutdown.shut_down()")
    assert code == 0, output
    assert "rank=0, size=1, local_rank=0, local_size=1" in output


@pytest.mark.slow_except("launcher0-")
@pytest.mark.parametrize("first", ["", "connection.start(quiet=True)"])
@pytest.mark.parametrize("launcher", [(), ranks(1), ranks(3), ("horovodrun", "-np", "2")])
def test_bad_input_is_one_line_and_code_2_on_every_rank_count(
    tmp_path: Path, first: str, launcher: tuple[str, ...]
) -> None:
    code, output = run(
        tmp_path, first + "\nshutdown.exit_with_bad_input('there is no such model')", *launcher
    )
    assert code == 2, output
    assert output.count("error: there is no such model") == 1


@pytest.mark.slow
def test_bad_input_on_one_rank_ends_the_others_in_a_barrier(tmp_path: Path) -> None:
    code, output = run(
        tmp_path,
        """
from mpi4py import MPI
if connection.start(quiet=True).rank == 2:
    shutdown.abort("error: rank 2: cat.jpg is not an image", 2)
MPI.COMM_WORLD.Barrier()
""",
        *ranks(3),
    )
    assert code == 2, output
    assert re.search(r"error: rank 2: cat.jpg is not an image", output), output


ON_RANK_1 = 'os.environ.get("PMI_RANK", os.environ.get("OMPI_COMM_WORLD_RANK")) == "1"'


def test_a_rank_without_mpi_does_not_hang_the_others_at_startup(tmp_path: Path) -> None:
    code, output = run(
        tmp_path,
        f"""
if {ON_RANK_1}:
    sys.modules["mpi4py.MPI"] = None  # as if the MPI library were missing on this host
connection.connect()
""",
        *ranks(3),
        is_cold=True,
    )
    assert code == 2, output
    assert re.search(r"error: MPI cannot be loaded .* \(rank 1 on ", output), output


@pytest.mark.slow
def test_a_horovod_without_mpi4py_is_not_told_to_build_again(tmp_path: Path) -> None:
    code, output = run(tmp_path, 'sys.modules["mpi4py"] = None\nconnection.connect()', *ranks(2))
    assert code == 2, output
    assert "run `pip install mpi4py`" in output


def test_an_exception_before_mpi_has_started_ends_all_with_its_traceback(tmp_path: Path) -> None:
    code, output = run(
        tmp_path,
        f"""
if {ON_RANK_1}:
    sys.modules["psutil"] = None
connection.connect()
""",
        *ranks(3),
        is_cold=True,
    )
    assert code not in (0, 2), output
    assert re.search(r"\[rank 1 on .*psutil", output), output


@pytest.mark.slow
def test_a_rank_that_is_late_at_the_end_is_no_error(tmp_path: Path) -> None:
    code, output = run(
        tmp_path,
        """
communicator = connection.connect()
shutdown._EXIT_PATIENCE_SECONDS = 0.1
communicator.barrier()
if communicator.rank == 1:
    from mpi4py import MPI
    MPI.COMM_WORLD.isend("its own", 0)
    while not shutdown.has_exiting_rank(): time.sleep(0.01)  # until the others are at the exit barrier
    say("late")
if communicator.rank == 0:
    from mpi4py import MPI
    assert not shutdown.has_exiting_rank()
    MPI.COMM_WORLD.recv(source=1)
""",
        *ranks(3),
    )
    assert code == 0, output
    assert "late" in output
    assert "another rank" not in output


def test_a_rank_that_fails_in_the_imports_of_the_program_ends_all(tmp_path: Path) -> None:
    (tmp_path / "yaml.py").write_text(
        f"""
import os, sys
if {ON_RANK_1}:
    raise ImportError("libyaml.so is not on this host")
sys.path.remove({str(tmp_path)!r})
del sys.modules["yaml"]
import yaml
"""
    )
    body = f"""
import runpy
sys.path.insert(0, {str(tmp_path)!r})
sys.argv[1:] = ["--run-dir", {str(tmp_path / "run")!r}]
runpy.run_path({str(Path(__file__).parents[2] / "src/train.py")!r}, run_name="__main__")
"""
    code, output = run(tmp_path, body, *ranks(3), is_cold=True)
    assert code not in (0, 2), output
    assert re.search(r"\[rank 1 on .*libyaml.so", output), output


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["barrier()", "allgather(1)"])
def test_a_rank_that_exits_alone_ends_the_ranks_that_wait_for_it(tmp_path: Path, wait: str) -> None:
    """The rank calls `sys.exit`, which bypasses the exception hook, while the others wait outside Horovod."""
    code, output = run(
        tmp_path,
        f"""
communicator = connection.connect()
shutdown._EXIT_PATIENCE_SECONDS = 0.5
if communicator.rank == 1:
    sys.exit(3)
communicator.{wait}
""",
        *ranks(3),
    )
    assert code not in (0, 2), output
    assert "another rank has ended" in output


@pytest.mark.slow_except("threading*")
@pytest.mark.parametrize("where", ["fail()", "threading.Thread(target=fail).start()"])
def test_an_exception_on_one_rank_ends_all_with_its_traceback(tmp_path: Path, where: str) -> None:
    code, output = run(
        tmp_path,
        f"""
def fail(): raise RuntimeError("the cat ate it")
shutdown.install_exception_hook()
rank = connection.start(quiet=True).rank
from mpi4py import MPI
if rank == 1:
    {where}
MPI.COMM_WORLD.Barrier()
MPI.COMM_WORLD.recv()
""",
        *ranks(3),
    )
    assert code not in (0, 2), output
    assert re.search(r"\[rank 1 on .+\] RuntimeError: the cat ate it", output), output
    assert "in fail" in output


@pytest.mark.parametrize(
    ("launcher", "sent", "seen"),
    [
        slow(ranks(2), signal.SIGUSR1, {signal.SIGUSR1}),
        (
            (sys.executable, str(PUSHREDUCE), "launch", "-np", "2"),
            signal.SIGTERM,
            {signal.SIGTERM, signal.SIGUSR1},
        ),
        slow(
            (sys.executable, str(PUSHREDUCE), "launch", "-np", "2"),
            signal.SIGINT,
            {signal.SIGINT, signal.SIGUSR1},
        ),
    ],
)
def test_a_signal_to_the_launcher_lets_every_rank_save(
    tmp_path: Path, launcher: tuple[str, ...], sent: signal.Signals, seen: set[signal.Signals]
) -> None:
    with started(
        tmp_path,
        """
read = stop_signals.install_signal_flag(30)
rank = connection.start(quiet=True).rank
from mpi4py import MPI
assert read() is None
MPI.COMM_WORLD.Barrier()
say("ready")
while read() is None: time.sleep(0.01)
say(f"rank {rank} saves after signal {read()}.")
shutdown.shut_down()
sys.exit(128 + read())
""",
        *launcher,
        is_cold=sent != signal.SIGTERM,
    ) as job:
        assert job.stdout is not None
        for line in job.stdout:
            if "ready" in line:
                break
        job.send_signal(sent)
        output, _ = job.communicate(timeout=120)
    numbers = re.findall(r"rank \d saves after signal (\d+)\.", output)
    assert len(numbers) == 2, output
    assert {int(number) for number in numbers} <= seen
    assert job.returncode == 128 + int(numbers[0]), output


@pytest.mark.slow
def test_a_second_interrupt_aborts(tmp_path: Path) -> None:
    with started(
        tmp_path,
        """
read = stop_signals.install_signal_flag(30)
connection.start()
say(f"pid {os.getpid()}.")
while read() is None: time.sleep(0.01)
say("first")
while True: time.sleep(0.01)
""",
        is_cold=True,
    ) as job:
        assert job.stdout is not None
        for line in job.stdout:
            if "pid" in line or "first" in line:
                job.send_signal(signal.SIGINT)
        job.wait(timeout=120)
    assert job.returncode == 128 + signal.SIGINT


CATCHING = """
try:
    connection.start(quiet=True)
except connection.StartupError as error:
    shutdown.exit_with_bad_input(str(error))
say("started")
"""


@pytest.mark.slow_except("SLURM*")
@pytest.mark.parametrize(
    ("size_variable", "rank_variable", "remedy"),
    [
        ("SLURM_STEP_NUM_TASKS", "SLURM_PROCID", "use mpirun or horovodrun of the activated environment"),
        ("HOROVOD_SIZE", "HOROVOD_RANK", "leave --gloo out of horovodrun"),
    ],
)
def test_a_launcher_of_another_mpi_or_of_none_is_refused(
    tmp_path: Path, size_variable: str, rank_variable: str, remedy: str
) -> None:
    for rank in ("0", "1"):
        code, output = run(tmp_path, CATCHING, **{size_variable: "2", rank_variable: rank})
        assert code == 2, output
        refusal = f"error: the launcher started 2 ranks ({size_variable}), but MPI sees only one"
        assert output.count(refusal) == (rank == "0"), output
        assert output.count(remedy) == (rank == "0"), output
        assert "started\n" not in output


def test_two_processes_with_one_rank_are_refused(tmp_path: Path) -> None:
    code, output = run(tmp_path, CATCHING, *ranks(2), "env", "PMI_RANK=0", "OMPI_COMM_WORLD_RANK=0")
    assert code == 2, output
    assert "error: process 1 of this host (counted from 0) has rank 0" in output


@pytest.mark.slow
def test_too_low_a_thread_level_is_refused(tmp_path: Path) -> None:
    begin = "import mpi4py; mpi4py.rc(initialize=False, finalize=True)\nfrom mpi4py import MPI\n"
    code, output = run(tmp_path, begin + "MPI.Init_thread(MPI.THREAD_SINGLE)\n" + CATCHING, *ranks(2))
    assert code == 2, output
    assert re.search("error: .*has no MPI_THREAD_MULTIPLE; use an MPI that has it", output), output
    assert output.count("error: ") == 1


@pytest.mark.slow
def test_two_mpi_libraries_are_refused(tmp_path: Path) -> None:
    second = f"""
import ctypes, shutil
from pathlib import Path
from pushreduce.communication.mpi.startup import mpi_settings
mpi_start.rank_without_horovod()
(library,) = mpi_settings.mpi_libraries(Path("/proc/self/maps").read_text())
copy = f"{tmp_path}/{{os.getpid()}}/" + os.path.basename(library)
os.mkdir(os.path.dirname(copy))
shutil.copy(library, copy)
ctypes.CDLL(copy)
"""
    code, output = run(tmp_path, second + CATCHING, *ranks(2))
    assert code == 2, output
    assert output.count("error: two MPI libraries in one process") == 1, output


DIFFERENT = {
    "a version": (
        "host_facts.version = lambda name, real=host_facts.version: '1.0' if name == 'numpy' else real(name)",
        r"numpy is .* but 1\.0 on rank 1",
    ),
    "a file": (
        "host_facts.code = lambda: {'pushreduce/a.py': str(rank)}",
        "pushreduce/a.py differs between rank 0 .* and rank 1",
    ),
    "a variable": (
        "os.environ['HOROVOD_FUSION_THRESHOLD'] = '7'",
        "HOROVOD_FUSION_THRESHOLD is .* but 7 on rank 1",
    ),
    "a setting": ("settings['--seed'] = '7'", "--seed is 0 .* but 7 on rank 1"),
    "a clock": ("time.time = lambda: 1e10", "the clock of rank 1"),
}


def test_ranks_that_differ_are_refused_before_horovod_starts(tmp_path: Path) -> None:
    """The cases run in turn in one job, because all ranks raise the error and their state stays unchanged."""
    body = f"""
import importlib
from pushreduce.communication.runtime import host_facts
rank = mpi_start.rank_without_horovod()
for name, (change, _) in {DIFFERENT!r}.items():
    settings, clock, environment = {{"--seed": "0"}}, time.time, dict(os.environ)
    if rank == 1 or name == "a file": exec(change)
    try:
        connection.start(quiet=True, settings=settings)
    except connection.StartupError as error:
        if rank == 0: say(f"{{name}}: {{error}}")
    time.time = clock
    os.environ.clear()
    os.environ.update(environment)
    importlib.reload(host_facts)
assert "horovod" not in sys.modules
host_facts.torch_of_horovod = lambda: "1.13.1"
connection.connect()
"""
    code, output = run(tmp_path, body, *ranks(2))
    assert code == 2, output
    for name, (_, refusal) in DIFFERENT.items():
        assert re.search(f"{name}: {refusal}", output), output
    assert "error: Horovod cannot be loaded (it was built for torch 1.13.1, and " in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code"), [("OSError('libcat.so: cannot open')", 2), ("KeyError('libcat')", 1)]
)
def test_a_failure_while_starting_on_one_rank_ends_all(tmp_path: Path, error: str, code: int) -> None:
    """The cases are a library that is missing on one host, and an unexpected exception."""
    exit_code, output = run(
        tmp_path,
        f"""
rank = mpi_start.rank_without_horovod()
class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == "horovod.torch" and rank == 1: raise {error}
sys.meta_path.insert(0, Finder())
connection.connect()
""",
        *ranks(2),
    )
    assert exit_code == code, output
    assert "libcat" in output
