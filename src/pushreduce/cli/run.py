"""Runs an unchanged script on several machines.

    pushreduce run --ssh localhost,root@rented:22022 finetune.py --its --own --options
    pushreduce run --hosts node0,node1 finetune.py --its --own --options
    pushreduce run --hosts node0 trl sft --config sft.yaml
    pushreduce run --hosts node0 -m package.module
    pushreduce run --ddp --hosts node0,node1 train.py --its --own --options
    horovodrun -np 32 pushreduce run --ddp --algorithm lasgd train.py

A script with the Trainer of Transformers or Lightning needs no change. A plain loop needs a `pushreduce.DividedStep`.
With --ddp, a script for torchrun and DistributedDataParallel needs none.
With --ssh, this terminal copies the working directory, starts all hosts, and fetches the results.
With --hosts, start the same command on each machine, with the same PUSHREDUCE_SECRET.
One listed host must then be reachable, on port 29600 unless its entry names another.
In both cases, all traffic is encrypted, unless you give --trusted-network.
Under horovodrun, mpirun or torchrun, none is.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from pushreduce import algorithms
from pushreduce.cli.entry import fail
from pushreduce.communication.encrypted.addresses import DEFAULT_PORT, parse_hosts
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.peer_messages import MAX_HOSTS
from pushreduce.communication.runtime.health import outage
from pushreduce.communication.runtime.job import job_facts
from pushreduce.communication.runtime.launch import this_launch
from pushreduce.run.agent.devices import visible_gpus
from pushreduce.run.agent.options import Options, command_of, is_launcher
from pushreduce.run.agent.rendezvous import MAX_RANKS
from pushreduce.run.agent.terminal import Terminal
from pushreduce.run.agent.under_launcher import become_script
from pushreduce.run.ssh.messages import Command
from pushreduce.run.ssh.targets import (
    DEFAULT_DIRECTORY,
    DEFAULT_PYTHON,
    parse_targets,
    parse_variable,
    warning_about_variable,
)
from pushreduce.settings.command_line import Parser
from pushreduce.settings.error_text import in_one_line
from pushreduce.settings.section import option

_LIMITS = {"min_hosts": (1, MAX_HOSTS), "processes": (1, MAX_RANKS), "seed": (0, 2**32 - 1)}
_MAX_COPY_GB = 2
_PORTS_OF_SERVICES = (21, 22, 23, 25, 53)
"""The small numbers that are taken as ports when they follow a host's name.

A firewall may leave only one of these open. Any other number up to `MAX_RANKS` counts processes.
"""


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce run", description=__doc__)
    parser.advice = {
        f"--{name}": f"write --setting {name}=VALUE" for name in ("outer", "compression", "staleness")
    }
    parser.add_argument(
        "--ssh",
        metavar="LIST",
        help="The machines to start from here, as in localhost,root@rented:22022. Only those train.",
    )
    parser.add_argument(
        "--hosts",
        metavar="LIST",
        help="Names or addresses, as in node0,10.8.0.2:29601. You start the command on each.",
    )
    parser.add_argument(
        "--ddp",
        action="store_true",
        help="Run a script for torchrun. It gets DDP's batch, which in most scripts grows with the number of GPUs.",
    )
    parser.add_argument(
        "--trusted-network",
        action="store_true",
        help="Train over gloo and NCCL, which are faster on fast links, but neither encrypt nor authenticate.",
    )
    parser.add_argument(
        "--allow-differences",
        action="store_true",
        help="Train although the hosts differ in the script's modules, configuration files, options or checkpoints.",
    )
    parser.add_argument(
        "--min-hosts",
        type=int,
        metavar="N",
        help="The number of hosts to wait for at the start. (default: all listed, and with --hosts at least 2)",
    )
    parser.add_argument(
        "--processes",
        type=int,
        metavar="N",
        help="The processes on this host, or with --ssh on each. (default: one for each GPU, or 1)",
    )
    parser.add_argument(
        "--script-resumes",
        action="store_true",
        help="Restart a plain loop, or a script for Lightning or --ddp, if a host is lost. It must load its own "
        "checkpoints.",
    )
    parser.add_argument(
        "--seed", type=int, default=0, metavar="N", help="The seed of a script that sets none. (default: 0)"
    )
    parser.add_argument(
        "--algorithm",
        choices=[*algorithms.SELF_CHOOSING, *algorithms.names()],
        metavar="NAME",
        help="The algorithm of an unchanged script. auto averages the gradients in as many bits as the link has time "
        "for. forecast and streaming are faster on the slowest links, but change the training. (default: auto)",
    )
    parser.add_argument(
        "--setting",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="A setting of that algorithm, such as outer=whitened. It may be given several times.",
    )
    parser.add_argument(
        "-m", "--module", action="store_true", help="Run SCRIPT as a module, as `python -m` does."
    )
    parser.add_argument(
        "script",
        nargs=argparse.REMAINDER,
        metavar="SCRIPT",
        help="A file or an installed command, and its options.",
    )
    _add_options_of_ssh(parser)
    return parser


def _add_options_of_ssh(parser: Parser) -> None:
    group = parser.add_argument_group("with --ssh")
    group.add_argument(
        "--python",
        action="append",
        default=[],
        metavar="[HOST=]PATH",
        help=f"The Python that has the script's packages, on one host or on all others. (default: {DEFAULT_PYTHON})",
    )
    group.add_argument(
        "--remote-dir",
        action="append",
        default=[],
        metavar="[HOST=]PATH",
        help=f"The directory in which the job gets its folder. (default: {DEFAULT_DIRECTORY})",
    )
    group.add_argument(
        "--env",
        action="append",
        default=[],
        metavar="[HOST=]NAME[=VALUE]",
        help="A variable for all hosts or for one, such as HF_TOKEN or lab=CUDA_VISIBLE_DEVICES=1. It may be repeated.",
    )
    group.add_argument(
        "--port",
        action="append",
        default=[],
        metavar="HOST=PORT",
        help=f"The outside port to which a provider maps a host's port {DEFAULT_PORT}, for calls from other hosts.",
    )
    group.add_argument(
        "--max-copy-gb",
        type=float,
        metavar="GB",
        help=f"The most that one start may copy to a host. (default: {_MAX_COPY_GB})",
    )


def main() -> int:
    """Runs this host's part of the job, and returns its exit code."""
    arguments = build_parser().parse_args()
    try:
        if arguments.ssh is not None:
            return _run_over_ssh(arguments)
        for name in ("python", "remote_dir", "env", "port", "max_copy_gb"):
            if getattr(arguments, name):
                raise UsageError(f"{option(name)} needs --ssh: add that, or remove it")
        if arguments.allow_differences:
            os.environ[job_facts.ALLOW_VARIABLE] = "1"
        if arguments.hosts is None:
            _run_under_launcher(arguments)
        options = _options_of(arguments)
        from pushreduce.run.agent.agent import Agent  # gRPC is slow to import.

        agent = Agent(options)
        _announce_trust(arguments)
        return agent.run()
    except UsageError as error:
        fail(str(error))
    except OSError as error:
        fail(in_one_line(error))


def _run_over_ssh(arguments: argparse.Namespace) -> int:
    if arguments.hosts is not None:
        raise UsageError("--ssh and --hosts are two ways to start a job: remove one of them")
    max_gb = _MAX_COPY_GB if arguments.max_copy_gb is None else arguments.max_copy_gb
    if not max_gb > 0:
        raise UsageError(f"--max-copy-gb is {max_gb:g}: give a positive number")
    _check_numbers(arguments)
    variables = arguments.env + [f"{job_facts.ALLOW_VARIABLE}=1"] * arguments.allow_differences
    targets = parse_targets(arguments.ssh, arguments.python, arguments.remote_dir, arguments.port, variables)
    if (arguments.min_hosts or 0) > len(targets):
        raise UsageError(f"--min-hosts is {arguments.min_hosts}, but --ssh lists {len(targets)}: lower it")
    script, *options = words = _words_of(arguments)
    without_values = {text: parse_variable(text, targets).without_value for text in arguments.env}
    command = Command(
        words=words if arguments.module else [_as_hosts_find_it(script), *options],
        is_module=arguments.module,
        typed=_typed_before(words, without_values),
        num_ranks=arguments.processes,
        min_hosts=arguments.min_hosts or len(targets),
        script_resumes=arguments.script_resumes,
        seed=arguments.seed,
        algorithm=arguments.algorithm,
        settings=_settings_of(arguments),
        is_ddp=arguments.ddp,
        trusts_network=arguments.trusted_network,
    )
    from pushreduce.run.ssh.job import run_job  # The other ways need none of its libraries.

    _announce_trust(arguments)
    for text in arguments.env:
        if warning := warning_about_variable(text, targets):
            Terminal().say(warning)
    return run_job(targets, command, max_copy_bytes=max_gb * 1e9)


def _announce_trust(arguments: argparse.Namespace) -> None:
    """Prints the job's first line if the user has turned the encryption off."""
    if arguments.trusted_network:
        Terminal().say(
            "with --trusted-network, the training traffic between the hosts is neither encrypted nor authenticated"
        )


def _as_hosts_find_it(script: str) -> str:
    """Returns the name of a script in a copy of the working directory. An installed command keeps its name."""
    if not (script.endswith((".py", ".sh")) or is_launcher(script)):
        return script
    command_of([script])  # This refuses a mistake before any host is called.
    folder, name = os.path.split(script)
    for spelling in (os.path.abspath(folder), os.path.realpath(folder)):
        if Path(spelling).is_relative_to(Path.cwd()):
            return os.path.relpath(Path(spelling, name))
    raise UsageError(
        f"--ssh copies only the working directory, and {script!r} is outside it: change to a directory that holds "
        "the script and its data"
    )


def _run_under_launcher(arguments: argparse.Namespace) -> NoReturn:
    if this_launch().variable is None:
        script_options = [word.partition("=")[0] for word in arguments.script]
        if misplaced := next((option for option in script_options if option in ("--hosts", "--ssh")), None):
            raise UsageError(
                f"{misplaced} follows the script, and so counts as the script's own option: put the options of run "
                f"first, as in `pushreduce run {misplaced} node0,node1 train.py`"
            )
        raise UsageError(
            "--hosts is missing: name the machines, as in `pushreduce run --hosts node0,node1 train.py`, "
            "or start them all from here with --ssh"
        )
    if not arguments.ddp:
        raise UsageError(
            "under a launcher, pushreduce run takes only scripts for torchrun: add --ddp, or start it once on each "
            "machine with --hosts"
        )
    for name in ("min_hosts", "processes", "script_resumes"):
        if getattr(arguments, name):
            raise UsageError(
                f"{option(name)} needs --hosts, because here the launcher starts the ranks: remove it"
            )
    words = _words_of(arguments)
    command = [sys.executable, "-m", *words] if arguments.module else command_of(words)
    become_script(command, arguments.algorithm or algorithms.AUTO, _settings_of(arguments))


def _words_of(arguments: argparse.Namespace) -> list[str]:
    """Returns the script and its options."""
    if arguments.ddp and arguments.seed:
        raise UsageError("with --ddp, the script sets its own seeds as under torchrun: remove --seed")
    words: list[str] = arguments.script[1:] if arguments.script[:1] == ["--"] else arguments.script
    if not words:
        raise UsageError(
            "there is nothing to run: add a script, as in `pushreduce run --hosts node0 finetune.py`"
        )
    # torchrun drops a `--` that directly follows the script.
    return [words[0], *words[2:]] if arguments.ddp and words[1:2] == ["--"] else words


def _check_numbers(arguments: argparse.Namespace) -> None:
    for name, (lowest, highest) in _LIMITS.items():
        if (value := getattr(arguments, name)) is not None and not lowest <= value <= highest:
            raise UsageError(
                f"--{name.replace('_', '-')} is {value}: give a number from {lowest} to {highest}"
            )
    if problem := outage.find_problem():
        raise UsageError(problem)


def _typed_before(words: list[str], without_values: Mapping[str, str]) -> str:
    """Returns what the user has typed before the script's words.

    Args:
        without_values: The replacement for each value of --env, which may hold a secret.
    """
    own_words = [word for word in sys.argv[1 : -len(words)] if word not in ("-m", "--module")]
    replacements = {
        prefix + text: prefix + shown for text, shown in without_values.items() for prefix in ("", "--env=")
    }
    return f"{sys.argv[0]} {shlex.join(replacements.get(word, word) for word in own_words)}"


def _options_of(arguments: argparse.Namespace) -> Options:
    words = _words_of(arguments)
    _check_numbers(arguments)
    _refuse_slots(arguments.hosts)
    gpus = visible_gpus()
    return Options(
        hosts=arguments.hosts,
        words=[sys.executable, "-m", *words] if arguments.module else _command_after(arguments.hosts, words),
        arguments=words[1:],
        typed=_typed_before(words, without_values={}),
        gpus=gpus,
        num_ranks=arguments.processes or len(gpus.ids) or 1,
        min_hosts=arguments.min_hosts or max(len(parse_hosts(arguments.hosts)), 2),
        script_resumes=arguments.script_resumes,
        seed=arguments.seed,
        algorithm=arguments.algorithm,
        settings=_settings_of(arguments),
        is_ddp=arguments.ddp,
        trusts_network=arguments.trusted_network,
    )


def _refuse_slots(hosts: str) -> None:
    """Raises UsageError for a list in horovodrun's form, whose numbers would be taken for ports."""
    for entry in hosts.replace(",", " ").split():
        found = re.fullmatch(r"([^:]+|\[.+\]):([0-9]{1,2})", entry)
        if found and int(found[2]) <= MAX_RANKS and int(found[2]) not in _PORTS_OF_SERVICES:
            raise UsageError(
                f"{entry[:80]!a} in --hosts looks like Horovod's slots, but a number after the colon is a port here: "
                "list only the names. Each GPU gets a process, unless you give --processes"
            )


def _command_after(hosts: str, words: list[str]) -> list[str]:
    """Returns the command of one rank. If there is none, its first word may be the rest of the list of hosts."""
    try:
        return command_of(words)
    except UsageError as error:
        has_loose_comma = hosts.endswith(",") or words[0].startswith(",")
        precedes_script = any(word.endswith(".py") for word in words[1:2])
        if words[0].endswith(".py") or not (has_loose_comma or precedes_script) or is_launcher(words[0]):
            raise
        if not has_loose_comma:
            raise UsageError(
                f"{error}. If it is a host, add it to --hosts with a comma and no space"
            ) from error
        raise UsageError(
            f"the list of --hosts ends at the space after {hosts!r}, so {words[0]!r} was taken for the script: "
            "write the list without spaces, as in --hosts node0,node1"
        ) from error


def _settings_of(arguments: argparse.Namespace) -> dict[str, Any]:
    """Returns the algorithm's settings. Checking them here spares the user the wait for the hosts and the model."""
    algorithm = arguments.algorithm or algorithms.AUTO
    settings = dict(map(_setting_of, arguments.setting))
    if arguments.ddp and settings.get("pace") == "own":
        raise UsageError("with --ddp, all ranks take the same steps: remove --setting pace=own")
    if settings:
        from pushreduce.optimizer.keywords import check_automatic, settings_of

        try:
            if algorithm in algorithms.SELF_CHOOSING:
                check_automatic(algorithm, settings, "process")
            else:
                settings_of(algorithm, {name: value for name, value in settings.items() if name != "worker"})
        except ValueError as error:
            raise UsageError(f"--setting: {error}") from error
    return settings


def _setting_of(text: str) -> tuple[str, Any]:
    name, _, word = text.partition("=")
    if not (name and word):
        raise UsageError(f"--setting is {text!r}: write it as NAME=VALUE, such as outer=whitened")
    try:
        value = json.loads(word.lower())
    except ValueError:
        value = word
    return name.replace("-", "_"), value
