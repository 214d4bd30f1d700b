"""Runs all checks, alone or on the ranks of a job, and prints one line for each and a summary for a bug report."""

from __future__ import annotations

import platform
import subprocess
import traceback
from collections import Counter
from collections.abc import Sequence
from functools import partial

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime import host_facts
from pushreduce.communication.runtime.environment import describe_environment
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.device import choose_device
from pushreduce.self_test.checks import Check
from pushreduce.self_test.features import FEATURES, Feature, check_feature
from pushreduce.self_test.running import Result, judge, record, why_skipped
from pushreduce.self_test.scripts import SCRIPTS, Script, check_script

_NUM_SIMULATED_RANKS = 4
_SIMULATED_RANKS_PER_HOST = 2
_BACKEND_FACTS = ("horovod", "mpi4py", "mpi_library", "all_reduce")
_DRIVER_SECONDS = 10
_JITTER = 3.0
"""The jitter of the simulated cluster. Messages are delayed at random by several steps, so that stale ones occur."""


def check_alone(
    checks: Sequence[Check],
    wanted_device: str,
    features: Sequence[Feature] = (),
    scripts: Sequence[Script] = (),
) -> bool:
    """Runs the checks on simulated ranks that share one device, and then the scripts and the features.

    Returns:
        Whether none has failed.

    Raises:
        AgreedError: if the wanted device is missing.
    """
    (device,) = SimulatedCluster(1).run(partial(choose_device, wanted_device))
    _use_full_precision()
    cluster = SimulatedCluster(_NUM_SIMULATED_RANKS, ranks_per_host=_SIMULATED_RANKS_PER_HOST, jitter=_JITTER)
    backends = [f"{cluster.num_ranks} simulated ranks in one process"] if checks else []
    if features:
        backends += ["torch.distributed for the features"]
    report = _Report(checks, [_describe(device)], ", and ".join(backends))
    for check in checks:
        if check.spec.oracle is None:
            report.add(check, Result("skipped", "it has no oracle"))
            continue
        try:
            result = judge(check, cluster.run(partial(record, check, device=device))[0])
        except (
            Exception
        ) as error:  # The other checks are independent, and their results help to find the cause.
            traceback.print_exc()
            result = _failure(error)
        report.add(check, result)
    for script in scripts:
        report.add_job(script.title, check_script(script, device))
    for feature in features:
        report.add_job(feature.title, check_feature(feature, device))
    report.conclude(device)
    print("The algorithms were not checked on a backend. For that, start two or more ranks with a launcher.")
    return report.has_passed


def check_on_ranks(checks: Sequence[Check], wanted_device: str, communicator: Communicator) -> bool:
    """Runs the checks on the ranks of a job, and returns whether none has failed. It is collective, and rank 0 prints.

    Raises:
        AgreedError: on all ranks, if a rank lacks the wanted device.
    """
    device = choose_device(wanted_device, communicator)
    _use_full_precision()
    devices = communicator.allgather(_describe(device))
    num_hosts = sum(communicator.allgather(communicator.local_rank == 0))
    report = (
        _Report(checks, devices, _describe_backend(communicator, num_hosts))
        if communicator.rank == 0
        else None
    )
    has_locks = communicator.has_locked_vectors
    for check in checks:
        num_workers = num_hosts if check.worker == "host" else communicator.size
        try:
            reason = why_skipped(check, num_workers, has_locked_vectors=has_locks) if report else None
            if (reason := communicator.allgather(reason)[0]) is None:
                recording = record(check, communicator, device)
            if report:
                report.add(check, judge(check, recording) if reason is None else Result("skipped", reason))
        except Exception as error:  # The other ranks may be waiting for this one, so the job cannot continue.
            where = f"{check.title} in {check.dtype}, on rank {communicator.rank}"
            communicator.abort(f"{traceback.format_exc()}FAILED  {where}: {_failure(error).detail}")
    if report:
        report.conclude(device)
        print("To check run, offloading, torch.compile, FSDP2 and join, run this command without a launcher.")
    return all(communicator.allgather(report is None or report.has_passed))


class _Report:
    """Prints the results as they arrive. The set-up comes first, so that it is there even if a check crashes."""

    def __init__(self, checks: Sequence[Check], devices: Sequence[str], backend: str) -> None:
        self._width = max((len(check.title) for check in checks), default=0)
        self._counts: Counter[str] = Counter()
        self._set_up = f"devices:  {_counted(devices)}\nbackend:  {backend}\nversions: {_describe_versions()}"
        print(f"{self._set_up}\n", flush=True)

    @property
    def has_passed(self) -> bool:
        return not self._counts["FAILED"]

    def add(self, check: Check, result: Result) -> None:
        self._counts[result.verdict] += 1
        print(f"{result.verdict:7} {check.title:{self._width}}  {check.dtype}  {result.detail}", flush=True)

    def add_job(self, title: str, result: Result) -> None:
        self._counts[result.verdict] += 1
        titles = [script.title for script in SCRIPTS] + [feature.title for feature in FEATURES]
        width = max(map(len, titles))
        print(f"{result.verdict:7} {title:{width}}  {result.detail}", flush=True)

    def conclude(self, device: torch.device) -> None:
        counts = self._counts
        print(f"\n{self._set_up}")
        print(f"result:   {counts['ok']} passed, {counts['FAILED']} failed, {counts['skipped']} skipped")
        if not self.has_passed:
            print("Do not train with a configuration that failed. Paste this output into a bug report.")
        if device.type == "cpu":
            print("No GPU was tested. If there is one, --device cuda uses it or says why it cannot.")


def _use_full_precision() -> None:
    """Turns TF32 off, which some containers turn on. Its errors of 1e-3 would hide mistakes or be taken for them."""
    torch.set_float32_matmul_precision("highest")


def _failure(error: Exception) -> Result:
    return Result("FAILED", f"{type(error).__name__}: {' '.join(str(error).split())}")


def _describe(device: torch.device) -> str:
    if device.type == "cpu":
        return f"CPU ({platform.machine()})"
    major, minor = torch.cuda.get_device_capability(device)
    return f"{torch.cuda.get_device_name(device)} (compute capability {major}.{minor})"


def _describe_backend(communicator: Communicator, num_hosts: int) -> str:
    facts = describe_environment(communicator.size)
    details = [f"{key}: {' '.join(facts[key].split())}" for key in _BACKEND_FACTS if key in facts]
    ranks = f"{communicator.size} ranks on {num_hosts} host{'s' if num_hosts > 1 else ''}"
    return f"{facts['backend']}, {ranks} ({'; '.join(details)})"


def _describe_versions() -> str:
    versions = [f"pushreduce {host_facts.release('pushreduce')}", f"torch {torch.__version__}"]
    versions += [f"{name} {host_facts.release(name.lower())}" for name in ("Transformers", "Accelerate")]
    if torch.version.cuda:
        versions += [f"CUDA {torch.version.cuda}", _describe_driver()]
    if torch.distributed.is_available() and torch.distributed.is_nccl_available():
        versions.append(f"NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}")
    return ", ".join([*versions, f"Python {platform.python_version()}", platform.platform()])


def _describe_driver() -> str:
    """Returns the version of NVIDIA's driver and all GPUs that it lists, including those that are not checked."""
    command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_DRIVER_SECONDS, check=True)
    except OSError, subprocess.SubprocessError:
        return "no NVIDIA driver found"
    version = answer.stdout.partition("\n")[0]
    return f"NVIDIA driver {version} for {_counted(host_facts.gpus())}"


def _counted(names: Sequence[str]) -> str:
    return ", ".join(f"{count} x {name}" for name, count in Counter(names).items())
