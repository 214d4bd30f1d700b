"""Keeps a stopped job's states on this machine, so that it can resume on any hosts.

The folder in this machine's `.pushreduce/` decides: a stop fetches it, a start sends it, and deleting it starts the job
afresh.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.agent.options import state_folder_of
from pushreduce.run.directory.entries import OWN_FOLDER
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper import files
from pushreduce.run.ssh.helper.files import Stamp
from pushreduce.run.ssh.helper.server import WORK
from pushreduce.run.ssh.helper.wire import Wire
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.ledger import Ledger, Start, StatePair, UnfinishedJob
from pushreduce.run.ssh.messages import Command


def key_of(command: Command) -> str:
    """Returns a command's key in `Ledger.jobs`. It depends on no host, and not on the path of the directory."""
    return state_folder_of(command.words, command.seed)


def job_of(command: Command, ledger: Ledger) -> UnfinishedJob:
    """Returns the command's job. A new one gets the folder that it would have here without --ssh."""
    try:
        words = command.words_here()
    except UsageError:
        words = command.words  # Only the hosts need the program.
    return ledger.jobs.setdefault(key_of(command), UnfinishedJob(state_folder_of(words, command.seed)))


def path_of(job: UnfinishedJob) -> Path:
    return Path(OWN_FOLDER, job.state_folder)


def forget_if_deleted(job: UnfinishedJob, ledger: Ledger) -> bool:
    """Returns whether the user has deleted the job's states here. The hosts' then count as deleted too."""
    if not job.has_state_here or _states_here(job):
        return False
    _outdate(job, ledger)
    return True


def warn_if_not_resumed(
    job: UnfinishedJob, command_id: str, hosts: Sequence[Host], ledger: Ledger, display: Display
) -> None:
    """Says why a job starts afresh although an earlier start has been stopped."""
    last_start = ledger.last_start
    if last_start is None or job.last_start_id or path_of(job).exists():
        return
    with_states = [other for other in ledger.jobs.values() if path_of(other).exists()]
    of_command = [other for other in with_states if other.command_id == command_id]
    of_last_start = [other for other in with_states if other.last_start_id == last_start.start_id]
    if stopped := next(iter(of_command + of_last_start), None):
        is_same_command = stopped.command_id == command_id
        change = "a configuration file has changed" if is_same_command else "the command differs"
        display.say(
            f"warning: this job starts afresh and does not resume the stopped one, because {change}. The stopped "
            f"job's state stays in {path_of(stopped)}"
        )
    # Version 0.6.0 has left the states on the hosts alone.
    has_its_hosts = any(host.report.start_id == last_start.start_id for host in hosts)
    if not last_start.job_key and ledger.stopped_command_id == command_id and not has_its_hosts:
        display.say("warning: this job starts afresh, because no listed host has the state of its last stop")


def fetch(hosts: Sequence[Host], start: Start, ledger: Ledger, display: Display) -> None:
    """Fetches the newest states that a start has left on those of its hosts that answer."""
    job = ledger.jobs.get(start.job_key)
    if job is None or job.last_start_id != start.start_id:
        return
    states = {host: _states_on(host, job) for host in hosts if host.is_connected}
    holders = [host for host in states if states[host]]
    if not holders:
        return
    source = max(holders, key=lambda host: (_progress(host), host.report.is_first))
    known = source.record.states.get(job.state_folder)
    has_nothing_new = known is not None and known.there == states[source]
    has_left_early = source.report.num_rounds < job.num_rounds_here
    if _states_here(job) and (has_nothing_new or has_left_early):
        return  # The states here are at least as new.
    if not source.target.is_local:
        _receive(source, job, states[source], display)
    job.has_state_here = True
    job.num_rounds_here = source.report.num_rounds
    for host in holders:
        if _progress(host) == _progress(source):
            host.record.states[job.state_folder] = StatePair(_states_here(job), states[host])
    ledger.save()


def finish(source: Host, start: Start, ledger: Ledger) -> None:
    """Forgets a job that has finished on `source`. Only the states that that host has kept stay here."""
    job = ledger.jobs.get(start.job_key)
    if job is None or job.last_start_id != start.start_id:
        return
    kept = _states_on(source, job)
    for name in _states_here(job).keys() - kept.keys():
        (path_of(job) / name).unlink()
    if not kept:
        shutil.rmtree(path_of(job), ignore_errors=True)  # Most jobs have never had the folder here.
    _outdate(job, ledger)
    del ledger.jobs[start.job_key]


def send(host: Host, job: UnfinishedJob, display: Display) -> None:
    """Gives a host the job's states, unless its own are from the same stop."""
    record = host.record
    here = _states_here(job)
    there = _states_on(host, job)
    is_outdated = job.state_folder in record.outdated_states
    is_incomplete = there.keys() < here.keys()
    # States that version 0.6.0 has left on the host may be newer than those here.
    known = record.states.get(job.state_folder, None if is_incomplete else StatePair(here, there))
    if is_outdated or (here and known != StatePair(here, there)):
        count_bytes = display.progress(host.label, "copying the state", _num_bytes(here))

        def send_files(wire: Wire) -> None:
            for name in here:
                files.send(wire, path_of(job) / name, count_bytes)

        host.connection.ask("remove", _part_of(job), ["."])
        if here:
            host.connection.ask("store", _part_of(job), [], list(here), transfer=send_files)
        there = _states_on(host, job)
    record.states[job.state_folder] = StatePair(here, there)
    record.outdated_states.discard(job.state_folder)
    if here:
        job.has_state_here = True


def _receive(host: Host, job: UnfinishedJob, states: dict[str, Stamp], display: Display) -> None:
    count_bytes = display.progress(host.label, "fetching the state", _num_bytes(states))
    files.remove_partial_files(path_of(job))

    def receive_files(wire: Wire) -> None:
        for name in states:
            files.receive(wire, path_of(job) / name, count_bytes)

    host.connection.ask("load", _part_of(job), list(states), transfer=receive_files)


def _outdate(job: UnfinishedJob, ledger: Ledger) -> None:
    job.has_state_here = False
    job.last_start_id = ""
    for record in ledger.records.values():
        if record.states.pop(job.state_folder, None) is not None:
            record.outdated_states.add(job.state_folder)


def _progress(host: Host) -> tuple[int, bool, bool]:
    """Returns what orders the hosts by the age of their states. A killed or failed one may not have saved."""
    report = host.report
    return report.num_rounds, report.exit_code is not None, report.error is None


def _part_of(job: UnfinishedJob) -> str:
    return f"{WORK}/{path_of(job)}"


def _states_here(job: UnfinishedJob) -> dict[str, Stamp]:
    return _only_states(files.stamps_below(path_of(job)))


def _states_on(host: Host, job: UnfinishedJob) -> dict[str, Stamp]:
    return _states_here(job) if host.target.is_local else _only_states(host.stamps(_part_of(job)))


def _only_states(stamps: dict[str, Stamp]) -> dict[str, Stamp]:
    """Leaves out the files that are being written, which are hidden, and any name that could lead elsewhere."""
    return {name: stamp for name, stamp in stamps.items() if re.fullmatch(r"\w[\w.-]{0,200}", name, re.ASCII)}


def _num_bytes(stamps: dict[str, Stamp]) -> int:
    return sum(stamp.size for stamp in stamps.values())
