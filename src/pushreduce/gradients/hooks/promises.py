"""The lines that tell the user of `--ddp` which model to expect."""

from __future__ import annotations

from functools import cache

from pushreduce.algorithms.auto.explanation import same_as, since_resuming
from pushreduce.algorithms.worker.sharding.shard_averager import HYBRID_SHARDING
from pushreduce.communication.runtime.job import job_facts
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer import process

is_resumed = False
"""Whether the script has loaded an optimizer's state."""
_held_back: list[str] = []


def say_ddp_averages(cause: str) -> None:
    """Says that the job is left as it would be under torchrun, and why."""
    model = (
        same_as("torchrun's") if job_facts.are_differences_allowed() else "the same model as under torchrun"
    )
    say_once(f"you get {model}, but no further communication is overlapped, because {cause}")


def say_in_next_pass(line: str) -> None:
    """Holds a promise back, because the script may yet load a checkpoint."""
    _held_back.append(line)


def say_held_back() -> None:
    while _held_back:
        say_once(_held_back.pop(0))


def say_not_compressed(clause: str) -> None:
    """Says that a sharded job cannot gain. `clause` gives the cause, and ends with words such as "so nothing is"."""
    say_once(f"{clause} compressed. To gain, use FSDP2 to {HYBRID_SHARDING}")


def say(line: str) -> None:
    """Prints a line on rank 0."""
    if process.rank() == 0:
        say_above_bars(f"pushreduce: {since_resuming(line) if is_resumed else line}")


@cache
def say_once(line: str) -> None:
    """Works like `say`. The cache keeps the same line from being printed again."""
    say(line)
