"""What the user has asked of `pushreduce run` on this host."""

from __future__ import annotations

import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from pushreduce.communication.encrypted.addresses import Place
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.job import config_files, fingerprints, job_facts
from pushreduce.run.agent.devices import Gpus

CONFIG_SUFFIXES = (".yaml", ".yml", ".toml", ".json", ".sh")
_OPTION = re.compile(
    r"(?:(?P<long>--[A-Za-z][\w.-]*)(?:=|$)|(?P<short>-[A-Za-z]{1,3})(?:=|$)|(?P<letter>-[A-Za-z]))(?P<value>.*)",
    re.ASCII | re.DOTALL,
)
"""The pattern of an option and any value in the same word, as in `--lr`, `--lr=0.1`, `-lr=0.1` and `-j4`."""
_SECRET_OPTION = re.compile("token|key|secret|password", re.IGNORECASE)
_ASSIGNMENT = re.compile(r"\+*(?P<name>[A-Za-z_][\w.]*)=[^=]", re.ASCII)
"""The pattern of an option in the form `name=value`, which Hydra and LLaMA-Factory use."""
_SHELL_SYNTAX = re.compile(r"(?<!\S)#.*|[\"']|\\\r?\n")
"""The pattern of a shell script's comments, quotes and continued lines."""
_LAUNCHERS = ("torchrun", "mpirun", "mpiexec", "horovodrun", "deepspeed", "srun")


@dataclass(frozen=True)
class Options:
    """The parsed command line of `pushreduce run`, and the digests by which commands are compared."""

    hosts: str | Place
    """The user's list of hosts, or this host's place in the job if a launcher knows the network."""
    words: Sequence[str]
    """The command that starts one process of the script, split into words."""
    arguments: Sequence[str]
    """The script's own arguments, which are the end of `words`."""
    typed: str
    """The words that the user has typed before the script's command, for messages."""
    gpus: Gpus
    num_ranks: int
    """The number of processes to start on this host."""
    min_hosts: int
    """The number of hosts that must be present for the job to begin."""
    script_resumes: bool
    """Whether the user has said that the script loads its own checkpoints after a restart."""
    seed: int
    algorithm: str | None
    """The algorithm that the user has named, if any."""
    settings: dict[str, Any]
    """The algorithm's settings, from --setting."""
    is_ddp: bool = False
    """Whether the script is written for DDP, and not for one GPU."""
    job_id: str = ""
    """A name that a launcher keeps until the job has finished, however often it starts the agents."""
    trusts_network: bool = False
    """Whether the hosts' ranks connect to each other directly, without encryption."""
    state_folder: str = ""
    """The name of `folder`, if a launcher gives all hosts the same."""

    @cached_property
    def folder(self) -> Path:
        """The folder in which the command keeps the states from which it resumes."""
        return Path(".pushreduce", self.state_folder or state_folder_of(self.words, self.seed)).absolute()

    @property
    def command_id(self) -> str:
        """A digest of the script's words, without the path at which this host has found its program."""
        program = os.path.basename(self.words[0]).rstrip("0123456789.")  # python3.12 counts as python.
        return digest(ascii([program, self.words[1:]]).encode())

    @property
    def command_facts(self) -> dict[str, str]:
        """The values that affect the name of `folder` but not `command_id`. Each key names its value in messages."""
        files = {f"the file {_escaped(name)}": digest(content) for name, content in self._config_files}
        return {**files, "the path of the program": ascii(self.words[0]), job_facts.SEED: str(self.seed)}

    @property
    def of_script(self) -> dict[str, str]:
        """The facts of the script's options and of the configuration files that they name. They show no value."""
        by_option = _values_by_option(self.arguments)
        outputs = {
            str(Path(word))
            for option in filter(fingerprints.names_output, by_option)
            for word in by_option[option]
        }
        files = {
            name: _values_in(name, content) for name, content in self._config_files if name not in outputs
        }
        facts = {job_facts.ALLOW: str(job_facts.are_differences_allowed())}
        for name, values in files.items():
            facts[job_facts.FILE + _escaped(name)] = fingerprints.of_values(values)
        for option, words in by_option.items():
            # The hosts may give their files different names, so an option stands for its file's content.
            values = [pair for word in words for pair in files.get(str(Path(word)), [(option, word)])]
            facts[job_facts.OPTION + option] = fingerprints.of_values(values if words else [(option, True)])
        return facts

    @cached_property
    def _config_files(self) -> list[tuple[str, bytes]]:
        """The name and the content of each configuration file in the command, as it was at the start."""
        return [(str(path), path.read_bytes()) for path in files_in(self.words)]


def files_in(words: Iterable[str]) -> list[Path]:
    """Returns the small configuration files that a command names."""
    names = (word.split("=")[-1] for word in words)  # A word may be `--config=a.yaml`.
    paths = [Path(name) for name in names if name.endswith(CONFIG_SUFFIXES) and os.path.isfile(name)]
    return [path for path in paths if path.stat().st_size <= config_files.MAX_BYTES]


def _values_in(name: str, content: bytes) -> list[tuple[str, object]]:
    """Returns the named values in a configuration file. Each line of a shell script is read like a command."""
    if not name.endswith(".sh"):
        return config_files.values_in(name, content)
    lines = _SHELL_SYNTAX.sub("", content.decode("latin-1")).splitlines()
    commands = (_values_by_option(line.removeprefix("export ").split()) for line in lines)
    return [
        (option, word)
        for command in commands
        for option, words in command.items()
        for word in words or ["true"]
    ]


def state_folder_of(words: Sequence[str], seed: int) -> str:
    """Returns the name of the folder for a command's states.

    It is a digest of the command, the seed and the configuration files, so that a job with other options does not
    resume from these states.
    """
    contents = [path.read_bytes() for path in files_in(words)]
    return digest(ascii([words, seed, contents]).encode())


def _escaped(text: str) -> str:
    """Returns the text as `ascii` escapes it, without the quotes around it."""
    return ascii(text)[1:-1]


def _values_by_option(words: Sequence[str]) -> dict[str, list[str]]:
    """Groups a script's arguments by the names of their options.

    For example, `data --lr=0.1 --fp16` gives `{"argument 1": ["data"], "--lr": ["0.1"], "--fp16": []}`.

    The names are shown in messages, so a secret must not be taken for one. The word after an option such as `--token`
    therefore counts as its value even if it begins with a single dash.
    """
    values: dict[str, list[str]] = {}
    option = ""  # This is the latest option, to which any following values belong.
    for index, word in enumerate(words):
        is_awaited_secret = _SECRET_OPTION.search(option) and not values[option] and not word.startswith("--")
        if not is_awaited_secret and (found := _OPTION.fullmatch(word)):
            option = found["long"] or found["short"] or found["letter"]
            values.setdefault(option, [])
            if found["value"]:
                values[option].append(found["value"])
        elif not is_awaited_secret and (found := _ASSIGNMENT.match(word)):
            values.setdefault(found["name"], []).append(word.partition("=")[2])
        elif option:
            values[option].append(word)
        else:
            values[f"argument {index + 1}"] = [word]
    return values


def is_launcher(program: str) -> bool:
    """Returns whether a program starts several ranks itself, as torchrun does."""
    return os.path.basename(program) in _LAUNCHERS


def command_of(words: Sequence[str]) -> list[str]:
    """Returns the command that runs a file or an installed program, with an interpreter in front if it needs one.

    It raises UsageError if the program is a launcher such as torchrun, or cannot be found.

    A `.py` file at the given path gets this Python. Any other file there gets an interpreter only if it is
    not executable: bash for `.sh`, and otherwise this Python. A program found by searching gets none.
    """
    name, *arguments = words
    if is_launcher(name):
        raise UsageError(
            f"pushreduce run takes the place of {name}: give it the command for one GPU, or add --ddp and give it the "
            "command of one rank"
        )
    is_python = name.endswith(".py")
    if os.path.isfile(name) and (is_python or not os.access(name, os.X_OK)):
        return ["bash" if name.endswith(".sh") else sys.executable, name, *arguments]
    # Python's own folder of programs comes first, so that its virtual environment need not be activated.
    folders = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path(), os.curdir])
    if (program := shutil.which(name, path=folders)) is None:
        kind = "no such file" if is_python else "no such file or command"
        raise UsageError(
            f"{name!r} cannot be run ({kind}): correct the name, or copy or install it on this host"
        )
    return [program, *arguments]
