"""One start of the script on this host, with a process for each GPU."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass
from statistics import fmean

import msgspec
import psutil

from pushreduce.algorithms import AUTO
from pushreduce.cluster.run.options import Options
from pushreduce.cluster.run.relay import Outputs
from pushreduce.communication.encrypted.addresses import SECRET_VARIABLE
from pushreduce.communication.encrypted.network import EncryptedNetwork
from pushreduce.communication.encrypted.switchboard import Switchboard
from pushreduce.communication.interface.agent_messages import (
    Assignment,
    Ending,
    Failed,
    FromRank,
    Interruption,
    Progress,
    Ready,
    RendezvousInfo,
    Stopped,
    Utilisation,
)
from pushreduce.communication.runtime.agent import UploadBan
from pushreduce.communication.runtime.launch import AGENT_VARIABLE
from pushreduce.integrations.attached import UNATTACHED, with_startup_folder
from pushreduce.integrations.ddp.request import Position, Request
from pushreduce.settings.section import BAD_INPUT

_OF_LAUNCHERS = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *("PMI_SIZE", "OMPI_COMM_WORLD_SIZE"),
)
"""A platform may have set them, but the script must see one process."""
_SECONDS_FOR_LAST_WORDS = 0.2
_SECOND_PROCESS = (
    "error: the command trains in more than one process: give pushreduce run one for a single GPU"
)
_WITHOUT_GROUP = (
    "it has started no process group: give it the options that it needs under torchrun, or remove --ddp"
)


@dataclass
class _Rank:
    process: subprocess.Popen[bytes]
    ready: Ready | None = None
    utilisation: Utilisation | None = None
    is_ending: bool = False
    has_stopped: bool = False
    exited_at: float = math.inf

    @property
    def exit_code(self) -> int | None:
        """It is None for a moment longer, during which the process's last message arrives."""
        return (
            self.process.returncode if time.monotonic() > self.exited_at + _SECONDS_FOR_LAST_WORDS else None
        )

    @property
    def has_crashed(self) -> bool:
        """A wrapper such as `accelerate launch` turns its child's death by a signal into an ordinary exit code."""
        code = self.exit_code or 0
        return code < 0 or (code > 0 and self.ready is not None and not self.is_ending)


class Script:
    """The processes of the script. `update` notes what they have said or done.

    A script for one GPU starts at once, and waits for the rendezvous when it begins to train. One for DDP reads its
    rank in its first lines, and so starts only when `assign` gives it that.
    """

    def __init__(self, options: Options, network: EncryptedNetwork, socket: str, *, reports: bool) -> None:
        self.switchboard = Switchboard(network, socket)
        self.seconds_left = math.inf
        self.start_up_seconds = 0.0
        self.reported_failure: Failed | None = None
        self._started_at = time.monotonic()
        self._interruption: Interruption | None = None
        self._was_terminated = False
        self.upload_ban = UploadBan(socket)
        self.upload_ban.lift()
        self._outputs = Outputs()
        self._options = options
        self._socket = socket
        self._ranks: list[_Rank] = []
        for local_rank in () if options.is_ddp else range(options.num_ranks):
            variables = _for_one_gpu(options, socket, local_rank, reports=reports and local_rank == 0)
            self._start(variables)

    def assign(self, local_rank: int, info: RendezvousInfo) -> None:
        """Gives a process its rank. Call it for the local ranks in their order."""
        self.switchboard.tell(local_rank, info)
        if self._options.is_ddp:
            self._start(_for_ddp(self._options, self._socket, Position.among(info.hosts, info.rank)))

    def _start(self, variables: dict[str, str]) -> None:
        is_first = not self._ranks
        # In a session of its own, it does not get a Ctrl-C before it has saved its state.
        process = subprocess.Popen(
            self._options.words,
            env=variables,
            stdin=None if is_first else subprocess.DEVNULL,
            stdout=self._outputs.stdout if is_first or self._options.is_ddp else subprocess.DEVNULL,
            stderr=self._outputs.stderr,
            start_new_session=True,
        )
        self._ranks.append(_Rank(process))

    def update(self) -> None:
        for rank in self._ranks:
            if rank.process.poll() is not None:
                rank.exited_at = min(rank.exited_at, time.monotonic())
        while self.switchboard.inbox:
            local_rank, message = self.switchboard.inbox.popleft()
            self._note(self._ranks[local_rank], message)

    def _note(self, rank: _Rank, message: FromRank) -> None:
        match message:
            case Ready() if rank.ready is not None:
                self.reported_failure = Failed(_SECOND_PROCESS, BAD_INPUT, is_printed=False)
            case Ready():
                rank.ready = message
                self.start_up_seconds = time.monotonic() - self._started_at
            case Progress():
                self.seconds_left = message.seconds_left
            case Utilisation():
                rank.utilisation = message
            case Ending():
                rank.is_ending = True
            case Stopped():
                self._was_terminated |= self._interruption is None
                rank.has_stopped = True
            case Failed():
                rank.has_stopped = True
                self.reported_failure = self.reported_failure or message

    @property
    def ready(self) -> Ready | None:
        """The first rank's message, once all wait for the rendezvous."""
        if self._options.is_ddp:
            return Ready({}, "none")
        return self._ranks[0].ready if all(each.ready for each in self._ranks) else None

    @property
    def utilisation(self) -> Utilisation | None:
        """The host's share of the batch and its ranks' mean waiting, once all have reported theirs."""
        told = [each.utilisation for each in self._ranks if each.utilisation is not None]
        if not told or len(told) < len(self._ranks):
            return None
        return Utilisation(sum(each.batch_share for each in told), fmean(each.waiting_share for each in told))

    @property
    def seconds_ready(self) -> float:
        return time.monotonic() - self._started_at - self.start_up_seconds

    @property
    def failure(self) -> Failed | None:
        """An error of the script, which another start would only repeat."""
        if self.reported_failure is not None:
            return self.reported_failure
        for rank in self._ranks:
            if rank.exit_code and not rank.has_crashed:
                # A script for torchrun fails before it connects, because it finds no RANK.
                hint = "" if rank.ready or self._options.is_ddp else ". If it needs torchrun, add --ddp"
                return Failed(
                    f"error: the script has ended with code {rank.exit_code}: see its output{hint}",
                    rank.exit_code,
                    False,
                )
            if rank.exit_code == 0 and rank.ready is None:
                cause = _WITHOUT_GROUP if self._options.is_ddp else UNATTACHED
                return Failed(f"error: the script has ended, but {cause}", BAD_INPUT, is_printed=False)
        return None

    @property
    def has_crashed(self) -> bool:
        return self._was_terminated or any(each.has_crashed for each in self._ranks)

    @property
    def fatal_signal(self) -> int | None:
        """The number of the signal that has ended a process, if any."""
        codes = (each.exit_code or 0 for each in self._ranks)
        return next((-code for code in codes if code < 0), None)

    @property
    def has_finished(self) -> bool:
        return all(each.exit_code == 0 for each in self._ranks)

    @property
    def has_stopped(self) -> bool:
        """Whether no process has anything left to save. One that has not connected has not trained."""
        return all(each.has_stopped or each.exit_code is not None or not each.ready for each in self._ranks)

    def interrupt(self, interruption: Interruption) -> None:
        if interruption != self._interruption:
            self._interruption = interruption
            for local_rank in range(len(self._ranks)):
                self.switchboard.tell(local_rank, interruption)

    def close(self) -> None:
        """Kills the processes, with their children. Those of a finished script may still be uploading."""
        for rank in self._ranks:
            if rank.process.poll() != 0:
                with suppress(ProcessLookupError):
                    os.killpg(rank.process.pid, signal.SIGKILL)
                rank.process.wait()
        self.switchboard.close()
        self._outputs.close()


def _for_one_gpu(options: Options, socket: str, local_rank: int, *, reports: bool) -> dict[str, str]:
    """Returns the variables of a process that takes itself for the only one."""
    gpu = options.gpus[local_rank % len(options.gpus)] if options.gpus else ""
    variables = _common_variables(options, socket, local_rank, gpu, reports=reports)
    # A script may number its labels in the order of a set.
    variables.setdefault("PYTHONHASHSEED", str(options.seed))
    if gpu:
        variables["CUDA_VISIBLE_DEVICES"] = gpu
    if not reports:
        variables["WANDB_MODE"] = "disabled"
    return variables


def _for_ddp(options: Options, socket: str, position: Position) -> dict[str, str]:
    """Returns the variables of a process that sees all of its host's GPUs, and decides itself whether it reports."""
    request = Request(options.algorithm or AUTO, options.settings, position.rank, position.size)
    common = _common_variables(options, socket, position.local_rank, gpu="", reports=True)
    return common | position.variables() | request.variables()


def _common_variables(
    options: Options, socket: str, local_rank: int, gpu: str, *, reports: bool
) -> dict[str, str]:
    assignment = Assignment(
        socket,
        local_rank,
        reports,
        options.seed,
        options.algorithm,
        options.settings,
        str(options.folder),
        options.typed,
        options.command_id,
        options.command_facts,
        gpu,
        options.job_id,
    )
    variables = {
        name: value for name, value in os.environ.items() if name not in (SECRET_VARIABLE, *_OF_LAUNCHERS)
    }
    variables[AGENT_VARIABLE] = msgspec.json.encode(assignment).decode()
    if options.num_ranks > 1:
        num_cores = psutil.cpu_count(logical=False) or 1
        variables.setdefault("OMP_NUM_THREADS", str(max(num_cores // options.num_ranks, 1)))
    return with_startup_folder(variables)
