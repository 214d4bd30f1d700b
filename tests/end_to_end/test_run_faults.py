"""Faults that must cost a job of `pushreduce run` no work. The script only talks to its agent, so it starts at once."""

import re

import pytest
import test_run
from test_run import await_text, finish, hosts  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.cold]

SCRIPT = """
import os, sys, time
from pathlib import Path
from pushreduce.communication.interface.agent_messages import Ending, Failed, TimeLeft, UsesStates
from pushreduce.communication.runtime.agent import client

agent = client()
agent.resumption = os.environ.get("RESUMPTION", "on demand")
state = Path(agent.assignment.folder, Path("version").read_text())

def save():
    state.parent.mkdir(parents=True, exist_ok=True)
    state.touch()

agent.save = save if agent.resumption == "on demand" else None
group = agent.next_rendezvous()
agent.tell(UsesStates([state.name]))
if Path(f"fails_among_{len(group.hosts)}").exists():
    agent.end_with(Failed("error: the disk is full", 2, is_printed=False), 2)
if not Path(f"stalls_among_{len(group.hosts)}").exists():
    agent.tell(TimeLeft(1e6))
print(f"training among {len(group.hosts)}, resumed: {state.exists()}", flush=True)
while Path("hold").exists():
    agent.stop_if_interrupted()
    if Path("reset").exists():
        if not Path("reset").read_text():
            Path("reset").unlink()
        agent.stop_after_broken_connection("Connection reset by peer")
    time.sleep(0.02)
agent.tell(Ending())
"""


@pytest.fixture
def disks(hosts):  # noqa: F811
    """The hosts' folders, in which the script trains until the file `hold` is removed."""
    folders = [hosts.disk(host) for host in range(2)]
    for folder in folders:
        (folder / "script.py").write_text(SCRIPT)
        (folder / "version").write_text("first")
        (folder / "hold").touch()
    return folders


def start_both(hosts):  # noqa: F811
    jobs = hosts.start_both("script.py")
    for job in jobs:
        await_text(job, "training among 2")
    return jobs


@pytest.mark.parametrize("failing", [1, 0], ids=["newcomer", "first host"])
def test_an_error_before_a_newcomers_first_step_only_leaves_it_out(hosts, disks, failing):  # noqa: F811
    (disks[failing] / "fails_among_2").touch()
    (disks[1] / "stalls_among_2").touch()
    first = hosts.start(0, "--min-hosts", "1", "script.py")
    await_text(first, "training among 1")
    assert "the disk is full" in finish([hosts.start(1, "script.py")], 2)[0]
    await_text(first, "training among 1, resumed: True")
    (disks[0] / "hold").unlink()
    assert re.search(r"127.0.0.1:\d+ is left out, because .*the disk is full", finish([first])[0])


def test_a_hosts_own_error_shows_again_without_the_newcomer(hosts, disks):  # noqa: F811
    (disks[1] / "stalls_among_2").touch()
    first = hosts.start(0, "--min-hosts", "1", "script.py")
    await_text(first, "training among 1")
    for size in (1, 2):
        (disks[0] / f"fails_among_{size}").touch()
    output, _ = finish([first, hosts.start(1, "script.py")], 2)
    assert output.splitlines()[-1] == "error: the disk is full"


def test_a_broken_connection_restarts_the_job_until_it_breaks_too_often(hosts, disks, monkeypatch):  # noqa: F811
    without_wait = "from pushreduce.run.agent import script\nscript._SECONDS_TO_LEARN_CAUSE = 0"
    monkeypatch.setattr(test_run, "WITHOUT_COST", without_wait + test_run.WITHOUT_COST)
    jobs = start_both(hosts)
    (disks[1] / "reset").touch()
    for job in jobs:
        await_text(job, "training among 2, resumed: True")
    (disks[1] / "reset").write_text("for good")
    for output in finish(jobs, 1):
        assert "have broken 3 times within an hour (Connection reset by peer)" in output


def test_a_stopped_jobs_state_outlasts_the_edited_job(hosts, disks):  # noqa: F811
    for version in ("first", "edited"):
        (disks[0] / "version").write_text(version)
        job = hosts.start(0, "--min-hosts", "1", "script.py")
        await_text(job, "training among 1, resumed: False")
        job.terminate()
        assert "stopped. The same command resumes" in finish([job], 143)[0]
    (disks[0] / "hold").unlink()
    (output,) = finish([hosts.start(0, "--min-hosts", "1", "script.py")])
    (kept,) = disks[0].glob(".pushreduce/*/*")
    assert kept.name == "first"
    assert f"stays in .pushreduce/{kept.parent.name}" in output


def test_after_a_signal_no_host_says_that_the_script_cannot_resume(hosts, disks, monkeypatch):  # noqa: F811
    monkeypatch.setenv("RESUMPTION", "none")
    first, second = start_both(hosts)
    first.terminate()
    for output in finish([first], 143) + finish([second], 2):
        assert "If the script loads its own checkpoints, the same command resumes" in output
        assert "--script-resumes" not in output
