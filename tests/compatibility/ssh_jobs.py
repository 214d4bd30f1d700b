"""Jobs that `pushreduce run --ssh` has left unfinished on two hosts. A stand-in for ssh gives each host a home.

`record_release.py` starts them with a release, and the tests continue them with this tree. The job `stopped` is one of
`unchanged_jobs.py` after SIGTERM. The job `unfetched` has `--ddp`, and has finished after its terminal was killed.

A stored job has the working directory with its `.pushreduce/ssh/` in `terminal/`, and the homes in `a/` and `b/`. Of a
host's folder, it has the copy of the directory and the agent's last report, but no logs and no copy of pushreduce.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ddp_jobs
import psutil
import torch
import unchanged_jobs
from stopped_jobs import start_command
from test_run_ssh import ssh_with_warm_workers
from unchanged_jobs import (
    HELD_STEP,
    HERE,
    SECONDS,
    VARIABLES,
    outputs_of,
    released_folder,
    steps_in,
    wait_for,
)

HOSTS = ("a", "b")
TERMINAL = "terminal"
LEDGER = Path(TERMINAL, ".pushreduce", "ssh", "ledger.json")
UNCHANGED_CASE = "allreduce"
WORDS = {
    "stopped": ["--algorithm", "allreduce", *unchanged_jobs.script_words(UNCHANGED_CASE)],
    "unfetched": ["--ddp", "--algorithm", "allreduce", ddp_jobs.PROGRAM],
}
NOTES = "notes.txt"
"""A file of the user's that no script reads."""
_STATES = Path(".pushreduce", "states")
"""The stored name of a folder of states of 3b9355a, whose real name depends on the path of Python.

Later releases have the name in their ledger.
"""
ON_FREE_PORTS = """
from pushreduce.cli.main import main
from pushreduce.run.ssh import routes
routes.DEFAULT_PORT = 0
main()
"""
"""The command. With the usual port, it would race with other tests of `--ssh` that run at the same time."""


def folders_on_hosts(root: Path) -> list[Path]:
    """Returns the job's folder on each host, and fails if a host has got a second one."""
    folders = sorted(root.glob("*/.pushreduce-jobs/*/*"))
    assert [folder.name for folder in folders] == list(HOSTS), folders
    return folders


def _processes_on_hosts(root: Path) -> list[psutil.Process]:
    homes = [root / host for host in HOSTS]
    return [
        process
        for process in psutil.process_iter(["cwd"])
        if any(Path(process.info["cwd"] or "/").is_relative_to(home) for home in homes)
    ]


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@contextmanager
def running(case: str, root: Path) -> Iterator[Any]:
    """Starts the command in the working directory in `root`, and yields its job."""
    (root / "ssh").write_text(ssh_with_warm_workers())
    (root / "ssh").chmod(0o755)
    for host in HOSTS:
        (root / host).mkdir(exist_ok=True)
    options = ["--ssh", ",".join(HOSTS), "--python", sys.executable]
    options += ["--env", "HF_HUB_OFFLINE", "--env", "CUDA_VISIBLE_DEVICES"]
    command = [sys.executable, "-c", ON_FREE_PORTS, "run", *options, *WORDS[case]]
    variables = VARIABLES | {"PATH": f"{root}{os.pathsep}{os.defpath}"}
    try:
        with start_command(command, log=root / "log", cwd=root / TERMINAL, env=variables) as job:
            yield job
    finally:
        for process in _processes_on_hosts(root):  # The agents are no descendants of the terminal.
            process.kill()


def _release_hold(root: Path, name: str) -> None:
    for folder in (root / TERMINAL, *(folder / "work" for folder in folders_on_hosts(root))):
        (folder / name).unlink()


def _stop(root: Path) -> None:
    unchanged_jobs.save_files(root / TERMINAL)
    (root / TERMINAL / NOTES).write_text("The user deletes this before the next start.")
    hold = f"hold{HELD_STEP}"
    (root / TERMINAL / hold).touch()
    with running("stopped", root) as job:
        wait_for([job], f"step {HELD_STEP} done")
        job.terminate()
        for host in HOSTS:
            wait_for([job], f"{host}: stopping")
        _release_hold(root, hold)
        outputs_of([job], 128 + signal.SIGTERM)


def _finish_unseen(root: Path) -> None:
    (root / TERMINAL).mkdir(parents=True)
    shutil.copy(HERE / ddp_jobs.PROGRAM, root / TERMINAL)
    (root / TERMINAL / "hold").touch()
    with running("unfetched", root) as job:
        wait_for([job], "ready to train")
        os.kill(job.pid, signal.SIGKILL)
        _release_hold(root, "hold")
        _wait_until(lambda: not _processes_on_hosts(root))


def _set_directory(root: Path, directory: str) -> None:
    """Changes the absolute path of the working directory in its ledger, which would otherwise count as a copy's."""
    ledger = json.loads((root / LEDGER).read_text())
    ledger["directory"] = directory
    (root / LEDGER).write_text(json.dumps(ledger))


def _renew_stamps(root: Path) -> None:
    """Gives the ledger the inodes' times of the restored copies, which would otherwise count as the hosts' own."""
    ledger = json.loads((root / LEDGER).read_text())
    for folder in folders_on_hosts(root):
        record = ledger["records"][f"~/{folder.relative_to(root / folder.name)}"]
        for name in record.get("mirrored_files") or ():
            if (path := folder / "work" / name).exists():
                status = path.stat()
                record["mirrored_files"][name] = [status.st_size, status.st_ctime_ns, status.st_ino]
    (root / LEDGER).write_text(json.dumps(ledger))


def _store(root: Path, target: Path) -> None:
    without_caches = shutil.ignore_patterns("__pycache__")
    shutil.copytree(root / TERMINAL, target / TERMINAL, ignore=without_caches)
    _set_directory(target, TERMINAL)
    for folder in folders_on_hosts(root):
        copy = target / folder.relative_to(root)
        shutil.copytree(folder / "work", copy / "work", ignore=without_caches)
        (copy / "agent").mkdir()
        shutil.copy(folder / "agent" / "report.json", copy / "agent")
    for job in json.loads((target / LEDGER).read_text())["jobs"].values():
        for state in target.rglob(f".pushreduce/{job['state_folder']}/*"):
            unchanged_jobs.remove_path_of_python(state)


def restore(stored: Path, case: str, root: Path) -> None:
    """Gives the terminal and the hosts in the new folder `root` the disks that the release left."""
    shutil.copytree(stored / case, root)
    _set_directory(root, str((root / TERMINAL).resolve()))
    _renew_stamps(root)
    for work in (folder / "work" for folder in folders_on_hosts(root)):
        if (work / _STATES).exists():
            (work / _STATES).rename(released_folder(work, UNCHANGED_CASE))


def resume(root: Path) -> dict[str, Any]:
    """Runs the command of the stopped job again, and returns the fetched result with the steps that were taken."""
    with running("stopped", root) as job:
        (output,) = outputs_of([job], 0)
    return torch.load(root / TERMINAL / "result.pt") | {"taken": steps_in(output)}


def start_and_resume(stored: Path) -> dict[str, Any]:
    """Keeps both jobs in the new folder `stored`, and returns the result of resuming the stopped one."""
    with tempfile.TemporaryDirectory() as temporary:
        for case, start in (("stopped", _stop), ("unfetched", _finish_unseen)):
            start(Path(temporary, case))
            _store(Path(temporary, case), stored / case)
        restore(stored, "stopped", Path(temporary, "resumed"))
        return resume(Path(temporary, "resumed"))
