"""Checks the features for slow links. Each runs in two new processes on this machine (`feature_rank.py`)."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import torch

from pushreduce.communication.runtime.devices import gpus
from pushreduce.simulation.self_test.running import Result

NUM_RANKS = 2
_TIME_LIMIT_SECONDS, _POLL_SECONDS = 900.0, 0.1
_OF_LAUNCHERS = tuple(
    "SLURM_ OMPI_ PMI MPI_LOCAL HOROVOD_ TORCHELASTIC_ LOCAL_ ROLE_ GROUP_ RANK WORLD_SIZE".split()
)
"""Variables that begin like this describe the job that the command itself runs in."""
_MAX_DIFFERENCE = 0.05
"""The largest difference that passes, as a share of the distance that the weights have moved.

A device may round a few values the other way.
"""


class Feature(NamedTuple):
    title: str
    is_automatic: bool = False
    """Whether `auto` chooses. Otherwise the job gets the settings that it chooses on a slow link."""
    offloads: bool = False
    compiles: bool = False
    shards: bool = False
    joins: bool = False


FEATURES = [
    Feature("auto's settings for a slow link"),
    Feature("the same with offloading", offloads=True),
    Feature("the same with torch.compile", compiles=True),
    Feature("the same with FSDP2", shards=True),
    Feature("auto with FSDP2 on one host", is_automatic=True, shards=True),
    Feature("join", is_automatic=True, joins=True),
    Feature("join with FSDP2", is_automatic=True, shards=True, joins=True),
]


def check_feature(feature: Feature, device: torch.device) -> Result:
    """Runs a feature, and compares its weights with a reference and its step time with the plain optimizer's."""
    if feature.shards and not feature.joins and device.type == "cuda" and gpus.num_usable_gpus() < NUM_RANKS:
        return Result("skipped", f"it needs {NUM_RANKS} GPUs")
    if feature.compiles and not shutil.which(os.environ.get("CXX", "g++")):
        return Result("skipped", "torch.compile needs a C++ compiler")
    with tempfile.TemporaryDirectory(prefix="pushreduce-") as name, _reserved_ports() as ports:
        if problem := _run_ranks(feature, device, folder := Path(name), ports):
            return Result("FAILED", problem)
        ranks = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(NUM_RANKS)]
    reference = torch.tensor(ranks[0]["reference"], dtype=torch.float64)
    distances = torch.stack(
        [torch.tensor(each["change"], dtype=torch.float64).dist(reference) for each in ranks]
    )
    difference = float(distances.max() / reference.norm())
    ratio = sum(each["seconds"] for each in ranks) / sum(each["plain_seconds"] for each in ranks)
    detail = (
        f"difference {difference:.0e}, limit {_MAX_DIFFERENCE:.0e}, {ratio:.2f} times the plain step time"
    )
    if not all(each["has_learnt"] for each in ranks):
        return Result("FAILED", f"the loss has not fallen, {detail}")
    return Result("ok" if difference <= _MAX_DIFFERENCE else "FAILED", detail)  # NaN fails.


@contextmanager
def _reserved_ports() -> Iterator[list[int]]:
    """Yields a port for each rank, on which the rank can listen and which Linux assigns to no other program."""
    with ExitStack() as stack:
        holders = [stack.enter_context(socket.socket()) for _ in range(NUM_RANKS)]
        for holder in holders:
            # A socket that does not listen shares its port with a server that also sets this option.
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("", 0))
        yield [holder.getsockname()[1] for holder in holders]


def _run_ranks(feature: Feature, device: torch.device, folder: Path, ports: list[int]) -> str:
    """Returns "" once both ranks have written their results, or else what went wrong."""
    paths = [str(Path(__file__).parents[3]), *filter(None, [os.environ.get("PYTHONPATH")])]
    variables = {name: each for name, each in os.environ.items() if not name.startswith(_OF_LAUNCHERS)}
    variables |= {"PUSHREDUCE_BACKEND": "torch", "PYTHONPATH": os.pathsep.join(paths)}
    if feature.joins:
        variables["PUSHREDUCE_SECRET"] = secrets.token_hex(16)
    else:
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports[0]), "WORLD_SIZE": str(NUM_RANKS)}
    hosts = ",".join(f"localhost:{each}" for each in ports)
    logs, processes = [folder / f"{rank}.log" for rank in range(NUM_RANKS)], []
    with ExitStack() as stack:
        for rank, log in enumerate(logs):
            arguments = feature.title, device.type, str(rank), hosts, str(folder)
            process = subprocess.Popen(
                [sys.executable, "-m", f"{__package__}.feature_rank", *arguments],
                env=variables | ({} if feature.joins else {"RANK": str(rank)}),
                stdin=subprocess.DEVNULL,
                stdout=stack.enter_context(log.open("w")),
                stderr=subprocess.STDOUT,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        deadline = time.monotonic() + _TIME_LIMIT_SECONDS
        while None in (codes := [each.poll() for each in processes]) and not any(codes):
            if time.monotonic() > deadline:
                break
            time.sleep(_POLL_SECONDS)
    if codes == [0] * NUM_RANKS:
        return ""
    print("".join(each.read_text(errors="replace") for each in logs), file=sys.stderr, flush=True)
    code = next(filter(None, codes), None)
    return (
        f"a rank has ended with exit code {code}"
        if code
        else f"it has not ended in {_TIME_LIMIT_SECONDS:g} s"
    )
