"""Recognises the launcher that has started this rank."""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import psutil

from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.settings.command_line import HOST_LIST_OPTIONS, HOSTFILE_VARIABLE, program_command

_TORCHRUN_VARIABLE = "TORCHELASTIC_RUN_ID"
_TORCHRUN = {"torchrun", "torch.distributed.run", "torch.distributed.launch"}
_MPIRUN = {"mpirun", "mpiexec", "mpiexec.hydra", "prterun", "orterun"}
_OF_HOROVODRUN = re.compile(r" (-l -np .* --map-by slot|--allow-run-as-root --tag-output) ")
"""horovodrun replaces itself by mpirun, with these options for MPICH and for Open MPI."""
_ONLY_OF_MPIRUN = {"-np", "-ppn", "-bind-to", "--bind-to", "-genvlist", "-wdir"}
"""Options that only mpirun has. If one of these follows the list of hosts, the program's command has not begun."""
_HOSTS_OF_HOROVODRUN = re.compile(r" -np \d+ +(?:-ppn (\d+) +-hosts|-H) (\S+)")
_MAY_HOLD_SECRET = re.compile(
    r"(-x|--?g?env|env)$|(?!--(nnodes|nproc|node|master|local|max|rdzv[-_](id|backend|endpoint))[\w-]*=|\w+_timeout=).*="
)
"""Matches a word that sets a variable, and any assignment other than torchrun's usual options."""
_START_TIME_FIELD = 19
"""The index of a process's start time in /proc/PID/stat, after its name. Unlike psutil's, it ignores clock changes."""


def torchrun_job() -> str | None:
    """Returns an ID that stays the same when torchrun restarts this rank, or None without torchrun.

    It identifies this host's torchrun process and the program's options. torchrun's own run ID is not enough, because
    users pass the same one to every job, and its count of restarts omits those for a joining host.
    """
    if has_agent():  # `pushreduce run` restarts its ranks too.
        assignment = client().assignment
        return assignment.job_id or hashlib.sha256(os.fsencode(assignment.socket)).hexdigest()[:16]
    if _TORCHRUN_VARIABLE not in os.environ:
        return None
    agent, _ = torchrun_process()
    started = Path(f"/proc/{agent}/stat").read_text().rpartition(")")[2].split()[_START_TIME_FIELD]
    boot = Path("/proc/sys/kernel/random/boot_id").read_text()
    return hashlib.sha256(repr((boot, agent, started, sys.argv[1:])).encode()).hexdigest()[:16]


def is_started_over_ssh() -> bool:
    """Returns whether `run --ssh` has started this rank. Its user may not have this host's absolute paths."""
    return has_agent() and client().assignment.is_started_over_ssh


def torchrun_process() -> tuple[int, list[str]]:
    """Returns the ID and the command line of this rank's torchrun. The line is empty if another program embeds it."""
    return next(
        (ancestor for ancestor in _ancestors() if _TORCHRUN & _names(ancestor[1])), (os.getppid(), [])
    )


def start_command(size: int, local_size: int) -> str:
    """Returns the command, without options, that starts this program in the same way on the same number of ranks.

    If the launcher's own command line is not known, the hosts are left for the user to fill in.
    """
    program = program_command()
    is_one_host = local_size == size
    if is_started_over_ssh():  # A plain `python` may not be the one that the user has named.
        program = program.removeprefix("python -m ")
    if has_agent():
        return f"{client().assignment.command} {program}"
    if _TORCHRUN_VARIABLE in os.environ:
        target = program.removeprefix("python ") if program.startswith("python ") else f"-m {program}"
        if not is_one_host and (typed := _up_to_options(torchrun_process()[1], _TORCHRUN)):
            return shlex.join(["torchrun", *typed])
        options = (
            f"--standalone --nproc-per-node {local_size}"
            if is_one_host
            else "[each host's options as before]"
        )
        return f"torchrun {options} {target}"
    for depth, (_, words) in enumerate(_ancestors()):
        line = " ".join(words)
        if depth == 0 and size > 1 and line.startswith("slurmstepd"):
            return f"srun -n {size} {program}"
        if _MPIRUN & _names(words[:1]):
            whole = _with_whole_host_list(words)
            if _OF_HOROVODRUN.search(line):
                return f"horovodrun -np {size} {'' if is_one_host else _hosts_of_horovodrun(whole)}{program}"
            if not (is_one_host or (HOSTFILE_VARIABLE in os.environ and "-bind-to none" in line)):
                if typed := _up_to_options(whole, _MPIRUN):
                    return shlex.join(["mpirun", *typed])
                return f"mpirun -np {size} -machinefile FILE {program}"
            break
    if is_one_host:
        return f"mpirun -np {size} {program}" if size > 1 else program
    installed = re.fullmatch(r"((?:python -m )?pushreduce) [a-z-]+", program)
    hostfile = shlex.quote(os.environ.get(HOSTFILE_VARIABLE, "FILE"))
    return f"{installed[1] if installed else 'pushreduce'} launch -np {size} --hostfile {hostfile} {program}"


def _with_whole_host_list(words: list[str]) -> list[str]:
    """Joins a list such as `a:2,b:2`, which MPICH's mpirun splits into four words within its own command line.

    It returns no words if the end of the list is unclear, because a word such as `head` may be a host or a program.
    """
    start = next((index + 1 for index, word in enumerate(words) if word in HOST_LIST_OPTIONS), len(words))
    if start == len(words) or "," in words[start]:
        return words
    parts = list(takewhile(lambda word: not word.startswith("-"), words[start + 1 :]))
    if _ONLY_OF_MPIRUN.isdisjoint(words[start + 1 + len(parts) :][:1]):
        programs = [part for part in parts if shutil.which(part)]
        if programs and not Path(programs[0]).name.startswith(
            ("python", Path(sys.argv[0].partition(" ")[0]).name)
        ):
            return []
        parts = parts[: parts.index(programs[0])] if programs else parts
    rest = "".join(f":{part}" if part.isdigit() else f",{part}" for part in parts)
    return [*words[:start], words[start] + rest, *words[start + 1 + len(parts) :]]


def _hosts_of_horovodrun(words: list[str]) -> str:
    """Returns horovodrun's option for the hosts that it has passed to mpirun, and a space."""
    if (found := _HOSTS_OF_HOROVODRUN.search(" ".join(words))) is None:
        return "--hostfile FILE "
    slots, hosts = found.groups()
    return f"-H {shlex.quote(','.join(f'{host}:{slots}' for host in hosts.split(',')) if slots else hosts)} "


def _up_to_options(words: list[str], launchers: set[str]) -> list[str]:
    """Returns the words between a launcher's name and this program's options, if it has started the program itself."""
    end = len(words) - len(sys.argv[1:])
    last = shlex.split(program_command())[-1]
    if end < 1 or words[end - 1 :] != [last, *sys.argv[1:]]:
        return []
    typed = words[1 + next(index for index, word in enumerate(words) if Path(word).name in launchers) : end]
    # The command goes into the log.
    return [] if any(map(_MAY_HOLD_SECRET.match, typed)) else typed


def _ancestors() -> Iterator[tuple[int, list[str]]]:
    """Yields the ID and the command line of this process's parent, of its parent, and so on."""
    with suppress(psutil.Error):  # The chain ends at a process that has exited or is hidden from this user.
        for process in psutil.Process().parents():
            yield process.pid, process.cmdline()


def _names(words: list[str]) -> set[str]:
    """Returns the names that may be a command's program, which can follow `python` or `python -m`."""
    return {Path(word).name for word in words[:3]}
