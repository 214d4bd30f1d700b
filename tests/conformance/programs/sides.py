"""Runs a program's scenarios on every rank, first under DDP with gloo and then under pushreduce, and saves the results.

Both sides run in the same processes, because importing a trainer takes longer than all scenarios together.

- A scenario marked `@compared` takes a `Side`, and returns results that must be equal on both sides up to rounding.
- A scenario marked `@only_pushreduce` takes the pushreduce side, and makes its own assertions.

With `--settings-of-auto`, the compared scenarios run under the settings that `streaming` can choose on a slow link.
Each scenario gets every update rule, and the settings that differ only in their numbers take turns.
"""

from __future__ import annotations

import gc
import os
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from choices_of_auto import CHOICES, WHITENED

import pushreduce
from pushreduce.communication.runtime import backend
from pushreduce.communication.runtime.launch import this_launch

RANK, SIZE = this_launch().rank, this_launch().num_ranks
_CHOICES = CHOICES | {"whitened": [WHITENED], "scaled": []}
SETTINGS_OF_AUTO = {
    f"{family}-{index}": {"algorithm": each.algorithm, **each.settings}
    for family, candidates in _CHOICES.items()
    for index, each in enumerate(candidates)
}
_compared, _only_pushreduce = [], []


@dataclass(frozen=True)
class Side:
    is_ddp: bool
    folder: Path
    """An empty folder for this scenario and side, the same on all ranks."""
    keywords: dict
    """The algorithm and its settings, for scenarios that do not choose their own."""


def compared(scenario):
    _compared.append(scenario)
    return scenario


def only_pushreduce(scenario):
    _only_pushreduce.append(scenario)
    return scenario


def supported(names):
    """Returns the names without those of the algorithms that this job's backend refuses."""
    with_locks = ("adpsgd", "easgd", "parameter-server", "preduce")
    return [name for name in names if backend.name() == "mpi" or name not in with_locks]


def gather(value):
    values = [None] * SIZE
    dist.all_gather_object(values, value)
    return values


def weights(model):
    return {name: tensor.detach().clone() for name, tensor in model.state_dict().items()}


def assert_same_on_all_ranks(model):
    first, *others = gather(weights(model))
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)


def _run(scenarios, *, is_ddp, between, setting=None):
    results, chosen = {}, sys.argv[1:]
    for scenario in scenarios:
        if not chosen or scenario.__name__ in chosen:
            folder = Path("ddp" if is_ddp else "pushreduce", setting or "", scenario.__name__).resolve()
            folder.mkdir(parents=True, exist_ok=True)
            torch.manual_seed(0)
            results[scenario.__name__] = scenario(
                Side(is_ddp, folder, SETTINGS_OF_AUTO.get(setting, {"algorithm": "allreduce"}))
            )
            dist.barrier()
            between()
    return results


def _scenarios_by_setting():
    names_by_rule = defaultdict(list)
    for name, keywords in SETTINGS_OF_AUTO.items():
        names_by_rule[keywords["algorithm"], keywords.get("outer")].append(name)
    return {
        name: _compared[turn :: len(names)]
        for names in names_by_rule.values()
        for turn, name in enumerate(names)
    }


def main(between=lambda: None):
    """Runs the scenarios that the command line names, or all. `between` resets a trainer's global state."""
    gc.freeze()  # Trainers collect garbage often, which is slow with so many modules.
    before = dict(os.environ)
    place = {"RANK": RANK, "LOCAL_RANK": RANK, "WORLD_SIZE": SIZE, "LOCAL_WORLD_SIZE": SIZE}
    os.environ.update({name: str(value) for name, value in place.items()}, GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo", init_method=Path("store").resolve().as_uri(), rank=RANK, world_size=SIZE)
    under_ddp = _run(_compared, is_ddp=True, between=between)
    # If no scenario has run, another rank may still be connecting, and would fail if this one closed its sockets.
    dist.barrier()
    dist.destroy_process_group()
    for name in os.environ.keys() - before.keys():
        del os.environ[name]
    pushreduce.init()
    if "--settings-of-auto" in sys.argv:
        ours = {
            name: _run(scenarios, is_ddp=False, between=between, setting=name)
            for name, scenarios in _scenarios_by_setting().items()
        }
    else:
        ours = _run([*_compared, *_only_pushreduce], is_ddp=False, between=between)
    torch.save({"ddp": under_ddp, "pushreduce": ours}, f"rank{RANK}.pt")
