"""Finds a host's GPUs and names them for the user. It asks nvidia-smi, because asking torch would take seconds."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import takewhile

from pushreduce.communication.interface.errors import UsageError
from pushreduce.settings.error_text import listed

_VARIABLE = "CUDA_VISIBLE_DEVICES"
_SECONDS_TO_LIST_GPUS = 60
_SECONDS_TO_NAME_GPUS = 10
"""The longest wait for nvidia-smi if the user has chosen the GPUs, so that only their names depend on it."""
_NO_ANSWER = "it does not answer"
_GPU_LINE = re.compile(r"GPU \d+: (?P<model>.*?)(?: \(UUID: (?P<uuid>.*)\))?\s*")
_DRIVER_FILES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""The files of NVIDIA's, AMD's and WSL's drivers. A host with one may have a GPU that no nvidia-smi lists."""
_MAX_TEXT_LENGTH = 300
"""The most characters that a `Label` in a host's status may have."""
_MAX_NAMED_HOSTS = 3


@dataclass(frozen=True)
class Gpus:
    """The GPUs that the job may use on this host."""

    ids: Sequence[str] = ()
    """The values of CUDA_VISIBLE_DEVICES that each select one GPU, such as `["0", "1"]`."""
    models: Sequence[str] = ()
    """The model of each GPU, or "" where that is not known."""
    all_models: Sequence[str] = ()
    """The models that nvidia-smi lists. They are known even if it is not known which GPU has which."""
    is_chosen: bool = False
    """Whether the user has set CUDA_VISIBLE_DEVICES."""
    problem: str = ""
    """What nvidia-smi has said if it has failed."""

    def used_by(self, num_ranks: int) -> str:
        """Returns the devices of so many processes as a phrase, such as "2 x NVIDIA L4"."""
        if not self.ids:
            return self._without_gpus()
        uses_all = set(self.ids[:num_ranks]) == {str(index) for index in range(len(self.all_models))}
        models = self.all_models if uses_all else self.models[:num_ranks]
        if all(models):
            counted = [f"{count} x {model}" for model, count in Counter(models).items()]
            return _as_label(" + ".join(counted))
        count = "1 GPU" if len(models) == 1 else f"{len(models)} GPUs"
        return f"{count} (according to {_VARIABLE})" if self.is_chosen else count

    def _without_gpus(self) -> str:
        if self.problem:
            return "an unknown device (nvidia-smi fails)"
        if sys.platform == "darwin":  # The trainers choose Apple's GPU by themselves.
            return "the CPU or Apple's GPU"
        if self.is_chosen:
            return f"the CPU ({_VARIABLE} names no GPU)"
        if any(map(os.path.exists, _DRIVER_FILES)):
            return "an unknown device (no NVIDIA GPU was found)"
        return "the CPU (no NVIDIA GPU was found)"

    def warning(self, label: str) -> str:
        """Returns the warning that nvidia-smi has failed on the host with this name, or ""."""
        if not self.problem:
            return ""
        effect = "its GPUs may not work" if self.ids else "it may train on its CPU"
        return (
            f"warning: {label} has an nvidia-smi that fails ({self.problem}), so {effect}. Make `nvidia-smi -L` work "
            f"there, which after a driver's update takes a reboot, or set `{_VARIABLE}=` to use the CPU"
        )


def visible_gpus() -> Gpus:
    """Returns the GPUs that CUDA_VISIBLE_DEVICES names, or all that nvidia-smi lists if the variable is not set.

    In the latter case, it raises UsageError if nvidia-smi does not answer.
    """
    if (given := os.environ.get(_VARIABLE)) is None:
        listing, problem = _ask_nvidia_smi(_SECONDS_TO_LIST_GPUS)
        if problem == _NO_ANSWER:
            raise UsageError(f"nvidia-smi does not answer: name the GPUs in {_VARIABLE}")
        ids = [str(index) for index in range(len(listing))]
    else:
        # CUDA ignores a negative number and all that follow it.
        ids = list(takewhile(lambda word: not word.startswith("-"), given.replace(",", " ").split()))
        listing, problem = _ask_nvidia_smi(_SECONDS_TO_NAME_GPUS) if ids else ([], "")
        if listing and not problem:  # CUDA also stops at the first GPU that does not exist.
            ids = list(takewhile(partial(_may_exist, listing), ids))
    models = [_model_of(gpu_id, listing) for gpu_id in ids]
    all_models = [line["model"] for line in listing]
    return Gpus(ids, models, all_models, is_chosen=given is not None, problem=problem)


def _ask_nvidia_smi(seconds: float) -> tuple[list[re.Match[str]], str]:
    """Returns nvidia-smi's line for each GPU, and its problem if it fails. With one broken GPU, there are both."""
    if shutil.which("nvidia-smi", mode=os.F_OK) is None:
        return [], ""
    try:
        process = subprocess.Popen(["nvidia-smi", "-L"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=seconds)
    except OSError as error:
        return [], f"it cannot be started: {error.strerror}"
    except subprocess.TimeoutExpired:
        process.kill()
        # A process that hangs in the driver survives the signal, so `subprocess.run` would wait for ever.
        with suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=1)
        return [], _NO_ANSWER
    lines = output.decode(errors="replace").strip().splitlines()
    listing = [found for line in lines if (found := _GPU_LINE.fullmatch(line))]
    complaints = [line.strip() for line in lines if line.strip() and not _GPU_LINE.fullmatch(line)]
    has_failed = process.returncode != 0 or (complaints and not listing)
    if not has_failed:
        return listing, ""
    return listing, _as_label(complaints[0]) if complaints else f"exit code {process.returncode}"


def _may_exist(listing: Sequence[re.Match[str]], gpu_id: str) -> bool:
    """Returns False if an index or the beginning of a UUID selects none of the listed GPUs."""
    if gpu_id.isdecimal():
        return int(gpu_id) < len(listing)
    # The listing holds only whole GPUs, and not the MIG devices into which they may be divided.
    return gpu_id.startswith("MIG-") or any((line["uuid"] or gpu_id).startswith(gpu_id) for line in listing)


def _model_of(gpu_id: str, listing: Sequence[re.Match[str]]) -> str:
    """Returns the model of the GPU that an index or the beginning of a UUID selects, or "" if that is not certain."""
    if not gpu_id.isdecimal():
        candidates = [line for line in listing if (line["uuid"] or "").startswith(gpu_id)]
    elif int(gpu_id) >= len(listing):
        candidates = []
    elif os.environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID":
        candidates = [listing[int(gpu_id)]]
    else:
        candidates = list(listing)  # CUDA numbers the GPUs by their speed, and nvidia-smi by their slots.
    models = {line["model"] for line in candidates}
    return models.pop() if len(models) == 1 else ""


def _as_label(text: str) -> str:
    """Returns a program's words as short printable ASCII, because other hosts accept nothing else in a status."""
    return re.sub("[^ -~]", "?", text)[:_MAX_TEXT_LENGTH]


def devices_line(devices_by_host: Mapping[str, str]) -> str:
    """Returns the line that says on which hosts and devices a job trains. Equal hosts share a clause."""
    hosts_by_devices: defaultdict[str, list[str]] = defaultdict(list)
    for host, devices in devices_by_host.items():
        hosts_by_devices[devices].append(host)
    clauses = []
    for devices, hosts in hosts_by_devices.items():
        names = listed(hosts, "and") if len(hosts) <= _MAX_NAMED_HOSTS else f"{len(hosts)} hosts"
        if len(devices_by_host) == 1:
            names += " alone,"
        clauses.append(f"on {names}{', each' if len(hosts) > 1 else ''} with {devices}")
    *first, last = clauses
    return f"training {', '.join([*first, f'and {last}']) if first else last}"
