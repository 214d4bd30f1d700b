"""Checks `pushreduce run`. A script must reach the same weights under two agents on this machine as alone."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import torch

from pushreduce.algorithms import WITH_FORECAST
from pushreduce.self_test.processes import Program, reserved_ports, run_programs
from pushreduce.self_test.running import Result
from pushreduce.self_test.script_model import OUTPUT_VARIABLE, Model

_FORECAST = (
    "--algorithm",
    WITH_FORECAST,
    "--setting",
    "forecast=true",
    "--setting",
    "compression=8bit:hadamard",
)
_MAX_DIFFERENCE = 0.05
"""The largest difference that passes in each part of the model, as a share of the distance that it has moved.

On a CPU, bfloat16 and messages of 8 bits leave 0.01, and gradients that are one step late without a forecast 0.25.
"""


class Script(NamedTuple):
    """A script that `run` is checked with."""

    title: str
    module: str
    """The script's module in this package."""
    options: Sequence[str] = ()
    """The options of `run` that it needs."""
    packages: Sequence[str] = ()
    """The optional packages that it needs."""


SCRIPTS = [
    Script("run --ddp with a forecast", "ddp_script", options=["--ddp"]),
    Script("run with Trainer and a forecast", "trainer_script", packages=["transformers", "accelerate"]),
]


def check_script(script: Script, device: torch.device) -> Result:
    """Trains a script under two agents and alone, all on `device`, and compares the weights."""
    if missing := [package for package in script.packages if find_spec(package) is None]:
        return Result("skipped", f"it needs {' and '.join(missing)}")
    with tempfile.TemporaryDirectory(prefix="pushreduce-") as name, reserved_ports() as ports:
        folder = Path(name)
        programs = _programs(script, device, folder, ports)
        outputs = [Path(program.variables[OUTPUT_VARIABLE]) for program in programs]
        for output in outputs:
            output.mkdir()
        if problem := run_programs(programs, folder):
            return Result("FAILED", problem)
        return _judge(outputs[0], outputs[1:])


def _programs(script: Script, device: torch.device, folder: Path, ports: Sequence[int]) -> list[Program]:
    """Returns the script alone, followed by an agent for each port."""
    alone = ["-m", f"{__package__}.{script.module}", device.type]
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    agent = ["-m", "pushreduce", "run", "--hosts", hosts, *script.options, *_FORECAST, *alone]
    arguments_by_name = {"the script alone": alone} | {f"agent {index}": agent for index in range(len(ports))}
    variables = {
        # All share one GPU. With more, an agent would start a process for each, and a Trainer would enlarge its batch.
        "CUDA_VISIBLE_DEVICES": _visible_name(device),
        "TMPDIR": str(folder),  # An agent that is killed cannot remove its temporary files.
        "HF_HUB_OFFLINE": "1",
    }
    return [
        Program(name, arguments, variables | {OUTPUT_VARIABLE: str(folder / name)})
        for name, arguments in arguments_by_name.items()
    ]


def _visible_name(device: torch.device) -> str:
    """Returns the value of CUDA_VISIBLE_DEVICES that shows a process only this device."""
    if device.type == "cpu":
        return ""
    given = os.environ.get("CUDA_VISIBLE_DEVICES")
    return given.split(",")[device.index].strip() if given else str(device.index)


def _judge(alone: Path, hosts: Sequence[Path]) -> Result:
    """Compares the weights that the script has saved in these folders."""
    initial = Model().weights()
    reference = torch.load(alone / "end.pt")
    differences = [
        weights.dist(reference[part]) / initial[part].dist(reference[part])
        for host in hosts
        for part, weights in torch.load(host / "end.pt").items()
    ]
    difference = float(torch.stack(differences).max())  # Python's max can lose a NaN.
    detail = f"difference {difference:.0e}, limit {_MAX_DIFFERENCE:.0e}"
    # A job that waits for every gradient would get the right weights too, but would have tested no forecast.
    first, second = (torch.load(host / "middle.pt")["linear"] for host in hosts)
    if torch.equal(first, second):
        return Result("FAILED", f"the ranks have made no forecasts of their own, {detail}")
    return Result("ok" if difference <= _MAX_DIFFERENCE else "FAILED", detail)
