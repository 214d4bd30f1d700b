"""Checks the features for slow links. Each runs in two new processes on this machine (`feature_rank.py`)."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from pathlib import Path
from typing import NamedTuple

import torch

from pushreduce.communication.runtime.devices import gpus
from pushreduce.self_test.processes import NUM_RANKS, Program, reserved_ports, run_programs
from pushreduce.self_test.running import Result

_MAX_DIFFERENCE = 0.05
"""The largest difference that passes, as a share of the distance that the weights have moved.

A device may round a few values the other way.
"""


class Feature(NamedTuple):
    title: str
    is_automatic: bool = False
    """Whether `streaming` chooses. Otherwise the job gets the settings that it chooses on a slow link."""
    offloads: bool = False
    compiles: bool = False
    shards: bool = False
    joins: bool = False


FEATURES = [
    Feature("streaming's settings for a slow link"),
    Feature("the same with offloading", offloads=True),
    Feature("the same with torch.compile", compiles=True),
    Feature("the same with FSDP2", shards=True),
    Feature("streaming with FSDP2 on one host", is_automatic=True, shards=True),
    Feature("join", is_automatic=True, joins=True),
    Feature("join with FSDP2", is_automatic=True, shards=True, joins=True),
]


def check_feature(feature: Feature, device: torch.device) -> Result:
    """Runs a feature, and compares its weights with a reference and its step time with the plain optimizer's."""
    if feature.shards and not feature.joins and device.type == "cuda" and gpus.num_usable_gpus() < NUM_RANKS:
        return Result("skipped", f"it needs {NUM_RANKS} GPUs")
    if feature.compiles and not shutil.which(os.environ.get("CXX", "g++")):
        return Result("skipped", "torch.compile needs a C++ compiler")
    with tempfile.TemporaryDirectory(prefix="pushreduce-") as name, reserved_ports() as ports:
        if problem := _run_ranks(feature, device, folder := Path(name), ports):
            return Result("FAILED", problem)
        ranks = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(NUM_RANKS)]
    reference = torch.tensor(ranks[0]["reference"], dtype=torch.float64)
    distances = torch.stack(
        [torch.tensor(result["change"], dtype=torch.float64).dist(reference) for result in ranks]
    )
    difference = float(distances.max() / reference.norm())
    ratio = sum(result["seconds"] for result in ranks) / sum(result["plain_seconds"] for result in ranks)
    detail = (
        f"difference {difference:.0e}, limit {_MAX_DIFFERENCE:.0e}, {ratio:.2f} times the plain step time"
    )
    if not all(result["has_learnt"] for result in ranks):
        return Result("FAILED", f"the loss has not fallen, {detail}")
    return Result("ok" if difference <= _MAX_DIFFERENCE else "FAILED", detail)  # NaN fails.


def _run_ranks(feature: Feature, device: torch.device, folder: Path, ports: list[int]) -> str:
    """Returns "" once both ranks have written their results, or else what went wrong."""
    hosts = ",".join(f"localhost:{port}" for port in ports)
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports[0]), "WORLD_SIZE": str(NUM_RANKS)}
    programs = []
    for rank in map(str, range(NUM_RANKS)):
        arguments = [
            "-m",
            f"{__package__}.feature_rank",
            feature.title,
            device.type,
            rank,
            hosts,
            str(folder),
        ]
        variables = {"PUSHREDUCE_BACKEND": "torch"}
        if not feature.joins:
            variables |= {**job, "RANK": rank}
        programs.append(Program(f"rank {rank}", arguments, variables))
    return run_programs(programs, folder)
