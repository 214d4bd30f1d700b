"""Which states `run --ssh` fetches and sends, with real helpers on this machine."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from test_ssh_results import job_on

from pushreduce.communication.interface.agent_messages import Failed
from pushreduce.run.agent.options import state_folder_of
from pushreduce.run.ssh import detached_agent, states
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.ledger import Start, UnfinishedJob

__all__ = ["job_on"]
DISPLAY = Display(["a", "b"])
START = Start("first", "command", job_key="key")
STATE = Path(".pushreduce/states/model")


@pytest.fixture
def job(job_on):
    """A job on two hosts, which have got a state from this machine."""
    job = job_on("a,b")
    job.unfinished = job.ledger.jobs["key"] = UnfinishedJob("states")
    STATE.parent.mkdir()
    STATE.write_text("sent")
    for host in job.hosts:
        states.send(host, job.unfinished, DISPLAY)
    job.ledger.begin(START, [host.record for host in job.hosts])
    return job


def test_a_host_that_has_saved_nothing_does_not_replace_a_later_state(job):
    STATE.write_text("saved by localhost")
    states.fetch(job.hosts, START, job.ledger, DISPLAY)
    assert STATE.read_text() == "saved by localhost"


def test_a_host_that_has_left_early_does_not_replace_the_fetched_state(job):
    lost = job.hosts[1]
    lost.report = replace(lost.report, num_rounds=1)
    job.write(0, {STATE: "latest"})
    job.write(1, {STATE: "older"})
    states.fetch(job.hosts, START, job.ledger, DISPLAY)
    states.fetch([lost], START, job.ledger, DISPLAY)
    assert STATE.read_text() == "latest"


def test_the_state_comes_from_a_host_that_has_not_failed(job):
    failed, stopped = job.hosts
    failed.report = replace(failed.report, exit_code=1, error=Failed("full disk", 1, is_printed=False))
    stopped.report = replace(stopped.report, exit_code=130)
    job.write(1, {STATE: "latest"})
    states.fetch(job.hosts, START, job.ledger, DISPLAY)
    assert STATE.read_text() == "latest"


def test_deleting_a_state_that_has_only_been_sent_deletes_the_hosts_copies(job):
    STATE.unlink()
    assert states.forget_if_deleted(job.unfinished, job.ledger)
    states.send(job.hosts[0], job.unfinished, DISPLAY)
    assert not Path(job.hosts[0].facts.folder, "work", STATE).exists()


def test_deleting_a_state_that_a_finished_job_has_kept_deletes_the_hosts_copies(job):
    states.finish(job.hosts[0], START, job.ledger)
    STATE.unlink()
    states.send(job.hosts[0], UnfinishedJob("states"), DISPLAY)
    assert not Path(job.hosts[0].facts.folder, "work", STATE).exists()


def test_a_finished_job_leaves_here_only_the_states_that_its_host_has_kept(job):
    STATE.with_name("of_finished_job").touch()
    states.finish(job.hosts[0], START, job.ledger)
    assert list(STATE.parent.iterdir()) == [STATE]


def test_an_interrupted_copy_of_several_states_is_completed(job):
    host = job.hosts[0]
    host.record.states.clear()
    second = STATE.with_name("of_second_call")
    second.touch()
    states.send(host, job.unfinished, DISPLAY)
    assert Path(host.facts.folder, "work", second).exists()


@pytest.mark.parametrize("older", ["own", "sent"])
def test_a_state_of_version_0_6_0_replaces_only_an_older_one(tmp_path, older):
    paths = {"own": tmp_path / state_folder_of(["script"], 0) / "model", "sent": tmp_path / "states/model"}
    for name, path in paths.items():
        path.parent.mkdir()
        path.write_text("older" if name == older else "newer")
    os.utime(paths[older], (0, 0))
    detached_agent._take_over_states(SimpleNamespace(folder=tmp_path / "states", words=["script"], seed=0))
    assert paths["sent"].read_text() == "newer"
    assert not paths["own"].exists()
