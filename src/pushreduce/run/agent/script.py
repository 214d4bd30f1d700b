"""One start of the user's script on this host, with a process for each GPU.

The agent is the process of `pushreduce run` on this host. It starts the script's processes, and exchanges messages with
them through a local socket. In the rendezvous, the agents agree on the hosts that train together, and so on the ranks.
A process that "reports" is one that may log to W&B and upload the model.
"""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import msgspec
import psutil

from pushreduce.algorithms import AUTO
from pushreduce.communication.encrypted.addresses import SECRET_VARIABLE
from pushreduce.communication.encrypted.network import EncryptedNetwork
from pushreduce.communication.encrypted.switchboard import Switchboard
from pushreduce.communication.interface.agent_messages import (
    Disconnected,
    Ending,
    Failed,
    FromRank,
    HandsOverState,
    Interruption,
    RankEnvironment,
    Ready,
    RendezvousInfo,
    Stopped,
    TimeLeft,
    UsesStates,
    Utilisation,
)
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import UploadBan
from pushreduce.communication.runtime.launch import AGENT_VARIABLE
from pushreduce.communication.runtime.script_notes import ScriptNotes
from pushreduce.run.agent.files import ScriptFiles
from pushreduce.run.agent.options import Options
from pushreduce.run.agent.relay import Outputs
from pushreduce.run.agent.rendezvous import WorkerGroup, labels_of
from pushreduce.run.ddp.request import RankPosition, RankRequest
from pushreduce.run.sharing.directory import Member, SharedDirectory
from pushreduce.run.trainers import UNATTACHED, with_startup_folder
from pushreduce.settings.section import BAD_INPUT

_KEPT_HEAP = {"MALLOC_TRIM_THRESHOLD_": str(512 << 20), "MALLOC_MMAP_THRESHOLD_": str(32 << 20)}
"""Keeps glibc from returning a CPU's activations to the system after every step, and faulting them in again.

Setting the first threshold stops the second from growing by itself, so that gets the highest value that it could reach.
"""
_LAUNCHER_VARIABLES = (
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "PMI_SIZE",
    "OMPI_COMM_WORLD_SIZE",
)
"""The variables that the script does not inherit, because they would make it expect a launcher's other processes."""
_CPU_QUOTA_FILES = (
    ("/sys/fs/cgroup/cpu.max",),
    ("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "/sys/fs/cgroup/cpu/cpu.cfs_period_us"),
)
"""The files with a container's CPU time and the period that it is meant for, in both versions of cgroups."""
_SECONDS_FOR_LAST_WORDS = 0.2
"""The time that a process's last message is given to arrive after the process has exited."""
_SECONDS_TO_LEARN_CAUSE = 10.0
"""The time in which the agent hears of another rank's error, or misses a host whose connections have been closed."""
_SIGN_OF_TORCHRUN = re.compile(
    r"\b((LOCAL_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|torchrun|init_process_group|torch\.distributed\.(launch|run))\b"
)
_SECOND_PROCESS = (
    "error: the command trains in more than one process: give pushreduce run one for a single GPU"
)
_SECOND_RANK = (
    "error: the command is a launcher, which starts ranks itself: give --ddp the program that it starts, such as "
    "-m trl.scripts.sft for trl sft"
)
_WITHOUT_GROUP = (
    "it has started no process group: give it the options that it needs under torchrun, or remove --ddp"
)


class Start(NamedTuple):
    """The moment from which the script reports the job's time."""

    began_at: float
    is_restart: bool


@dataclass
class _Rank:
    """One process of the script, and what it has told the agent.

    A process sends `Ready` when it connects. It later sends `Ending` if the script has returned, `Stopped` if it was
    interrupted and has saved, or `Failed` after an error.
    """

    process: subprocess.Popen[bytes]
    ready: Ready | None = None
    """The process's `Ready` message, or None if it has not connected yet."""
    utilisation: Utilisation | None = None
    is_ending: bool = False
    """Whether the process has sent `Ending`, so that a positive exit code is the script's own and no crash."""
    has_stopped: bool = False
    """Whether the process has sent `Stopped` or `Failed`, and so has nothing left to save."""
    exited_at: float = math.inf
    """The time at which the agent first saw that the process had exited."""

    @property
    def exit_code(self) -> int | None:
        """The process's exit code, or None while it runs or its last message may still arrive."""
        if time.monotonic() > self.exited_at + _SECONDS_FOR_LAST_WORDS:
            return self.process.returncode
        return None

    @property
    def has_crashed(self) -> bool:
        """Whether a signal has killed the process, or it has connected and then exited with an error without `Ending`.

        The second case is for wrappers such as `accelerate launch`, which turn their child's death by a signal into an
        ordinary exit code.
        """
        code = self.exit_code or 0
        return code < 0 or (code > 0 and self.ready is not None and not self.is_ending)


class Script:
    """The processes of one start of the script on this host.

    A script for one GPU starts at once, and waits for the rendezvous when it begins to train. A script for DDP needs
    its rank in its first lines, so its processes start only after `assign`.

    The agent calls `update` regularly, and reads the properties. Once the script is `ready` and the hosts have formed a
    group, it calls `assign` for each process. These properties tell the agent how the script has ended:

    - `has_finished`: all processes have exited with code 0.
    - `failure`: the script has an error, which another start would only repeat.
    - `has_crashed`: a process has been killed, so another start may succeed.
    - `has_stopped`: the processes have saved what they can after `interrupt`.

    The agent always calls `close` at the end, even if an error or a signal makes it give up while the script runs.
    """

    def __init__(
        self, options: Options, network: EncryptedNetwork, socket: str, start: Start, *, reports: bool
    ) -> None:
        try:
            switchboard = Switchboard(network, socket)
        except OSError as error:
            raise UsageError(f"{socket} cannot be opened ({error}): set TMPDIR to a short path") from error
        self.switchboard = switchboard
        """Carries the processes' messages, both to and from the agent and to the other ranks."""
        self.hands_over_state = False
        self.seconds_left = math.inf
        """The script's latest estimate of the remaining training time."""
        self.start_up_seconds = 0.0
        """The time from the start until the latest process became ready, or 0 before any has."""
        self.reported_failure: Failed | None = None
        """The error that the processes' messages have shown, if any. Unlike `failure`, it ignores exit codes."""
        self.has_trained = False
        """Whether some process has reported its progress, and so has completed a step."""
        self._disconnections: list[tuple[float, str]] = []
        """The times at which the agent has learnt of broken connections between ranks, with their errors."""
        self.state_names: set[str] = set()
        """The files in the job's folder that the script has claimed as its own states."""
        self._started_at = time.monotonic()
        self._interruption: Interruption | None = None
        """The last request to stop that the processes have been sent, if any."""
        self._was_terminated = False
        """Whether a process has stopped although the agent had not interrupted it."""
        self.upload_ban = UploadBan(socket)
        """A file beside the socket whose presence keeps the script and its children from uploading."""
        self.upload_ban.lift()  # An earlier start of the script may have left it.
        self.notes = ScriptNotes(socket)
        self.notes.clear()
        self.files = ScriptFiles(self.notes)
        self._outputs = Outputs()
        self._options = options
        self._socket = socket
        self._job_start = start
        self._on_news = network.news.set
        self.directory: SharedDirectory | None = None
        """Shares the working directory under DDP, unless this is the job's only host."""
        self._unstarted: list[RankPosition] = []
        self._ranks: list[_Rank] = []
        if not options.is_ddp:
            for local_rank in range(options.num_ranks):
                self._start(self._for_one_gpu(local_rank, reports=reports and local_rank == 0))

    def assign(self, local_rank: int, info: RendezvousInfo) -> None:
        """Sends a process its rank. Under DDP, `update` starts it as soon as the directory is ready.

        Call it for the local ranks in ascending order, because the processes are listed in the order of their starts.
        """
        self.switchboard.tell(local_rank, info)
        if self._options.is_ddp:
            self._unstarted.append(RankPosition.among(info.hosts, info.rank))

    def share_directory(self, group: WorkerGroup, index: int) -> None:
        """Begins to share the working directory with a group, in which this host has the position `index`."""
        members = [
            Member(label, member.attempt_id, member.num_ranks)
            for member, label in zip(group, labels_of(group), strict=True)
        ]

        def send(position: int, letter: bytes) -> None:
            self.switchboard.post(group[position].name, group[position].attempt_id, index, letter)

        gate_path = os.path.join(os.path.dirname(self._socket), "files")
        self.directory = SharedDirectory(members, index, send, gate_path, self._on_news)
        self.switchboard.open_post(self.directory.receive)
        self.directory.start()

    def _for_one_gpu(self, local_rank: int, *, reports: bool) -> dict[str, str]:
        """Returns the environment of a process that sees at most one GPU, and believes that it trains alone."""
        # If there are more processes than GPUs, several share one.
        gpus = self._options.gpus.ids
        gpu = gpus[local_rank % len(gpus)] if gpus else ""
        variables = self._common_variables(local_rank, gpu, reports=reports)
        # A script may number its labels in the order of a set, which must then be the same on all ranks.
        variables.setdefault("PYTHONHASHSEED", str(self._options.seed))
        if gpu:
            variables["CUDA_VISIBLE_DEVICES"] = gpu
        if not reports:
            variables["WANDB_MODE"] = "disabled"
        return variables

    def _for_ddp(self, position: RankPosition) -> dict[str, str]:
        """Returns the environment of a process that sees all its host's GPUs, and decides itself whether it reports."""
        options = self._options
        request = RankRequest(options.algorithm or AUTO, options.settings, position.rank, position.size)
        common = self._common_variables(position.local_rank, gpu="", reports=True)
        return common | position.variables() | request.variables()

    def _common_variables(self, local_rank: int, gpu: str, *, reports: bool) -> dict[str, str]:
        """Returns the environment that both kinds of script need.

        The result is the agent's environment, without the job's secret and any launcher's variables. It also holds the
        process's `RankEnvironment`, and the start-up folder through which Python loads pushreduce into the script.
        """
        options = self._options
        assignment = RankEnvironment(
            socket=self._socket,
            local_rank=local_rank,
            reports=reports,
            seed=options.seed,
            algorithm=options.algorithm,
            settings=options.settings,
            folder=str(options.folder),
            command=options.typed,
            command_id=options.command_id,
            command_facts=options.command_facts,
            gpu=gpu,
            job_id=options.job_id,
            trusts_network=options.trusts_network,
            agent_pid=os.getpid(),
            job_began_at=self._job_start.began_at,
            script_began_at=time.monotonic(),
            is_restart=self._job_start.is_restart,
            directories=self.directory.places if self.directory else (),
            file_gate=self.directory.gate if self.directory else "",
        )
        variables = {
            name: value
            for name, value in os.environ.items()
            if name not in (SECRET_VARIABLE, *_LAUNCHER_VARIABLES)
        }
        variables[AGENT_VARIABLE] = msgspec.json.encode(assignment).decode()
        if options.num_ranks > 1:
            variables.setdefault("OMP_NUM_THREADS", str(max(_num_usable_cores() // options.num_ranks, 1)))
        return with_startup_folder(_KEPT_HEAP | variables)

    def _start(self, variables: dict[str, str]) -> None:
        """Starts the process of the next local rank, with `variables` as its environment.

        Only the first process gets the standard input. The others' standard output is discarded, except under DDP.
        """
        is_first = not self._ranks
        # A new session keeps the terminal's Ctrl-C from the process, so that the agent can let it save first.
        try:
            process = subprocess.Popen(
                self._options.words,
                env=variables,
                stdin=None if is_first else subprocess.DEVNULL,
                stdout=self._outputs.stdout if is_first or self._options.is_ddp else subprocess.DEVNULL,
                stderr=self._outputs.stderr,
                start_new_session=True,
            )
        except OSError as error:
            raise UsageError(f"the script cannot be started ({error}): check the command") from error
        self._ranks.append(_Rank(process))

    def update(self) -> None:
        """Starts the processes that are due, notes which have exited, and handles their messages."""
        directory = self.directory
        if directory is not None and directory.error:
            failed = Failed(f"error: {directory.error}", BAD_INPUT, is_printed=False)
            self.reported_failure = self.reported_failure or failed
        elif (directory is None or directory.is_ready) and self._interruption is None:
            while self._unstarted:
                self._start(self._for_ddp(self._unstarted.pop(0)))
        for rank in self._ranks:
            if rank.process.poll() is not None:
                rank.exited_at = min(rank.exited_at, time.monotonic())
        while self.switchboard.inbox:
            local_rank, message = self.switchboard.inbox.popleft()
            self._note(self._ranks[local_rank], message)

    def _note(self, rank: _Rank, message: FromRank) -> None:
        """Records what one message from a process says."""
        match message:
            case Ready() if rank.ready is not None:
                # Each process sends it once, so the command has started a second one that trains.
                line = _SECOND_RANK if self._options.is_ddp else _SECOND_PROCESS
                self.reported_failure = Failed(line, BAD_INPUT, is_printed=False)
            case Ready():
                rank.ready = message
                self.start_up_seconds = time.monotonic() - self._started_at
            case HandsOverState():
                self.hands_over_state = True
            case TimeLeft():
                self.seconds_left = message.seconds_left
                # A call of `train()` that an earlier start has completed reports no time left, and takes no step.
                self.has_trained |= message.seconds_left > 0
            case Utilisation():
                rank.utilisation = message
                self.has_trained = True
            case Disconnected():
                self._disconnections.append((time.monotonic(), message.cause))
            case UsesStates():
                self.state_names.update(message.names)
            case Ending():
                rank.is_ending = True
            case Stopped():
                if self._interruption is None:
                    self._was_terminated = True
                rank.has_stopped = True
            case Failed():
                rank.has_stopped = True
                self.reported_failure = self.reported_failure or message

    @property
    def ready(self) -> Ready | None:
        """The first process's `Ready` message once all have sent theirs, or else None.

        A DDP script counts as ready at once, because it starts only after the rendezvous.
        """
        if self._options.is_ddp:
            return Ready(facts={}, resumption="none")
        return self._ranks[0].ready if all(rank.ready for rank in self._ranks) else None

    @property
    def utilisation(self) -> Utilisation | None:
        """The host's share of the batch and its ranks' mean share of time spent waiting, once all have sent theirs."""
        sent = [rank.utilisation for rank in self._ranks if rank.utilisation is not None]
        if not sent or len(sent) < len(self._ranks):
            return None
        return Utilisation(
            batch_share=sum(utilisation.batch_share for utilisation in sent),
            waiting_share=fmean(utilisation.waiting_share for utilisation in sent),
            speed_up=sent[0].speed_up,
        )

    @property
    def copying_seconds(self) -> float:
        """The time for which files have been on their way to or from this host."""
        return self.directory.copying_seconds if self.directory else 0.0

    @property
    def seconds_ready(self) -> float:
        """The time since the script became ready."""
        return time.monotonic() - self._started_at - self.start_up_seconds

    @property
    def failure(self) -> Failed | None:
        """An error of the script that another start would only repeat, or None.

        It is `reported_failure`, a non-zero exit code that is no crash, or the end of a process that never connected.
        """
        if self.reported_failure is not None:
            return self.reported_failure
        for local_rank, rank in enumerate(self._ranks):
            if rank.exit_code and not rank.has_crashed:
                # A script for torchrun fails before it connects, because it finds no RANK.
                lacks_ddp = not (rank.ready or self._options.is_ddp) and self._seems_to_need_torchrun()
                hint = ". If it needs torchrun, add --ddp" if lacks_ddp else ""
                place = f" on local rank {local_rank}" if len(self._ranks) > 1 else ""
                return Failed(
                    f"error: the script has ended with code {rank.exit_code}{place}: see its output{hint}",
                    rank.exit_code,
                    is_printed=False,
                )
            if rank.exit_code == 0 and rank.ready is None:
                # `UNATTACHED` says that pushreduce has found no trainer in the script, and what to do.
                cause = _WITHOUT_GROUP if self._options.is_ddp else UNATTACHED
                return Failed(f"error: the script has ended, but {cause}", BAD_INPUT, is_printed=False)
        return None

    def _seems_to_need_torchrun(self) -> bool:
        """Returns whether the failed script's exception points to torchrun, or without one, its source does."""
        if traceback := self.files.error.text:
            # The last frame has the failed statement and the message. Its first line is only a path.
            last_frame = traceback.rpartition('\n  File "')[2]
            return bool(_SIGN_OF_TORCHRUN.search(last_frame.partition("\n")[2]))
        for word in self._options.words[:2]:
            with suppress(OSError):
                if word.endswith((".py", ".sh")):
                    return bool(_SIGN_OF_TORCHRUN.search(Path(word).read_text(errors="replace")))
        return False

    @property
    def has_crashed(self) -> bool:
        """Whether some process has crashed, or has been stopped by someone other than the agent."""
        return self._was_terminated or any(rank.has_crashed for rank in self._ranks)

    @property
    def broken_connection(self) -> str:
        """The error of a broken connection to another rank, once a cause elsewhere has had time to show, or else ""."""
        deadline = time.monotonic() - _SECONDS_TO_LEARN_CAUSE
        return next((cause for learnt_at, cause in self._disconnections if learnt_at < deadline), "")

    @property
    def fatal_signal(self) -> int | None:
        """The number of the signal that has ended a process, if any."""
        # `subprocess` gives a process that a signal has ended the signal's negated number as its code.
        codes = (rank.exit_code or 0 for rank in self._ranks)
        return next((-code for code in codes if code < 0), None)

    @property
    def has_finished(self) -> bool:
        """Whether all processes have exited with code 0. Under DDP, it means nothing before `assign`."""
        return not self._unstarted and all(rank.exit_code == 0 for rank in self._ranks)

    @property
    def has_stopped(self) -> bool:
        """Whether no process has anything left to save. One that has not connected has not trained."""
        return all(rank.has_stopped or rank.exit_code is not None or not rank.ready for rank in self._ranks)

    @property
    def has_returned(self) -> bool:
        """Whether the script's own code has ended in all processes, which may still wait for other ranks."""
        return all(rank.is_ending for rank in self._ranks)

    @property
    def has_ended(self) -> bool:
        """Whether all processes have exited, or wait to be killed."""
        return all(rank.has_stopped or rank.exit_code is not None for rank in self._ranks)

    def send_signal(self, number: int) -> None:
        """Sends a signal to the running processes and their children."""
        for rank in self._ranks:
            if rank.process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(rank.process.pid, number)

    def interrupt(self, interruption: Interruption) -> None:
        """Asks all processes to save and stop, unless they have just been sent the same request."""
        if interruption != self._interruption:
            self._interruption = interruption
            for local_rank in range(len(self._ranks)):
                self.switchboard.tell(local_rank, interruption)

    def close(self) -> None:
        """Kills the processes with their children, and closes the socket and the outputs.

        The children of a process that has exited with code 0 are spared, because they may still be uploading the
        script's results, such as its model.
        """
        # Otherwise the directory would take the half file of a killed process for a closed one.
        if self.directory is not None:
            self.directory.close()
        for rank in self._ranks:
            has_succeeded = rank.process.poll() == 0
            if not has_succeeded:
                with suppress(ProcessLookupError):
                    # The process has its own session, so its ID is also that of its process group.
                    os.killpg(rank.process.pid, signal.SIGKILL)
                rank.process.wait()
        self.switchboard.close()
        self._outputs.close()


def _num_usable_cores() -> int:
    """Returns the machine's physical cores, or the fewer that a scheduler or a container allows."""
    limits = [psutil.cpu_count(logical=False) or 1]
    if hasattr(os, "sched_getaffinity"):
        limits.append(len(os.sched_getaffinity(0)))
    for paths in _CPU_QUOTA_FILES:
        with suppress(OSError, ValueError):  # Without a quota, the first number is "max" or -1.
            quota, period = map(int, " ".join(Path(path).read_text() for path in paths).split())
            if quota > 0:
                limits.append(math.ceil(quota / period))
    return min(limits)
