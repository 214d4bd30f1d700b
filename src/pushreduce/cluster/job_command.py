"""Parses the command of a job for horovodrun, mpirun or `pushreduce launch`, and rewrites it for a restart."""

from __future__ import annotations

import re
from pathlib import Path

from pushreduce.cluster import hostfile
from pushreduce.cluster.hostfile import Host
from pushreduce.settings.command_line import Parser

_NUM_RANKS = ("-np", "--np", "-n", "--n", "--num-proc")
_HOST_LIST = ("-H", "-host", "--host", "-hosts", "--hosts")
_HOSTFILE = ("-hostfile", "--hostfile", "-machinefile", "--machinefile", "-f")
_CHOSEN_BACKEND = re.compile(rb"^ +backend: (?!auto)(\w+)", re.MULTILINE)
"""Finds the backend in a run's saved settings. Loading them would need the workloads that the job's program adds."""


class JobCommand:
    """A launcher with its options, followed by `pushreduce train` or a Python file with its options.

    Args:
        words: the words of the command line.

    Raises:
        ValueError: if the words are not such a command, or its hosts cannot be read.
    """

    def __init__(self, words: list[str]) -> None:
        program = _index_of_program(words)
        if program is None:
            raise ValueError(
                "no program to start: give a command such as mpirun -np 4 pushreduce train --run-dir runs/a"
            )
        self.words = words
        self._launcher = [part for word in words[:program] for part in _split_option(word)]
        self._program = words[program:]
        options = Parser("pushreduce train", add_help=False)
        options.add_argument("--run-dir", "--run_dir", type=Path)
        options.add_argument("--resume", action="store_true")
        options.add_argument("--auto-resume", "--auto_resume", action="store_true")
        known, _ = options.parse_known_args(self._program[1:])
        if known.run_dir is None:
            raise ValueError(
                f"{self._program[0]} needs --run-dir, so that a restart can find the run: add it"
            )
        self.run_dir: Path = known.run_dir
        self._is_resumed: bool = known.resume or known.auto_resume
        num_ranks = self._value_of(_NUM_RANKS)
        if num_ranks is not None and not num_ranks.isdigit():
            raise ValueError(f"{num_ranks!r} is not a number of ranks: correct it")
        self.num_ranks = None if num_ranks is None else int(num_ranks)
        """The number of ranks, or None if the command does not give it."""
        self._host_lines = self._read_host_lines()
        where = self._value_of(_HOSTFILE) or "hosts"
        self.hosts = hostfile.parse("\n".join(self._host_lines), where) if self._host_lines else []
        """The hosts that the command names. If there are none, the job runs here or under a batch system."""

    def num_ranks_on(self, hosts: list[Host]) -> int | None:
        """Returns the number of ranks to start on a subset of `self.hosts`, or None if the launcher decides.

        It is the requested number, reduced if these hosts do not have enough slots.
        """
        slots = sum(host.slots for host in hosts)
        if self.num_ranks is None:
            return slots or None
        if hosts == self.hosts:
            return self.num_ranks
        # When all slots are taken, MPICH wraps around to the first host.
        ranks_per_slot = -(-self.num_ranks // sum(host.slots for host in self.hosts))
        return min(self.num_ranks, ranks_per_slot * slots)

    def again(self, hosts: list[Host], new_hostfile: Path) -> list[str]:
        """Returns the command that resumes the run on a subset of `self.hosts`.

        Args:
            new_hostfile: the file to write if some hosts are left out. It replaces the command's hostfile, if any.
        """
        launcher = list(self._launcher)
        if hosts != self.hosts:
            lines = hostfile.lines_of(hosts, self._host_lines)
            new_hostfile.write_text("".join(line + "\n" for line in lines))
            _replace(launcher, _HOST_LIST, ",".join(lines))
            _replace(launcher, _HOSTFILE, str(new_hostfile))
            _replace(launcher, _NUM_RANKS, str(self.num_ranks_on(hosts)))
        if self._is_resumed:
            return launcher + self._program
        settings = self.run_dir / "settings.yaml"
        if not settings.exists():  # The run may have begun on other hosts' disks.
            return [*launcher, *self._program, "--auto-resume"]
        # --resume restores all settings except the backend. A trace cannot be resumed.
        options = ["--run-dir", str(self.run_dir), "--resume", "--no-trace"]
        if chosen := _CHOSEN_BACKEND.search(settings.read_bytes()):
            options += ["--backend", chosen[1].decode()]
        return [*launcher, self._program[0], *options]

    def _read_host_lines(self) -> list[str]:
        if (hosts := self._value_of(_HOST_LIST)) is not None:
            return hosts.split(",")
        if (path := self._value_of(_HOSTFILE)) is None:
            return []
        return hostfile.read_text(path).splitlines()

    def _value_of(self, names: tuple[str, ...]) -> str | None:
        place = _place(self._launcher, names)
        return None if place is None else self._launcher[place]


def _index_of_program(words: list[str]) -> int | None:
    """Returns the index of the word that the training options follow: a Python file, or `train` after `pushreduce`."""
    for index, word in enumerate(words):
        if word.endswith(".py") or (
            word == "train" and index > 0 and Path(words[index - 1]).name == "pushreduce"
        ):
            return index
    return None


def _split_option(word: str) -> list[str]:
    """Splits a launcher option such as `--hostfile=FILE` into two words."""
    name, equals, value = word.partition("=")
    return [name, value] if equals and name in _NUM_RANKS + _HOST_LIST + _HOSTFILE else [word]


def _place(words: list[str], names: tuple[str, ...]) -> int | None:
    """Returns the index of the value of the option that has one of these names."""
    return next((index + 1 for index, word in enumerate(words[:-1]) if word in names), None)


def _replace(words: list[str], names: tuple[str, ...], value: str) -> None:
    if (place := _place(words, names)) is not None:
        words[place] = value
