"""The command of a job, as a person gives it to horovodrun, mpirun or scripts/launch: read, and changed for a restart.

Owns which options of these launchers name the hosts and the number of ranks, and what has a run go on. Starts nothing.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from pushreduce.communication.mpi.startup import hostfile
from pushreduce.communication.mpi.startup.hostfile import Host

_NUM_RANKS = ("-np", "--np", "-n", "--n", "--num-proc")
_HOST_LIST = ("-H", "-host", "--host", "-hosts", "--hosts")
_HOSTFILE = ("-hostfile", "--hostfile", "-machinefile", "--machinefile", "-f")


class JobCommand:
    """A launcher with its options, then `python src/train.py` with its own.

    Args:
        words: of the command line.

    Raises:
        ValueError: it is no such command, or its hosts cannot be read; one line with the remedy.
    """

    def __init__(self, words: list[str]) -> None:
        program = next((index for index, word in enumerate(words) if word.endswith(".py")), None)
        if program is None:
            raise ValueError(
                "no program to start: give for example mpirun -np 4 python src/train.py --run-dir runs/a"
            )
        self.words = words
        self._launcher = [part for word in words[:program] for part in _apart(word)]
        self._program = words[program:]
        options = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        options.add_argument("--run-dir", "--run_dir", type=Path)
        options.add_argument("--resume", action="store_true")
        known, _ = options.parse_known_args(self._program[1:])
        if known.run_dir is None:
            raise ValueError(f"{self._program[0]} needs --run-dir, by which a restart finds the run: add it")
        self.run_dir: Path = known.run_dir
        self._is_resumed: bool = known.resume
        num_ranks = self._value_of(_NUM_RANKS)
        if num_ranks is not None and not num_ranks.isdigit():
            raise ValueError(f"{num_ranks!r} is no number of ranks: correct it")
        self.num_ranks = None if num_ranks is None else int(num_ranks)
        """None: not given."""
        self._host_lines = self._read_host_lines()
        where = self._value_of(_HOSTFILE) or "hosts"
        self.hosts = hostfile.parse("\n".join(self._host_lines), where) if self._host_lines else []
        """None are named: it is this machine, or the launcher asks a batch system."""

    def num_ranks_on(self, hosts: list[Host]) -> int | None:
        """As many ranks as were asked for, or as these of `self.hosts` have slots for. None: the launcher knows."""
        slots = sum(host.slots for host in hosts)
        if self.num_ranks is None:
            return slots or None
        if hosts == self.hosts:
            return self.num_ranks
        # Where all slots are taken, MPICH begins anew at the first host.
        ranks_per_slot = -(-self.num_ranks // sum(host.slots for host in self.hosts))
        return min(self.num_ranks, ranks_per_slot * slots)

    def again(self, hosts: list[Host], new_hostfile: Path) -> list[str]:
        """The command that goes on with the run on these of `self.hosts`.

        Args:
            new_hostfile: written where the command has a hostfile and not all of its hosts are wanted.
        """
        launcher = list(self._launcher)
        if hosts != self.hosts:
            # Its own lines, since launchers differ in the form that they read.
            lines = [self._host_lines[host.line - 1] for host in hosts]
            new_hostfile.write_text("".join(line + "\n" for line in lines))
            _replace(launcher, _HOST_LIST, ",".join(lines))
            _replace(launcher, _HOSTFILE, str(new_hostfile))
            _replace(launcher, _NUM_RANKS, str(self.num_ranks_on(hosts)))
        has_begun = (self.run_dir / "settings.yaml").exists()
        if self._is_resumed or not has_begun:
            return launcher + self._program
        # All settings are saved with the run. A trace cannot go on.
        return [*launcher, self._program[0], "--run-dir", str(self.run_dir), "--resume", "--no-trace"]

    def _read_host_lines(self) -> list[str]:
        if (hosts := self._value_of(_HOST_LIST)) is not None:
            return hosts.split(",")
        if (path := self._value_of(_HOSTFILE)) is None:
            return []
        try:
            return Path(path).read_text().splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise ValueError(f"cannot read the hostfile {path}: {error}") from error

    def _value_of(self, names: tuple[str, ...]) -> str | None:
        place = _place(self._launcher, names)
        return None if place is None else self._launcher[place]


def _apart(word: str) -> list[str]:
    """`--hostfile=FILE` as two words."""
    name, equals, value = word.partition("=")
    return [name, value] if equals and name in _NUM_RANKS + _HOST_LIST + _HOSTFILE else [word]


def _place(words: list[str], names: tuple[str, ...]) -> int | None:
    """Of the value of the option that is called by one of `names`."""
    return next((index + 1 for index, word in enumerate(words[:-1]) if word in names), None)


def _replace(words: list[str], names: tuple[str, ...], value: str) -> None:
    if (place := _place(words, names)) is not None:
        words[place] = value
