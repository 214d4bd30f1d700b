"""Describes a run's versions, hardware and variables for its record and for messages. It imports no MPI or Horovod."""

from __future__ import annotations

import os
import platform
import re
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from pushreduce.communication.runtime import backend, emulated_host
from pushreduce.communication.runtime.launch import num_cores

_SETTINGS = ("HOROVOD_", "OMPI_MCA_", "PRTE_MCA_", "MPIR_CVAR_", "UCX_", "FI_", "NCCL_", "GLOO_", "OMP_")
_NOT_RECORDED = re.compile(
    r"OMPI_MCA_(orte|ess|pmix|initial_wdir)"  # Open MPI's mpirun passes addresses and a job key in these.
    r"|.*(KEY|SECRET|TOKEN|PASSWORD)"
)
_TRANSPORT = tuple(
    "OMPI_MCA_osc OMPI_MCA_pml OMPI_MCA_btl OMPI_MCA_opal_common_ucx MPIR_CVAR_CH4 UCX_ FI_".split()
)


def describe_environment(num_ranks: int) -> dict[str, Any]:
    """Returns this rank's part of `environment.json`: commit, versions, host and variables. Call it once connected."""
    of_backend = backend.current().describe()
    return {
        **describe_process(num_ranks),
        "backend": backend.name(),
        **of_backend,
        "settings_of_user": {
            name: value
            for name, value in sorted(os.environ.items())
            if name.startswith(_SETTINGS)
            and name not in of_backend["settings_made"]
            and not _NOT_RECORDED.match(name)
        },
    }


def describe_process(num_ranks: int) -> dict[str, Any]:
    """Returns the part of `environment.json` that does not depend on the backend."""
    import torch

    return {
        "commit": find_commit(),
        "command": sys.argv,
        "python": platform.python_version(),
        "torch": torch.__version__,
        "platform": platform.platform(),
        "num_ranks": num_ranks,
        "host": describe_host(),
        "time_stretch": emulated_host.this_host().time_stretch,
        "torch_threads_per_rank": torch.get_num_threads(),
    }


def describe_host() -> dict[str, Any]:
    """Returns this host's entry of `environment.json`, which is all that it records of ranks other than 0."""
    import torch

    from pushreduce.communication.runtime.devices.gpus import num_started_gpus

    return {
        "name": socket.gethostname(),
        "cores": num_cores(),
        "gpus": [torch.cuda.get_device_name(index) for index in range(num_started_gpus())],
        "slowness": emulated_host.this_host().slowness,
    }


def transport_settings() -> list[str]:
    """Returns NAME=value for every environment variable that configures MPI's transport."""
    return sorted(f"{name}={value}" for name, value in os.environ.items() if name.startswith(_TRANSPORT))


def find_commit() -> str | None:
    """Returns the checkout's commit, with "-dirty" if files are modified, or None outside a checkout."""
    describe = "describe --always --dirty --abbrev=40 --exclude=*".split()
    command = ["git", "-C", str(Path(__file__).parent), *describe]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=30).stdout.strip()
    except OSError, subprocess.SubprocessError:
        return None
