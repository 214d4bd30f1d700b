"""The agent, which is the process of `pushreduce run` on one host. It starts the user's script, and watches it.

The hosts that train together are the members of a worker group, on which they agree in a rendezvous. A host's facts
are the values that must be equal on all members, such as the seed. Its states are the training states that its script
has saved in order to resume. If a partition splits the job, `quorum` decides which side may upload the model.

An error such as an exception fails the script, since another start would only repeat it. After a crash, in which one of
its processes is killed, another start may succeed, and so it may after a broken connection between ranks. A member that
stays out of reach counts as lost. A host that joins a running job is on probation until it has completed a step. Any
error in that time leaves it out, and the others start again without it. An error of their own then shows again.

A host's `num_rounds` counts the rendezvous that it has completed, and so is 0 until it has trained. Its
`name` changes with each start of the agent, its `identity` does not, and its `label` names it in messages.
"""

from __future__ import annotations

import os
import signal
import socket
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from pushreduce.algorithms import AUTO
from pushreduce.communication.encrypted.network import EncryptedNetwork
from pushreduce.communication.encrypted.switchboard import RankAddress
from pushreduce.communication.interface.agent_messages import Failed, Interruption, Ready, RendezvousInfo
from pushreduce.communication.runtime import host_facts
from pushreduce.communication.runtime.accounting import age_of_process
from pushreduce.communication.runtime.health import outage
from pushreduce.communication.runtime.job import job_facts
from pushreduce.communication.runtime.local_files import WHAT_DDP_SHARES, different_weights
from pushreduce.run.agent import files, quorum, rendezvous, signal_relay
from pushreduce.run.agent.devices import devices_line
from pushreduce.run.agent.job_folder import JobFolder
from pushreduce.run.agent.options import Options
from pushreduce.run.agent.rendezvous import MAX_FAILURES, GroupMember, HostStatus, WorkerGroup
from pushreduce.run.agent.script import Script, Start
from pushreduce.run.agent.signal_relay import SignalRelay
from pushreduce.run.agent.terminal import MAY_RESUME, Terminal
from pushreduce.run.directory.newest_weights import finished_line
from pushreduce.run.sharing import record
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import BAD_INPUT

_POLL_SECONDS = 0.1
_SECONDS_TO_LOOK_AROUND = 2.0
"""The time that a new agent gives the other hosts to answer, before it acts on who is there."""
_SECONDS_TO_RECONNECT = 8.0
"""The time for which a member may be disconnected before it counts as lost."""
_OUTAGE_SECONDS_IF_RESUMABLE = 10
"""The default time for which the network waits for a silent host, if the script can resume.

It is short, because a host that has lost power cannot be told from a link that is briefly down. The others go on
without that host, and take it in again if it answers.
"""
_SECONDS_TO_TELL_OTHERS = 5.0
"""The longest time for which a failed agent stays, so that the others can read its error."""
_SECONDS_TO_EXPLAIN = 10.0
"""The time after which a ready host tells the user that it is waiting for the others."""
_SECONDS_TO_FORGIVE = 3600.0
"""The time after which a crash or a loss no longer counts against a host."""
_SECONDS_TO_FIND_JOB = 12.0
"""The time for which a host that has left a running job looks for that job when it is started again."""
_SECONDS_TO_STOP_ALL = 6.0
"""The time that a user who stops the whole job is given to go from one terminal to the next."""
_MAX_ERROR_LENGTH = 20_000
"""The most characters of an error's text that are sent to the other hosts."""
_THIS_HOST = ""
"""The key under which an agent counts the crashes of its own script, beside the identities of other hosts."""
_CONNECTIONS = "connections"
"""The key under which it counts the broken connections between ranks."""

Statuses = Mapping[str, HostStatus]
"""The statuses of the other hosts that can be reached, by the names of their agents."""


class _ExitError(Exception):
    """Ends this host's part in the job. `Agent.run` catches it, shows it, and returns its exit code.

    Args:
        failed: The message for the user, and the exit code.
        ends_job: Whether the hosts that depend on this one end too.
        is_own: Whether the cause is on this host. Otherwise another host has reported it.
    """

    def __init__(self, failed: Failed, *, ends_job: bool, is_own: bool = True) -> None:
        self.failed = failed
        self.ends_job = ends_job
        self.is_own = is_own


class _SignalledError(_ExitError):
    """Ends this host's part in the job because of a signal, such as Ctrl-C."""


@dataclass
class _Stop:
    """The reasons for which a worker group stops. The agent may learn of more while the ranks are saving."""

    reason: str = ""
    """The first reason for a restart or for leaving, as the user was told.

    `Agent._train` interrupts the script in the same tick in which this is set.
    """
    error: _ExitError | None = None
    """The first error of any member's script. It ends the job."""
    has_lost_rank: bool = False
    """Whether some rank will not answer any more, so that the others must save without it."""
    has_blamed_newcomers: bool = False
    """Whether an error has left out the members on probation, and so does not end the job."""

    @property
    def is_due(self) -> bool:
        """Whether the script has to be interrupted."""
        return bool(self.reason) or self.error is not None


def _exit_error(cause: str, *, ends_job: bool = False) -> _ExitError:
    """Returns an error that ends this host and shows `cause`. With `ends_job`, the other hosts end too."""
    return _ExitError(Failed(f"error: {cause}", BAD_INPUT, is_printed=False), ends_job=ends_job)


class Agent:
    """Runs one host's part of the job. The constructor listens on this host's port, or raises UsageError.

    The agents coordinate through their statuses: each publishes its own with `_publish`, and polls the others' with
    `_ticks`. A status names the host's phase (see `rendezvous.Phase`), and each phase belongs to one method:

    | Phase | Method | What the agent does |
    | --- | --- | --- |
    | waiting | `_await_hosts` | It waits until enough hosts can be reached. |
    | loading, ready | `_rendezvous` | It waits for the script to load, and agrees with others on a worker group. |
    | training, stopping | `_train` | It watches the group, and interrupts the script if a host joins or is lost. |
    | finished | `_finish` | It stays while other members need it, and cleans up. |
    | failed | `_announce_end` | It shows the error, and stays until the others have heard of it. |

    After an interruption, the script starts again, and the host is back at loading. Every end other than a finished
    script is raised as an `_ExitError`.

    A newcomer is a host that has not yet been in a worker group. The first host of a group decides whether to restart
    for a newcomer. It is also the one that reports: its script logs to W&B and uploads the model.
    """

    def __init__(self, options: Options, terminal: Terminal | None = None) -> None:
        self._options = options
        self._terminal = terminal or Terminal()
        network = EncryptedNetwork(options.hosts)
        self._network = network
        host_description = [socket.gethostname(), uuid.getnode(), network.entry, os.getcwd()]
        identity = host_facts.digest(ascii(host_description).encode())
        folder = JobFolder(options.folder)
        self._folder = folder
        self._own = HostStatus(
            GroupMember(network.name, attempt_id="0", label=network.label, num_ranks=options.num_ranks),
            identity,
            devices=options.gpus.used_by(options.num_ranks),
            state_folder=os.path.relpath(folder.path) if folder.has_states else "",
            finished_note=os.path.relpath(folder.finished_note) if folder.finished_note.exists() else "",
        )
        """The status of this host, which only `_publish` changes."""
        self._signals: list[int] = []
        """The signals received so far. The first lets the script save, and a second ends it at once."""
        self._seen: dict[str, HostStatus] = {}
        """The last status of every other host that has ever been reached, by the name of its agent."""
        self._seen_at: dict[str, float] = {}
        """The time at which each of those hosts was last present."""
        self._loss_times: defaultdict[str, list[float]] = defaultdict(list)
        """The times at which each other host was lost, by its identity, and at which this host's script crashed."""
        self._partners: set[str] = set()
        """The identities of all hosts with which this one has trained."""
        self._missing_voters: list[quorum.Voter] = []
        """The absent hosts because of which the worker group must not upload."""
        self._last_line = ""
        """The line that `_say` has shown last."""
        self._began_at = time.monotonic() - age_of_process()
        """The time of the user's command, or the last at which this host has waited for the user to start others."""

    def run(self) -> int:
        """Starts the script as often as the job needs, and returns the exit code."""
        for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # A signal that is ignored already, as under nohup, stays ignored.
            if signal.getsignal(signal_number) != signal.SIG_IGN:
                signal.signal(signal_number, lambda received, _: self._signals.append(received))
        if warning := self._options.gpus.warning(self._network.label):
            self._say(warning)
        self._network.patience_seconds = outage.given_seconds() or _OUTAGE_SECONDS_IF_RESUMABLE
        # The network gets no values to compare, because the agents compare their facts in the rendezvous.
        self._network.start(job={}, status_type=HostStatus, background=lambda: None)
        with closing(self._network), tempfile.TemporaryDirectory(prefix="pushreduce-") as socket_folder:
            try:
                self._await_hosts()
                while not self._run_script(os.path.join(socket_folder, "agent")):
                    self._leave_if_signalled()
            except _ExitError as error:
                self._announce_end(error)
                return error.failed.exit_code
        return 0

    def _publish(self, **changes: Any) -> None:
        """Changes fields of this host's status, and sends it to the terminal and the other hosts."""
        status = replace(self._own, **changes)
        # The first status must go out even if it equals the one from the constructor.
        if status != self._own or status.phase == "waiting":
            self._own = status
            self._terminal.show_status(status)
            self._network.publish(status, is_running=status.num_rounds > 0)

    def _ticks(self, script: Script | None = None) -> Iterator[Statuses]:
        """Yields the other hosts' statuses without end: whenever there is news, and at least every `_POLL_SECONDS`.

        Each tick first updates `script`, the terminal and `_seen`. It raises `_ExitError` if the network gives up.
        """
        network = self._network
        while True:
            network.news.clear()
            if script is not None:
                script.update()
                self._publish(files=script.files.current())
                while script.directory and script.directory.lines:
                    self._say(script.directory.lines.popleft())
            self._terminal.update(network, script.utilisation if script else None)
            others = network.statuses()
            for name, status in others.items():
                self._seen[name] = status
                self._seen_at[name] = time.monotonic()
                if script is not None:
                    self._refuse_stale_checkpoint(script, status)
            yield others
            # `refusal` says why the network cannot keep this host in the job. A host that has failed
            # is ending already, and keeps its own error.
            if network.refusal and self._own.phase != "failed":
                raise _exit_error(network.refusal)
            network.news.wait(_POLL_SECONDS)

    def _refuse_stale_checkpoint(self, script: Script, other: HostStatus) -> None:
        """Ends the job if a member has loaded other weights than this host, and the ranks have not compared them."""
        if other.group != self._own.group or job_facts.are_differences_allowed():
            return
        is_due = script.files.is_training or script.has_finished
        if is_due and (name := script.files.stale_checkpoint(other.files)):
            problem = different_weights(name, self._label_of(self._own), self._label_of(other))
            raise _exit_error(f"{problem}. {job_facts.OR_ALLOW}", ends_job=True)

    def _say(self, line: str) -> None:
        """Shows a line unless it repeats the last one, so that a loop may say it on every tick."""
        if line != self._last_line:
            self._last_line = line
            self._terminal.say(line)

    # -- before training -------------------------------------------------------------------------------------------

    def _await_hosts(self) -> None:
        """Waits until enough hosts can be reached, unless all are being started together.

        The script starts only afterwards, because it must know whether it reports, which depends on the other hosts.
        It raises `_ExitError` after a signal, if another host has failed, or if the job seems to be over.
        """
        network = self._network
        began_at = time.monotonic()
        self._publish(position=self._position())
        if self._terminal.is_joint_start:
            return
        for others in self._ticks():
            self._leave_if_signalled()
            self._end_with_failed_host(others)
            if (position := self._position()) != self._own.position:
                self._publish(position=position)
            seconds = time.monotonic() - began_at
            if seconds < _SECONDS_TO_LOOK_AROUND:
                continue
            self._refuse_finished_job(others)
            # `difference` describes a host that answers, but is not accepted because it differs from this one.
            is_alone = not (others or network.difference)
            has_left = self._folder.left_note.exists() and not self._terminal.starts_all_hosts
            if is_alone and self._options.min_hosts > 1 and has_left:
                self._look_for_job_that_was_left(seconds)
            elif not self._lacks_hosts(others):
                return
            self._began_at = time.monotonic()

    def _position(self) -> int:
        """Returns this host's index in the user's list of hosts, or the list's length if it has no known entry.

        A host behind a mapped port learns its entry only when another host connects to it.
        """
        entry = self._network.entry
        return self._network.listed.index(entry) if entry else len(self._network.listed)

    def _refuse_finished_job(self, others: Statuses) -> None:
        """Raises `_ExitError` if one host would resume a job that another has already finished."""
        if reason := rendezvous.finished_before([self._own, *others.values()]):
            raise _exit_error(reason, ends_job=True)

    def _look_for_job_that_was_left(self, seconds: float) -> None:
        """Tells the user that this host is looking for the job that it left. `seconds` is the time spent so far.

        After `_SECONDS_TO_FIND_JOB`, the others have probably finished, so it raises `_ExitError`. It also removes the
        file that notes this host's leaving, so that the next start waits as usual.
        """
        self._say("looking for the hosts that went on when this one left")
        if seconds > _SECONDS_TO_FIND_JOB:
            self._folder.remove_notes()
            raise _exit_error(
                "the job went on after this host had left, and no other host answers now. If the job has finished, "
                "take the model from one of them. Only if they were stopped before its end, start all hosts again"
            )

    def _lacks_hosts(self, others: Statuses) -> bool:
        """Returns whether too few hosts can be reached for the job to begin, and tells the user if so."""
        hosts = rendezvous.active([self._own, *others.values()])
        if len(hosts) >= self._options.min_hosts or rendezvous.has_begun(hosts):
            return False
        if not self._terminal.starts_all_hosts:  # Otherwise the user has no hosts to start.
            # `difference` says how a host that was turned away differs from this one, and what to do.
            self._say(
                f"waiting for {self._options.min_hosts} hosts (--min-hosts), of which {len(hosts)} can be reached. "
                + (self._network.difference or self._advice_for_waiting())
            )
        return True

    def _advice_for_waiting(self) -> str:
        """Returns the sentences that tell the user what to do about the missing hosts."""
        if not self._own.state_folder:
            return f"Run the same command on the others, and open {self._port_to_open()}"
        return (
            "This host has the state of an earlier start. If another has finished the job since, take the model from "
            f"there and stop this command. Only if none has, start the others again, and open {self._port_to_open()}"
        )

    def _port_to_open(self) -> str:
        """Returns the words that tell the user which port to open. That is this host's if it is in the user's list."""
        network = self._network
        if network.entry:
            return f"port {network.port} here"
        return f"the port of {listed(network.listed, 'or')}. This host listens on port {network.port}"

    def _run_script(self, socket_path: str) -> bool:
        """Runs the script once, and returns whether it has finished. Otherwise it has to start again."""
        reports = self._will_report()
        is_restart = self._own.num_rounds > 0
        start = Start(time.monotonic() if is_restart else self._began_at, is_restart)
        with closing(Script(self._options, self._network, socket_path, start, reports=reports)) as script:
            member = replace(self._own.member, attempt_id=script.switchboard.attempt_id)
            self._publish(member=member, phase="loading", reports=reports, group=(), signalled_host="")
            if not self._rendezvous(script):
                return False
            has_finished = self._train(script)
            if has_finished:
                self._finish(script)
            return has_finished

    def _will_report(self) -> bool:
        """Predicts whether this host will be first in its group, and so log and upload for the job.

        If that is wrong, the script has to start again.
        """
        is_first_start = self._own.phase == "waiting"
        # If all hosts start together, this one has not waited for their statuses, so the user's list decides.
        if self._terminal.is_joint_start and is_first_start:
            return self._own.position == 0
        others = rendezvous.active(self._network.statuses().values())
        # The members of a group are sorted by `precedence`, smallest first.
        return all(self._own.precedence < other.precedence for other in others)

    def _rendezvous(self, script: Script) -> bool:
        """Waits until the script is ready and this host is in a worker group, gives out the ranks, and returns True.

        It returns False if the script must start again, because it has crashed or was told wrongly whether it reports.
        It raises `_ExitError` after a signal, if a script has failed, or if this host cannot join the others.
        """
        for others in self._ticks(script):
            self._leave_if_signalled()
            has_begun = rendezvous.has_begun([self._own, *others.values()])
            # The problems of a host that joins late must not end the job of those that train already.
            joins_late = self._own.is_on_probation or (has_begun and not self._own.num_rounds)
            if failure := script.failure:
                raise _ExitError(failure, ends_job=not joins_late)
            if script.has_crashed:
                self._count_crash()
                break
            self._end_with_failed_host(others)
            self._leave_if_unwanted(others)
            self._refuse_finished_job(others)
            if (ready := script.ready) is None:
                continue
            if self._own.phase == "loading":
                self._publish_ready(ready)
            if not joins_late:
                self._end_if_facts_differ(others, has_begun=has_begun)
            proposed = self._proposal(others)
            if proposed and self._is_first_in(proposed) != self._own.reports:
                self._say("the script starts again, because another host reports now")
                break
            self._publish(group=proposed)
            if group := rendezvous.agreed_group(self._own, others):
                self._enter_group(script, group)
                return True
            lacks_hosts = self._lacks_hosts(others)  # If so, it has told the user what this host waits for.
            if not lacks_hosts and not proposed and script.seconds_ready > _SECONDS_TO_EXPLAIN:
                self._say("this host is ready, and waits for the others")
        return False

    def _publish_ready(self, ready: Ready) -> None:
        """Enters the phase "ready", with the facts that the hosts compare and the script's way of resuming."""
        # A loop says so only once it trains, so this remembers what an earlier start of the script has said.
        resumption = "on demand" if self._own.resumption == "on demand" else ready.resumption
        if resumption == "none" and self._options.script_resumes:
            resumption = "checkpoints"  # The user has said that the script loads its own checkpoints.
        self._publish(phase="ready", facts={**self._facts(), **ready.facts}, resumption=resumption)

    def _proposal(self, others: Statuses) -> WorkerGroup:
        """Returns the worker group that this host proposes, or () while it has to wait.

        It refuses a newcomer that has been lost too often, and proposes nothing until that newcomer has left.
        """
        for other in others.values():
            is_newcomer = not other.num_rounds and other.phase == "ready"
            if is_newcomer and (reason := rendezvous.unreliability(self._num_recent_losses(other.identity))):
                self._refuse(other, reason)
                return ()
        return rendezvous.proposal(self._own, others.values(), self._options.min_hosts)

    def _is_first_in(self, group: WorkerGroup) -> bool:
        return group[0] == self._own.member

    def _refuse(self, other: HostStatus, reason: str) -> None:
        """Tells the user and another host why that host is left out."""
        self._say(f"{other.member.label} is left out, because {reason}")
        self._publish(refusals={**self._own.refusals, other.member.attempt_id: reason})

    def _facts(self) -> dict[str, str]:
        """Returns the facts that do not come from the script: pushreduce's code and the command's options."""
        options = self._options
        return {
            job_facts.PUSHREDUCE: host_facts.digest(ascii(sorted(host_facts.code().items())).encode()),
            "--ddp": str(options.is_ddp),
            "--algorithm": options.algorithm or AUTO,
            "--setting": ascii(sorted(options.settings.items())),
            job_facts.SEED: str(options.seed),
            "--script-resumes": str(options.script_resumes),
            "--trusted-network": str(options.trusts_network),
            **options.of_script,
        }

    def _end_if_facts_differ(self, others: Statuses, *, has_begun: bool) -> None:
        """Raises an `_ExitError` that ends the job if another ready host has different facts.

        Once the job has begun, a newcomer's facts are not compared here, so that it cannot end the job.
        """
        for other in others.values():
            if other.phase == "ready" and (other.num_rounds or not has_begun):
                # Both hosts sort the pair alike, and so show the same message.
                pair = sorted([self._own, other], key=lambda status: status.precedence)
                if found := rendezvous.difference(*pair):
                    raise _exit_error(found, ends_job=True)

    def _end_with_failed_host(self, others: Statuses) -> None:
        """Raises the error of another host that has failed, unless that is a newcomer to a job that has begun."""
        has_begun = rendezvous.has_begun([self._own, *others.values()])
        for other in others.values():
            if other.phase == "failed" and (other.num_rounds or not has_begun):
                raise _failure_of(other)

    def _leave_if_unwanted(self, others: Statuses) -> None:
        """Raises `_ExitError` if another host has refused this one, or has finished before this one could join."""
        for other in others.values():
            if reason := other.refusals.get(self._own.member.attempt_id):
                raise _exit_error(f"this host is left out, because {reason}")
            if other.phase == "finished" and not self._own.num_rounds:
                raise _exit_error(
                    f"the job has ended without this host: take the model from {other.member.label}"
                )

    def _enter_group(self, script: Script, group: WorkerGroup) -> None:
        """Enters the phase "training" with an agreed group, and gives the script's processes their ranks.

        Whether the group may upload is settled first, so that a ban is in place before the script goes on.
        """
        known = self._last_statuses()
        members = rendezvous.statuses_of(group, [self._own, *known])
        self._partners.update(status.identity for status in members)
        self._folder.remove_notes()  # They say how an earlier start has ended.
        # The electorate is the last group that could upload. If this group has too few of its hosts, those
        # that are missing may be training elsewhere, and may upload from there.
        electorate, self._missing_voters = rendezvous.election(group, [self._own, *known])
        if self._missing_voters:
            script.upload_ban.impose()
        self._publish(
            phase="training",
            group=group,
            num_rounds=self._own.num_rounds + 1,
            is_on_probation=rendezvous.is_on_probation(self._own, group, members),
            electorate=electorate,
            is_apart=bool(self._missing_voters),
        )
        if self._options.is_ddp and (len(group) > 1 or record.PATH.exists()):
            script.share_directory(group, group.index(self._own.member))
        self._assign_ranks(script, group)
        labels = rendezvous.labels_of(group)
        line = devices_line({label: status.devices for label, status in zip(labels, members, strict=True)})
        num_ranks = sum(member.num_ranks for member in group)
        if self._options.is_ddp:
            line += f", as torchrun would with {num_ranks} {'rank' if num_ranks == 1 else 'ranks'}"
        elif num_ranks > len(group):
            line += f", in {num_ranks} processes"
        self._say(line)
        if self._missing_voters:
            self._say(f"the job may also be going on at {self._absent_hosts()}, so this side will not upload")

    def _last_statuses(self) -> list[HostStatus]:
        """Returns the other hosts' last statuses, even of those that have published one and gone between two ticks."""
        return [self._network.last_status(name) or status for name, status in self._seen.items()]

    def _absent_hosts(self) -> str:
        """Returns the hosts because of which this group must not upload, as a phrase such as "a and b"."""
        return listed([voter.label for voter in self._missing_voters], "and")

    def _assign_ranks(self, script: Script, group: WorkerGroup) -> None:
        """Numbers the group's processes, and tells those on this host their ranks, which lets them train.

        For example, if the members have 2 and 3 processes, the first has ranks 0 and 1, and the second 2, 3 and 4.
        """
        if self._own.resumption == "none":  # A lost host would end the job, so an outage gets more time.
            self._network.patience_seconds = outage.given_seconds() or outage.DEFAULT_SECONDS
        addresses = [
            RankAddress(member.name, member.attempt_id, index)
            for member in group
            for index in range(member.num_ranks)
        ]
        script.switchboard.workers = addresses  # The switchboard routes the ranks' messages by this list.
        run_id = " ".join(member.attempt_id for member in group)
        labelled = zip(group, rendezvous.labels_of(group), strict=True)
        hosts_by_rank = [label for member, label in labelled for _ in range(member.num_ranks)]
        neighbour_ip = self._network.neighbour_ip()
        for rank, address in enumerate(addresses):
            if address.host == self._network.name:
                script.assign(address.local_rank, RendezvousInfo(run_id, rank, hosts_by_rank, neighbour_ip))

    # -- during training -------------------------------------------------------------------------------------------

    def _train(self, script: Script) -> bool:
        """Watches the worker group, and returns whether the script has finished, or else stopped for some reason.

        Once there is a reason to stop, it interrupts the script and waits until the ranks have saved. It then raises
        `_ExitError` if a member has failed, or if the script does not resume by itself or has crashed too often.
        """
        stop = _Stop()
        relay = SignalRelay(script, self._label_of(self._own))
        for others in self._ticks(script):
            if script.hands_over_state and self._own.resumption != "on demand":
                self._network.patience_seconds = outage.given_seconds() or _OUTAGE_SECONDS_IF_RESUMABLE
                self._publish(resumption="on demand")
            if self._options.is_ddp:
                self._relay_signal(relay, script, others)
            if script.has_finished and not self._casts_doubt_on_exit(stop):
                self._complete_copies(script, has_finished=True)
                return True
            self._publish(is_leaving=bool(self._signals))
            if self._own.is_on_probation:
                self._leave_if_unwanted(others)
                self._publish(is_on_probation=not script.has_trained)
            if relay.signalled_host and self._signals and stop.error is None:
                if relay.is_waiting and len(self._signals) == 1:
                    continue
                self._publish(phase="stopping")  # However the script has ended, that is no error.
                break
            self._update_stop(stop, script, others)
            if stop.is_due:
                # An interruption lets a script run on if it has finished its training, unless it is final.
                is_final = bool(self._signals) or stop.error is not None
                script.interrupt(Interruption(stop.has_lost_rank, is_final))
                if script.has_stopped or len(self._signals) > 1:
                    break
        if stop.error is not None:
            raise stop.error
        self._complete_copies(script, has_finished=False)
        if self._own.resumption == "none" and not self._signals:
            line = f"{stop.reason}, so the job ends. {MAY_RESUME}"
            members = rendezvous.statuses_of(self._own.group, self._last_statuses())
            if not (self._own.signalled_host or any(member.is_leaving for member in members)):
                line += ", and with --script-resumes the job goes on by itself"
            raise _exit_error(line, ends_job=True)
        self._count_lost_members()
        if script.has_crashed and not self._signals:
            self._count_crash()
        return script.has_finished and not self._casts_doubt_on_exit(stop)

    def _complete_copies(self, script: Script, *, has_finished: bool) -> None:
        """Waits until the members have the files that the ended script has left, and this host has theirs.

        A further signal ends the wait. It raises `_ExitError` if a finished job's files cannot arrive here.
        """
        directory = script.directory
        # The last file of a script that was killed may be half written.
        if directory is None or not directory.is_ready or script.has_crashed:
            return
        directory.end_script()
        num_signals = min(len(self._signals), 1)
        awaits_all = has_finished and not self._signals  # Another host may go on saving for a long time.
        group = self._own.group
        peers = {position: member for position, member in enumerate(group) if member != self._own.member}
        for others in self._ticks(script):
            if directory.error:
                raise _exit_error(directory.error, ends_job=True)
            is_awaited = False
            for position, member in peers.items():
                status = others.get(member.name) or self._seen[member.name]
                if self._is_gone(member) or status.member != member or status.phase == "failed":
                    if has_finished and status.phase == "failed" and not directory.has_delivered_to(position):
                        raise _failure_of(status)
                else:
                    is_ending = awaits_all or status.is_leaving
                    is_awaited |= not directory.has_delivered_to(position)
                    is_awaited |= is_ending and not directory.has_all_of(position)
            if not is_awaited or len(self._signals) > num_signals:
                break
        for position, label in enumerate(rendezvous.labels_of(group)):
            if has_finished and position in peers and (names := directory.missing_from(position)):
                raise _exit_error(
                    f"the script has finished, but {names} did not arrive here: take that from {label}"
                )

    def _relay_signal(self, relay: SignalRelay, script: Script, others: Statuses) -> None:
        """Passes this host's signal on to a script under `--ddp`, and tells that script of any member's signal."""
        members = [status for status in others.values() if status.group == self._own.group]
        relay.update(self._signals, members)
        self._publish(signalled_host=relay.signalled_host)
        if relay.signalled_host and self._signals:
            self._say(signal_relay.line_about(self._signals[0]))
            if self._lost_member(others) or any(member.phase in ("stopping", "failed") for member in members):
                script.interrupt(Interruption(has_lost_rank=True, is_final=False))

    def _label_of(self, status: HostStatus) -> str:
        """Returns the name of a host in messages, which for a member differs from those of all other members."""
        group = self._own.group
        labels = dict(zip(group, rendezvous.labels_of(group), strict=True))
        return labels.get(status.member, status.member.label)

    def _casts_doubt_on_exit(self, stop: _Stop) -> bool:
        """Returns whether the job may be incomplete although the script has exited with code 0.

        It may have waited at its exit for a member that has failed. With torch's own process group, it may also have
        caught the error of a broken connection, and saved a model that is half trained. So may a signal's handler.
        """
        sees_broken_connections = self._options.is_ddp and self._options.trusts_network
        if self._own.signalled_host:
            return True
        return stop.error is not None or (sees_broken_connections and stop.is_due)

    def _update_stop(self, stop: _Stop, script: Script, others: Statuses) -> None:
        """Records in `stop` why the group has to stop, as far as this tick shows.

        It may set three fields, each of which keeps its first value:

        - `error`, if the script has failed on any member. This host then enters the phase "failed", unless it is
          on probation. If only others are, it leaves them out instead.
        - `has_lost_rank`, after a failure, a crash on this host, a broken connection, or a member's loss or leaving.
        - `reason`, unless there is an error. This host then enters the phase "stopping", and tells the user.

        `stop.error` is not raised here, so that the ranks can save first. The only error raised here is the
        `_ExitError` of `_planned_stop`, if this group has to give way to another one after a partition.
        """
        line_about_loss = self._own_crash(script) or self._lost_member(others)
        if stop.error is None and not stop.has_blamed_newcomers:
            is_interrupted = bool(stop.reason)
            # `reported_failure` is an error that the script's messages show, and `failure` also covers its
            # exit codes. The interruption itself may cause a non-zero code, which must not end the job.
            own_failure = script.reported_failure if is_interrupted else script.failure
            # A member that is out of reach explains a broken connection, and will count as lost.
            are_all_present = all(member.name in (*others, self._network.name) for member in self._own.group)
            if (
                script.broken_connection
                and are_all_present
                and not (is_interrupted or line_about_loss or own_failure)
            ):
                line_about_loss = "a connection between the ranks has broken"
                own_failure = self._count_broken_connection(script.broken_connection)
            if line := self._blame_newcomers(own_failure):
                stop.has_blamed_newcomers = True
                line_about_loss = line
            else:
                stop.error = self._error_in_group(own_failure)
            if stop.error is not None and stop.error.ends_job:
                self._publish_failure(stop.error.failed)
        if line_about_loss or stop.error is not None:
            stop.has_lost_rank = True
        # The first cause has been announced already. A later error or loss still had to be recorded above,
        # because it changes whether the job goes on, and whether the ranks can wait for each other.
        if stop.is_due:
            return
        # The order only chooses the message, because `has_lost_rank` records a loss in any case. A user who
        # has sent a signal thus gets the answer to it, even if a member is lost too.
        stop.reason = self._planned_stop(script, others) or line_about_loss
        if stop.reason:
            self._publish(phase="stopping")
            self._say(stop.reason)

    def _count_broken_connection(self, cause: str) -> Failed | None:
        """Notes a broken connection between ranks, and returns an error if there have been too many recently."""
        self._loss_times[_CONNECTIONS].append(time.monotonic())
        if self._num_recent_losses(_CONNECTIONS) < MAX_FAILURES:
            return None
        message = f"error: the connections between the ranks have broken {MAX_FAILURES} times within an hour ({cause})"
        if self._options.trusts_network:
            message += ": repair the network, or remove --trusted-network"
        return Failed(message, 1, is_printed=False)

    def _blame_newcomers(self, own_failure: Failed | None) -> str:
        """Leaves out members on probation if one of them or this host has failed. It returns a line, or else ""."""
        members = rendezvous.statuses_of(self._own.group, self._last_statuses())
        # This host's script may fail before a newcomer has announced that it has entered the group.
        newcomers = [
            status
            for status in members
            if status.is_on_probation
            or (status.phase == "ready" and rendezvous.is_on_probation(status, self._own.group, [self._own]))
        ]
        blamed = [status for status in newcomers if status.error] or (newcomers if own_failure else [])
        if self._own.is_on_probation or not blamed:
            return ""
        for newcomer in blamed:
            text = newcomer.error or (own_failure.message if own_failure else "")
            last_line = text.rstrip().rpartition("\n")[2].removeprefix("error: ")
            self._loss_times[newcomer.identity].append(time.monotonic())
            self._refuse(newcomer, f"the job has failed with it: {last_line}")
        return f"the job goes on without {listed(map(self._label_of, blamed), 'and')}"

    def _count_lost_members(self) -> None:
        """Counts a loss against each member that has gone without saying goodbye, unless most are gone."""
        gone = list(filter(self._is_gone, self._own.group))
        # If most members are gone, it is probably this host's own link that has failed.
        if 2 * len(gone) > len(self._own.group):
            return
        for member in gone:
            if member.name in self._seen and not self._network.has_departed(member.name):
                self._loss_times[self._seen[member.name].identity].append(time.monotonic())

    def _error_in_group(self, own_failure: Failed | None) -> _ExitError | None:
        """Returns the error for this host's failure, or else for another member's, or None if none has failed."""
        if own_failure is not None:
            return _ExitError(own_failure, ends_job=not self._own.is_on_probation)
        members = (self._seen[member.name] for member in self._own.group if member.name in self._seen)
        return next((_failure_of(status) for status in members if status.phase == "failed"), None)

    def _is_gone(self, member: GroupMember) -> bool:
        """Returns whether a member is out of reach for good.

        That holds at once if it has departed, which means that it has said goodbye. Any other member that
        does not answer gets `_SECONDS_TO_RECONNECT`.
        """
        if member == self._own.member or member.name in self._network.statuses():
            return False
        seen_at = self._seen_at.get(member.name, 0.0)
        return self._network.has_departed(member.name) or time.monotonic() > seen_at + _SECONDS_TO_RECONNECT

    def _own_crash(self, script: Script) -> str:
        """Returns a line about a crash of this host's script, or "". Other hosts may print it too."""
        if not script.has_crashed:
            return ""
        cause = f" with signal {script.fatal_signal}" if script.fatal_signal else ""
        return f"the script has crashed on {self._label_of(self._own)}{cause}"

    def _lost_member(self, others: Statuses) -> str:
        """Returns a line that names a member which will not answer any more, or ""."""
        group = self._own.group
        for member, label in zip(group, rendezvous.labels_of(group), strict=True):
            if self._is_gone(member):
                return f"{label} is lost"
            status = others.get(member.name)
            if status is None:  # It may still reconnect.
                continue
            has_restarted = status.member != member  # Each start of the script has its own attempt ID.
            # A member that is still ready may not have seen yet that the group is agreed.
            has_other_group = status.phase != "ready" and status.group != group
            if has_restarted or has_other_group:
                return f"{label} has left the worker group"
        return ""

    def _planned_stop(self, script: Script, others: Statuses) -> str:
        """Returns a line that says why the group should stop in good order, or "".

        The reasons are a signal, a member that is stopping, and a host that may join. It raises `_ExitError` if this
        group has to give way to another one after a partition.
        """
        group = self._own.group
        if self._signals:
            return "stopping. A second signal ends the script at once"
        for member, label in zip(group, rendezvous.labels_of(group), strict=True):
            status = others.get(member.name)
            if status and status.phase == "stopping" and status.group == group:
                # That member may be stopping because another is lost, and naming that one is more useful.
                return self._lost_member(others) or f"{label} has stopped its script"
        if not self._is_first_in(group):  # Only the first host decides about newcomers.
            return ""
        for other in others.values():
            # This holds if two groups have refused to merge, and the other one has the right to go on.
            if rendezvous.has_to_leave(self._own, other):
                raise _exit_error(
                    f"this host is left out, because {other.refusals[self._own.member.attempt_id]}"
                )
            if rendezvous.wants_to_join(other, group) and self._admits(other, script):
                return f"{other.member.label} is ready to join"
        return ""

    def _admits(self, newcomer: HostStatus, script: Script) -> bool:
        """Returns whether the group should restart to take in a newcomer. If not, it tells the newcomer why, once."""
        if newcomer.member.attempt_id in self._own.refusals:
            return False
        num_losses = self._num_recent_losses(newcomer.identity)
        # There is an obstacle if the newcomer has other facts or is often lost, if the script cannot hand
        # over its state, or if the restart would cost more time than the newcomer saves.
        reason = rendezvous.obstacle(
            self._own, newcomer, num_losses, script.seconds_left, script.start_up_seconds
        )
        if reason:
            self._refuse(newcomer, reason)
        return not reason

    def _num_recent_losses(self, identity: str) -> int:
        """Returns how often a host has been lost in the last `_SECONDS_TO_FORGIVE`.

        For `_THIS_HOST`, it returns how often this host's script has crashed in that time.
        """
        return sum(time.monotonic() < lost_at + _SECONDS_TO_FORGIVE for lost_at in self._loss_times[identity])

    def _count_crash(self) -> None:
        """Notes a crash of this host's script, and raises `_ExitError` if there have been too many recently."""
        self._loss_times[_THIS_HOST].append(time.monotonic())
        if self._num_recent_losses(_THIS_HOST) >= MAX_FAILURES:
            raise _exit_error(
                f"the script has been killed or has crashed {MAX_FAILURES} times on this host, which leaves the job: "
                "check whether it has run out of memory"
            )

    # -- the end ---------------------------------------------------------------------------------------------------

    def _leave_if_signalled(self) -> None:
        """Raises `_SignalledError` if a signal has arrived. Its message says whether the job goes on or can resume."""
        if not self._signals:
            return
        self._await_stop_of_others()
        line = "stopped"
        if others := self._hosts_that_go_on():
            line += f". The job goes on with {listed(others, 'and')}. Until it has finished, the same command resumes"
        elif self._folder.has_states or (self._own.num_rounds and self._own.resumption != "none"):
            line += ". The same command resumes"
        elif self._own.num_rounds:
            line += f". {MAY_RESUME}"
        exit_code = 128 + self._signals[0]  # Shells report a signal in the same way.
        raise _SignalledError(Failed(line, exit_code, is_printed=False), ends_job=False)

    def _await_stop_of_others(self) -> None:
        """Waits briefly to learn whether the user is stopping the other hosts too. A second signal ends the wait."""
        if not self._hosts_that_go_on():
            return
        self._publish(is_leaving=True)
        deadline = time.monotonic() + _SECONDS_TO_STOP_ALL
        for _ in self._ticks():
            if len(self._signals) > 1 or not self._hosts_that_go_on() or time.monotonic() > deadline:
                return

    def _hosts_that_go_on(self) -> list[str]:
        """Returns the labels of the hosts that continue the job if this one, which has trained in it, leaves."""
        if not self._own.num_rounds or self._own.resumption == "none":
            return []
        return [
            status.member.label
            for status in rendezvous.active(self._network.statuses().values())
            if status.num_rounds
        ]

    def _finish(self, script: Script) -> None:
        """Announces that the script has finished, waits for the other members, and deletes the job's states.

        The agent stays because the others may still need its messages, or reach each other only through this host.
        """
        # This is true if the script has tried to upload while the group was banned from that.
        lacks_upload = script.upload_ban.has_stopped_upload
        self._publish_end(phase="finished", lacks_upload=lacks_upload)
        group = self._own.group
        if self._missing_voters:
            self._say(self._finished_apart(lacks_upload=lacks_upload))
        for others in self._ticks(script):
            # A host is active until it has finished, failed or announced its leaving.
            if self._signals or all(status.group != group for status in rendezvous.active(others.values())):
                break
        self._say_line_about_files()
        # The terminal of `--ssh` names the result once it has fetched it.
        if not (self._missing_voters or self._terminal.starts_all_hosts):
            first_host = "" if self._own.reports else rendezvous.labels_of(group)[0]
            self._say(finished_line(self._options.arguments, time.time() - age_of_process(), first_host))
        members = rendezvous.statuses_of(group, [self._own, *self._seen.values()])
        if script.directory is not None:
            script.directory.close()
            record.remove()
        # After a banned upload, the states may be the only copy of the model. That holds for any member's upload,
        # because the members may share one folder.
        if not any(status.lacks_upload for status in members):
            self._folder.remove_states(script.state_names)
            if self._own.state_folder and self._folder.has_states:
                self._say(
                    f"the state of a job that was stopped before a change stays in {self._own.state_folder}"
                )
        # An absent host may still have a state, from which it must not resume the finished job unnoticed.
        num_known_hosts = max(len(self._partners), len(self._network.listed))
        if len(group) < num_known_hosts:
            self._folder.add_note(self._folder.finished_note)

    def _finished_apart(self, *, lacks_upload: bool) -> str:
        """Returns the final message of a group that must not upload, with advice if an upload was left out."""
        line = f"finished apart from {self._absent_hosts()}, where the job may have gone on too"
        if not lacks_upload:
            return line
        line += ", so the script's upload was left out. If the job has not uploaded from there, "
        if self._folder.has_states:
            return f"{line}run the same command here with --min-hosts 1, which uploads without training again"
        return f"{line}upload the files that the script has saved here, as with `hf upload`"

    def _publish_failure(self, failed: Failed) -> None:
        """Enters the phase "failed", and sends the end of the error's text to the other hosts."""
        self._publish_end(phase="failed", error=_sendable(failed.message), exit_code=failed.exit_code)

    def _publish_end(self, **changes: Any) -> None:
        """Publishes the last phase together with any line about files, because the others may end on seeing it."""
        self._publish(**changes, line_about_files=self._explain_by_files(replace(self._own, **changes)))

    def _explain_by_files(self, own: HostStatus) -> str:
        """Returns a line about a file that only this host or only another one has, or ""."""
        others = {
            self._label_of(other): other
            for other in self._last_statuses()
            if other.group == own.group or other.phase == own.phase == "failed"
        }
        line = files.explanation(own, self._label_of(own), others)
        return f"{line}. {WHAT_DDP_SHARES}" if line and self._options.is_ddp else line

    def _say_line_about_files(self) -> None:
        """Shows what the hosts have found out about files that only some of them have."""
        lines = {
            self._explain_by_files(self._own),
            *(other.line_about_files for other in self._last_statuses()),
        }
        for line in sorted(filter(None, lines)):
            self._say(line)

    def _announce_end(self, error: _ExitError) -> None:
        """Shows why this host ends, and tells the others either that it leaves or that the job has failed.

        A host that leaves a running job notes that in a file. After a failure, it waits briefly for the others to end.
        """
        if isinstance(error, _SignalledError):
            self._terminal.show_stop(error.failed.message)
        else:
            self._terminal.show_error(error.failed, is_own=error.is_own)
        if not error.ends_job:
            has_failed_probation = self._own.is_on_probation and not isinstance(error, _SignalledError)
            self._publish(
                is_leaving=True, error=_sendable(error.failed.message) if has_failed_probation else ""
            )
            if self._hosts_that_go_on():
                self._folder.add_note(self._folder.left_note)
            return
        self._publish_failure(error.failed)
        deadline = time.monotonic() + _SECONDS_TO_TELL_OTHERS
        for others in self._ticks():
            if not rendezvous.active(others.values()) or time.monotonic() > deadline:
                break
        self._say_line_about_files()


def _sendable(error: str) -> str:
    """Returns the end of an error's text, without the characters that UTF-8 cannot encode."""
    return error[-_MAX_ERROR_LENGTH:].encode(errors="replace").decode()


def _failure_of(other: HostStatus) -> _ExitError:
    """Returns the error that ends this host because another has failed. It names the host that reported it first."""
    is_named = " (reported by " in other.error
    text = other.error if is_named else f"{other.error} (reported by {other.member.label})"
    return _ExitError(Failed(text, other.exit_code or 1, is_printed=False), ends_job=True, is_own=False)
