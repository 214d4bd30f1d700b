"""Jobs that stop halfway and resume: with `join`, at their own pace, sharded, offloaded, whitened and in 4 bits.

`record_release.py` starts and resumes them with a release. The tests resume them with this tree and compare the
results, and `fingerprint_runs.py` does both halves. All functions work in the current directory.

A job is a run of `train` in `runs/NAME`, or a case of the script `resuming.py` in `states/CASE`. Only the functions in
the first section use names that are not public.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import runpy
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import pushreduce

TESTS = Path(__file__).resolve().parents[1]
sys.path += [str(TESTS.parent), str(TESTS / "end_to_end"), str(TESTS / "unit" / "support")]

from launch import launched, python, run_command, run_under_launcher, start_command, with_warm_workers  # noqa: E402, F401
from ports import reserve_port  # noqa: E402

SOURCE = Path(pushreduce.__file__).parents[1]
"""Real ranks import the same tree as this process."""
PROGRAM = Path(__file__).with_name("resuming.py")
STEP_SECONDS = (0.1, 0.27)
"""The virtual step times of the two simulated workers."""
SLOW_BITS_PER_SECOND = 1e3

SMALL = (
    "--dataset synthetic --image-size 1 --num-synthetic-samples 64 --num-synthetic-classes 2 --model mlp "
    "--batch-size-per-rank 4 --base-lr 1 --epochs 1 --emulated-step-seconds 0.1"
)
STREAMING = "--algorithm localsgd --local-steps 4 --num-fragments 2 --staleness 2 --outer-lr 0.8"
WHITENED = f"{STREAMING} --outer whitened --compression 4bit:hadamard"
LOW_MEMORY = f"{STREAMING} --outer nesterov --low-memory --compression 4bit"
CONSTANT = "--schedule constant --warmup-epochs 0"
QLORA = (
    "--recipe qlora --model base --data-dir chats.jsonl --lora-rank 2 --learning-rate 0.01 --warmup-steps 1 "
    f"--emulated-step-seconds 0.1 {WHITENED}"
)
COASTING = "--base-lr 1e-4 --epochs 16 --evaluate-every-epochs 16 --checkpoint-every-epochs 16"
"""Almost only the stored outer momentum then moves the weights, and it dies down, so the timing hardly matters."""

SIMULATED_WAYS = {
    **dict.fromkeys(("whitened", "offload", "offload-low-memory"), ("own", "consensus", "distributed")),
    **dict.fromkeys(("pace", "pace-auto", "join"), ("own", "consensus", "distributed", "coasting")),
    "qlora": ("own", "consensus"),
}
SIMULATED_STATES = [f"{case}/{way}" for case, ways in SIMULATED_WAYS.items() for way in ways]
SHARDED_CASES = ("fsdp", "fsdp-lasgd")
SHARDED_STATES = [f"{case}/{way}" for case in SHARDED_CASES for way in ("own", "distributed")]


# -- ways to start ranks -------------------------------------------------------------------------------------------


def slow_cluster(num_hosts: int, bits_per_second: float = SLOW_BITS_PER_SECOND) -> Any:
    from pushreduce.communication.simulated.cluster.model import ClusterModel
    from pushreduce.communication.simulated.cluster.transport import simulated_cluster

    return simulated_cluster(ClusterModel(num_hosts, bits_per_second, latency_seconds=1e-3, step_seconds=0.0))


def on_joining_hosts(body: Callable[[Any, int], Any]) -> list[Any]:
    """Calls `body` with the communicator and the number of each of the simulated hosts a and b."""
    from experiments.slow_links.host_network import SimulatedHosts
    from pushreduce.algorithms.worker.membership import host

    world = SimulatedHosts(["a", "b"], ["a", "b"], jitter=0.0)
    with mock.patch.object(
        host, "connect", side_effect=lambda _: world.hosts[world.scheduler.running_rank()]
    ):
        return world.run(lambda communicator, network: body(communicator, world.hosts.index(network)))


@contextlib.contextmanager
def in_this_process() -> Iterator[None]:
    """Keeps a run from drawing its figure, and from leaving its handlers of signals and of the log behind."""
    with (
        mock.patch("pushreduce.research.training.console.draw_curves"),
        mock.patch(
            "pushreduce.communication.runtime.health.stop_signals.install_signal_flag",
            return_value=lambda: None,
        ),
        mock.patch.object(logging.getLogger("pushreduce"), "handlers", []),
    ):
        yield


def simulate(num_hosts: int, options: str) -> None:
    """Runs `train` on simulated hosts. Unlike `pushreduce simulate`, it also resumes a run of real ones."""
    from pushreduce.communication.simulated.cluster.model import ClusterModel
    from pushreduce.research.simulation.simulated_run import train_simulated
    from pushreduce.research.training.settings.command_line import parse

    cluster = ClusterModel(num_hosts, 1e5, latency_seconds=1e-3, step_seconds=0.1)
    with in_this_process():
        assert train_simulated(parse(options.split()), cluster) == 0


def train_on_joining_hosts(
    options: str,
    stop_seconds: float = math.inf,
    name: str = "join",
    step_seconds: Sequence[float] = STEP_SECONDS,
) -> list[int]:
    """Runs `train` in `runs/NAME0` and `runs/NAME1`, and returns the exit codes. The hosts get SIGTERM at that time."""
    from pushreduce.communication.runtime.environment import describe_process
    from pushreduce.research.training.rank_setup import run_rank
    from pushreduce.research.training.settings.command_line import parse
    from pushreduce.workloads import build_workload

    def train(communicator: Any, index: int) -> int:
        own = f"--run-dir runs/{name}{index} --emulated-step-seconds {step_seconds[index]}"
        settings = parse(f"{options} {own}".split())
        return run_rank(
            settings,
            communicator,
            build_workload(settings.data, settings.of_workload, seed=settings.seed, rank=0, size=1),
            torch.device("cpu"),
            stop_signal=lambda: signal.SIGTERM if communicator.clock.now() > stop_seconds else None,
            environment=describe_process(1),
            start_command="pushreduce train",
        )

    with in_this_process():
        return on_joining_hosts(train)


def on_real_hosts(sizes: str, program: Path, *arguments: str) -> str:
    """Runs a program on hosts with these numbers of ranks, such as "2,1", and returns its output."""
    as_hosts = python(str(TESTS / "end_to_end" / "sharded" / "as_hosts.py"), sizes, str(program), *arguments)
    command = launched(sum(map(int, sizes.split(","))), as_hosts, "torchrun")
    variables = {"PYTHONPATH": str(SOURCE), "HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": ""}
    finished = run_command(command, cwd=Path.cwd(), env=variables, timeout_seconds=280)
    assert finished.exit_code == 0, finished.output
    return finished.output


def on_real_joining_hosts(*commands: Sequence[str], exit_code: int = 0) -> list[str]:
    """Runs one command per host, and returns the outputs. The list of hosts replaces the argument "HOSTS"."""
    variables = {
        "PYTHONPATH": str(SOURCE),
        "PUSHREDUCE_SECRET": "a secret for tests",
        "PUSHREDUCE_BACKEND": "torch",
    }
    listed = ",".join(f"localhost:{reserve_port()}" for _ in commands)
    with contextlib.ExitStack() as stack:
        jobs = []
        for index, command in enumerate(commands):
            complete = [listed if each == "HOSTS" else each for each in command]
            job = start_command(complete, log=Path.cwd() / f"{index}.log", cwd=Path.cwd(), env=variables)
            jobs.append(stack.enter_context(job))
        ended = [job.finish() for job in jobs]
    assert all(each.exit_code == exit_code for each in ended), "\n".join(each.output for each in ended)
    return [each.output for each in ended]


# -- runs of train -------------------------------------------------------------------------------------------------


def save_base_model() -> None:
    """Writes the inputs of QLoRA, which are a tiny language model and chats."""
    from tiny_pretrained import save_chats, save_model
    from transformers import AutoConfig, AutoModelForCausalLM

    base = save_model(Path("base"))
    smaller = AutoConfig.from_pretrained(
        base, hidden_size=32, head_dim=16, intermediate_size=32, tie_word_embeddings=True
    )
    # Values that fit into bfloat16 take half of the space in an archive.
    AutoModelForCausalLM.from_config(smaller).bfloat16().float().save_pretrained(base)
    save_chats(Path("chats.jsonl"))


def start_runs() -> None:
    unequal = "--pace own --emulated-rank-slowness 1 2.7"
    simulate(2, f"{SMALL} {CONSTANT} {WHITENED} {unequal} --epochs 2.5 --run-dir runs/pace")
    simulate(2, f"{QLORA} --run-dir runs/qlora")
    joining = f"{SMALL} {CONSTANT} --algorithm auto --join a,b --epochs 7"
    assert train_on_joining_hosts(joining, stop_seconds=6.5) == [128 + signal.SIGTERM] * 2
    train_sharded(f"{SMALL} {CONSTANT} {WHITENED} --fsdp --emulated-step-seconds 0 --epochs 2")


def train_sharded(options: str) -> None:
    on_real_hosts("2,1", SOURCE / "train.py", *options.split(), "--run-dir", "runs/fsdp")


RESUMED_RUNS = {
    "pace/own": (2, "--epochs 5"),
    "pace/coasting": (2, COASTING),
    "pace/other-hosts": (3, "--epochs 5 --emulated-rank-slowness 1 1 2"),
    "join/own": (None, ""),
    "join/coasting": (None, COASTING),
    "join/alone": (1, "--join None"),
    "qlora/own": (2, "--epochs 2"),
    "fsdp/own": (None, "--epochs 4"),
    "fsdp/unsharded": (2, "--epochs 4 --no-fsdp --emulated-step-seconds 0.1"),
}
"""The number of simulated hosts and the options for each way to resume. With None, the hosts join or shard again."""


def resume_run(name: str) -> dict[str, Any]:
    """Resumes a run as `RESUMED_RUNS` says, and returns its result. This changes the run's directory."""
    run, (num_hosts, options) = name.partition("/")[0], RESUMED_RUNS[name]
    folder = Path("runs", "join0" if run == "join" else run)
    if num_hosts is not None:
        simulate(num_hosts, f"{options} --resume --run-dir {folder}")
    elif run == "join":
        assert train_on_joining_hosts(f"{options} --resume") == [0, 0]
    else:
        train_sharded(f"{options} --resume")
    return result_of_run(folder)


def result_of_run(folder: Path) -> dict[str, Any]:
    from pushreduce.research.training.reporting.metrics import read_records

    evaluations = [
        each for each in read_records(folder / "metrics.rank0.jsonl") if each["kind"] == "evaluation"
    ]
    return {"weights": torch.load(folder / "model.pt"), "samples": evaluations[-1]["samples"]}


# -- the script ----------------------------------------------------------------------------------------------------


def simulate_script(program: Path, function: str, case: str, *arguments: str) -> None:
    script = runpy.run_path(str(program))

    def body(communicator: Any, index: int) -> None:
        script[function](case, *arguments, script["Place"](index, communicator, STEP_SECONDS[index]))

    if case == "join":
        on_joining_hosts(body)
    else:
        slow_cluster(2).run(lambda communicator: body(communicator, communicator.rank))


def save_states() -> None:
    for case in SIMULATED_WAYS:
        simulate_script(PROGRAM, "save", case)
    on_real_hosts("2,1", PROGRAM, "save", *SHARDED_CASES)


def resume_state(program: Path, name: str) -> dict[str, Any]:
    """Resumes from one of `SIMULATED_STATES`, and returns the result."""
    simulate_script(program, "resume", *name.split("/"))
    return result_of_script(name)


def resume_states_on_real_hosts(program: Path, sizes: str, names: Sequence[str]) -> dict[str, Any]:
    on_real_hosts(sizes, program, "resume", *names)
    return {name: result_of_script(name) for name in names}


def result_of_script(name: str) -> dict[str, Any]:
    """Returns the weights and the progress, which all ranks must agree on, and how often each sample was used."""
    results = [torch.load(path) for path in sorted(Path("results", name).iterdir())]
    used = [each for result in results for each in result.pop("used")]
    torch.testing.assert_close(results[1:], results[:1] * (len(results) - 1), rtol=0, atol=0)
    return results[0] | {"uses": torch.tensor(used).bincount()}


def probe_arithmetic() -> torch.Tensor:
    """Returns a result whose last bits show whether this processor and torch round as another pair did."""
    values = (torch.arange(19.0 * 19).view(19, 19) ** 2 % 101 / 101 - 0.5).requires_grad_()
    gram = (values @ values.T).tanh().softmax(dim=1) + torch.eye(19)
    return torch.autograd.grad(torch.linalg.inv(gram).norm(), values)[0]


def start_and_resume(work: Path) -> dict[str, Any]:
    """Starts all jobs in the new folder `work`, resumes copies of them in every way, and returns the results."""
    work.mkdir()
    with in_folder(work):
        save_base_model()
        start_runs()
        save_states()
    results = {}
    for name in RESUMED_RUNS:
        with in_copy_of(work):
            results[f"runs/{name}"] = resume_run(name)
    with in_copy_of(work):
        states = {name: resume_state(PROGRAM, name) for name in SIMULATED_STATES}
        states |= resume_states_on_real_hosts(PROGRAM, "2,1", SHARDED_STATES)
    return results | {f"states/{name}": result for name, result in states.items()}


@contextlib.contextmanager
def in_copy_of(folder: Path) -> Iterator[None]:
    with tempfile.TemporaryDirectory() as copy, in_folder(shutil.copytree(folder, Path(copy, folder.name))):
        yield


@contextlib.contextmanager
def in_folder(folder: Path) -> Iterator[None]:
    before = Path.cwd()
    os.chdir(folder)
    try:
        yield
    finally:
        os.chdir(before)
