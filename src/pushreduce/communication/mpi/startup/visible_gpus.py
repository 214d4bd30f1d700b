"""Undoes the copying of CUDA_VISIBLE_DEVICES to other hosts by MPICH's mpirun, which horovodrun also uses.

The variable numbers the GPUs of one host, but this mpirun forwards every variable. On each host it starts the ranks
from a proxy process, whose own environment still has that host's value. Open MPI forwards only what it is told to.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from typing import Any

import psutil

VARIABLE = "CUDA_VISIBLE_DEVICES"
_PROXY = "hydra_pmi_proxy"
_CUDA_ERROR_NOT_INITIALIZED = 3


def restore(allgather: Callable[[Any], list[Any]]) -> str:
    """Gives this rank its host's own value if it has the first host's instead. It is collective.

    A value that differs from the first host's was given on purpose, as with `mpirun -genv`, and is kept.

    Returns:
        A line that tells the user what happened, or an empty string. It is the same on all ranks.
    """
    value = os.environ.get(VARIABLE)
    of_host = _value_of_host(value)
    of_first_host = allgather(of_host)[0]
    is_forwarded = value is not None and value == of_first_host and value != of_host
    is_too_late = is_forwarded and _has_cuda_started()
    if is_forwarded and not is_too_late:
        del os.environ[VARIABLE]
        if of_host is not None:
            os.environ[VARIABLE] = of_host
    forwarded, too_late = zip(*allgather((is_forwarded, is_too_late)), strict=True)
    if any(too_late):
        return (
            f"warning: mpirun has copied {VARIABLE}={of_first_host} to other hosts, where CUDA has already read it: "
            "call pushreduce.init() before torch.cuda, or start the job with `pushreduce launch`"
        )
    if any(forwarded):
        return (
            f"note: {VARIABLE}={of_first_host} applies only to the first host: to choose the same GPUs on all hosts, "
            f"unset it and start the ranks as `env {VARIABLE}={of_first_host} python ...`"
        )
    return ""


def _value_of_host(default: str | None) -> str | None:
    """Returns the variable's value in MPICH's proxy, or `default` if this process has no such ancestor."""
    try:
        proxy = next((each for each in psutil.Process().parents() if each.name() == _PROXY), None)
        return default if proxy is None else proxy.environ().get(VARIABLE)
    except psutil.Error:  # The ancestors belong to another user, as they may in a container.
        return default


def _has_cuda_started() -> bool:
    """Returns whether CUDA's driver has read the variable. Even `torch.cuda.is_available()` makes it do so."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:  # It has not been loaded.
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != _CUDA_ERROR_NOT_INITIALIZED)
