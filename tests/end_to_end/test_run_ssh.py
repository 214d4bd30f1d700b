"""`pushreduce run --ssh` with a stand-in for ssh, which gives each host a home. `multi_host` has a real sshd."""

import json
import os
import shlex
import shutil
import signal
import sys
import time

import psutil
import pytest
from launch import Job, with_warm_workers
from test_run import SCRIPTS, SECONDS, await_text, finish

from experiments.harness.warm_start import TRAINER_VARIABLES

SSH = """#!/bin/sh
[ "$1" != -G ] || exec echo hostname 127.0.0.1
while [ $# -gt 2 ]; do shift; done
cd "$(dirname "$0")/$1" || exit 255
[ ! -e refusal ] || { cat refusal >&2; exit 255; }
echo $$ >connection
echo "A login script greets you."
exec env -i HOME="$PWD" PATH="$PATH" OMP_NUM_THREADS=1 SSH_CONNECTION="127.0.0.1 1 127.0.0.1 22" sh -c "exec $2"
"""
NVIDIA_SMI = """#!/bin/sh
case "$HOME" in */b) echo "Driver/library version mismatch"; exit 18;; esac
echo "GPU 0: NVIDIA L4 (UUID: GPU-1)"
"""
WITH_LEASE = """
import os, shutil
from pushreduce.cli.main import main
from pushreduce.run.ssh import installation, routes, supervisor

def copy_with_bytecode(host, copy_code=installation._copy_code):
    copy_code(host)
    # Compiling the code on each new host would take longer than most jobs. Python checks that the bytecode fits.
    copy = os.path.join(host.facts.folder, installation.CODE, "pushreduce")
    for cache in installation._PACKAGE.rglob("__pycache__"):
        destination = os.path.join(copy, cache.relative_to(installation._PACKAGE))
        shutil.copytree(cache, destination, ignore=shutil.ignore_patterns("*.pyc.*"), dirs_exist_ok=True)

installation._copy_code = copy_with_bytecode
routes.DEFAULT_PORT = 0  # With the usual port, tests that run at the same time would race.
supervisor.LEASE_SECONDS = {}
main()
"""


def ssh_with_warm_workers():
    """Returns a stand-in for ssh on whose hosts the script starts warm. Its caches are not in the hosts' homes."""
    variables = with_warm_workers(TRAINER_VARIABLES | {"PYTHONPATH": ""})
    return SSH.replace(
        "env -i", "env -i " + shlex.join(f"{name}={value}" for name, value in variables.items())
    )


class Terminal:
    """A working directory with a script, and the homes of the hosts a and b."""

    def __init__(self, folder):
        self.folder = folder
        self.work = folder / "my work"
        self.hold = folder / "hold"
        self.jobs = []
        for each in (self.work, folder / "a", folder / "b"):
            each.mkdir()
        (folder / "ssh").write_text(SSH)
        (folder / "ssh").chmod(0o755)
        shutil.copy(SCRIPTS / "without_torch.py", self.work / "script.py")

    def start(self, *words, lease_seconds=60, **variables):
        command = [sys.executable, "-c", WITH_LEASE.format(lease_seconds), "run", "--ssh", *words]
        variables["PATH"] = f"{self.folder}:{os.path.dirname(sys.executable)}:{os.defpath}"
        self.jobs.append(Job(command, self.work, variables, self.folder / f"{len(self.jobs)}.log"))
        return self.jobs[-1]

    def run(self, *words, exit_code=0, **variables):
        return finish([self.start(*words, **variables)], exit_code)[0]

    def held(self, hosts="a,b"):
        return [hosts, "script.py", "--hold", str(self.hold)]

    def start_held(self, **keywords):
        self.hold.touch()
        job = self.start(*self.held(), **keywords)
        for host in "ab":
            await_text(job, f"{host}: training speed-up 1.50, 50% of each batch, waiting 25% of the time")
        return job

    def copy_on(self, host):
        (folder,) = (self.folder / host).glob(f".pushreduce-jobs/*/{host}/work")
        return folder

    def processes_on(self, host):
        """Returns the helper, the agent and the script of a host."""
        home = str(self.folder / host)
        return [each for each in psutil.process_iter(["cwd"]) if (each.info["cwd"] or "").startswith(home)]

    def await_idle_hosts(self):
        deadline = time.monotonic() + SECONDS
        while self.processes_on("a") or self.processes_on("b"):
            assert time.monotonic() < deadline
            time.sleep(0.1)


@pytest.fixture
def terminal(tmp_path):
    yield (terminal := Terminal(tmp_path))
    for job in terminal.jobs:
        job.kill()
    for process in terminal.processes_on("a") + terminal.processes_on("b"):
        process.kill()


def test_a_laptop_starts_two_hosts_and_gets_the_results(terminal):
    words = ["a b", "it's", '"; touch oops; $(touch oops)', ""]
    words += ["--on-rank-1", "Path.home().joinpath('model').write_text('outside')"]
    output = terminal.run("a,b", "--env", "NAMED", "script.py", *words, NAMED="a 'b'", UNNAMED="c")
    assert (terminal.work / f"from-b{terminal.folder}/b/model").read_text() == "outside"
    assert output.count("working with 2") == 1
    seen = json.loads((terminal.work / "out/seen.json").read_text())
    assert (seen["arguments"], seen["rank"]) == (words, 0)
    assert seen["variables"]["NAMED"] == "a 'b'"
    assert not {"UNNAMED", "PUSHREDUCE_SECRET"} & seen["variables"].keys()
    assert sorted(os.listdir(terminal.folder / "a")) == [".pushreduce-jobs", "connection"]
    terminal.await_idle_hosts()


@pytest.mark.slow
def test_a_failing_nvidia_smi_is_named_with_its_host_and_the_job_goes_on(terminal):
    program = terminal.folder / "nvidia-smi"
    program.write_text(NVIDIA_SMI)
    program.chmod(0o755)
    output = terminal.run("a,b", "script.py")
    assert output.count("warning: b has an nvidia-smi that fails (Driver/library version mismatch)") == 1
    assert output.count("on a with 1 x NVIDIA L4, and on b with an unknown device (nvidia-smi fails)") == 1


@pytest.mark.slow
def test_deleted_results_are_deleted_on_the_hosts_even_if_they_are_ignored(terminal):
    (terminal.work / ".pushreduceignore").write_text("out/")
    terminal.run("localhost,b", "script.py")
    shutil.rmtree(terminal.work / "out")
    terminal.run("localhost,b", "script.py", "--on-rank-1", "assert not os.path.exists('out')")


@pytest.mark.slow
def test_ctrl_c_saves_on_all_hosts_and_the_same_command_resumes(terminal):
    job = terminal.start_held()
    assert "another job" in terminal.run(*terminal.held(), exit_code=2)
    os.killpg(job.pid, signal.SIGINT)
    assert "The same command resumes" in finish([job], 130)[0]
    terminal.await_idle_hosts()
    assert all(any(terminal.copy_on(each).glob(".pushreduce/*/num_saves")) for each in "ab")
    terminal.hold.unlink()
    assert "working with 2 after 1 saves" in terminal.run(*terminal.held())


@pytest.mark.slow
def test_a_dropped_connection_restarts_nothing_and_a_wiped_host_joins_again(terminal):
    job = terminal.start_held()
    os.kill(int((terminal.folder / "a/connection").read_text()), signal.SIGKILL)
    await_text(job, "a answers again")
    assert job.output.count("working with") == 1
    (refusal := terminal.folder / "a/refusal").write_text("No route to host")
    for each in terminal.processes_on("a"):
        each.kill()
    await_text(job, "working with 1 after 1 saves")
    shutil.rmtree(terminal.folder / "a/.pushreduce-jobs")
    refusal.unlink()
    await_text(job, "working with 2 after 2 saves")
    terminal.hold.unlink()
    assert "the job has finished" in finish([job])[0].splitlines()[-1]
    assert json.loads((terminal.work / "out/seen.json").read_text())["rank"] == 0
    assert json.loads((terminal.work / "out/seen.json.from-a").read_text())["rank"] == 1


@pytest.mark.slow
def test_the_hosts_save_and_stop_without_their_terminal(terminal):
    os.kill(terminal.start_held(lease_seconds=10).pid, signal.SIGKILL)
    terminal.await_idle_hosts()
    assert all(any(terminal.copy_on(each).glob(".pushreduce/*/num_saves")) for each in "ab")
    (terminal.copy_on("a") / "checkpoint").write_bytes(bytes(100_000))
    terminal.hold.unlink()
    hosts, *script = terminal.held()
    assert "working with 2 after 1 saves" in terminal.run(hosts, "--max-copy-gb", "0.00005", *script)


@pytest.mark.slow
def test_the_results_of_a_job_that_finished_unseen_come_with_the_next_start(terminal):
    os.kill(terminal.start_held().pid, signal.SIGKILL)
    terminal.hold.unlink()
    terminal.await_idle_hosts()
    assert "working with" not in terminal.run(*terminal.held(), exit_code=2)
    assert (terminal.work / "out/model").read_text() == "trained"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "parts"),
    [
        ("1 / 0", ["b | ZeroDivisionError", "error: on b, "]),
        ("import absent", ["error: b lacks absent", "ssh b ", "-m pip install PACKAGE"]),
    ],
)
def test_an_error_on_another_host_is_shown_once_with_its_name(terminal, statement, parts):
    terminal.hold.touch()
    output = terminal.run(*terminal.held("localhost,b"), "--on-rank-1", statement, exit_code=1)
    assert all(each in output for each in parts), output
    assert output.count("error: ") == 1
    terminal.await_idle_hosts()


def test_each_unusable_host_gets_one_line_before_anything_is_copied(terminal):
    refusals = {
        "far": "ssh: connect to host far port 22: Connection timed out",
        "locked": "root@locked: Permission denied (publickey).",
        "new": "Host key verification failed.",
    }
    for host, text in refusals.items():
        (terminal.folder / host).mkdir()
        (terminal.folder / host / "refusal").write_text(text)
    output = terminal.run("a,b,far,locked,new", "--python", "b=/no such/python", "script.py", exit_code=2)
    causes = ["b has no Python", "Connection timed out", "locked refuses your key", "host key of new"]
    assert all(cause in line for cause, line in zip(causes, output.splitlines()[1:], strict=True)), output
    assert not any(terminal.folder.glob("a/*/*/*/work"))
