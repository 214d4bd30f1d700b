"""Opens the key-value store in which the ranks find each other, wherever their launcher has put it."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import psutil
import torch.distributed as dist

from pushreduce.communication.runtime import launch
from pushreduce.communication.runtime.launch import Launch, StartupError, one_line

_DEFAULT_PORT = 29500  # This is torchrun's default.
_SLURM_PORTS = range(20000, 30000)  # These lie below the ports that Linux assigns by itself.
_MPI_LAUNCHERS = ("hydra_pmi_proxy", "mpirun", "mpiexec", "prterun", "prted", "orterun", "orted")
_OWN_STORE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"


def open_store(job: Launch, timeout_seconds: float) -> tuple[dist.Store, str | None]:
    """Returns the job's store, and the name or address of the host that serves it, if a host does.

    Raises:
        StartupError: if the store's place is unknown, or the store cannot be reached in time.
    """
    if dist.is_initialized() and (dist.get_rank(), dist.get_world_size()) == (job.rank, job.num_ranks):
        shared = inner = dist.distributed_c10d._get_default_store()
        while isinstance(inner, dist.PrefixStore):
            inner = inner.underlying_store
        return shared, inner.host if isinstance(inner, dist.TCPStore) else None
    place = store_address(job, os.environ)
    if place is None:
        return dist.FileStore(str(_file_of_this_job(job)), job.num_ranks), None
    host, port = place
    is_served_by_torchrun = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    is_server = job.rank == 0 and not is_served_by_torchrun
    try:
        store = dist.TCPStore(
            host,
            port,
            is_master=is_server,
            timeout=timedelta(seconds=timeout_seconds),
            wait_for_workers=False,
            multi_tenant=True,  # The script's own init_process_group may use the same port.
        )
    except RuntimeError as error:
        if is_server:
            remedy = "set MASTER_ADDR to this host and MASTER_PORT to a free port"
        elif launch.is_torchrun():
            remedy = (
                "open that port, and give torchrun on rank 0's host a --local-addr that all hosts can reach"
            )
        else:
            remedy = (
                "open that port, and set MASTER_ADDR to an address of rank 0's host that all hosts can reach"
            )
        action = "listen" if is_server else "reach rank 0"
        raise StartupError(
            f"rank {job.rank} cannot {action} at {host}:{port} ({one_line(error)}): {remedy}"
        ) from error
    return store, host


def store_address(job: Launch, environment: Mapping[str, str]) -> tuple[str, int] | None:
    """Returns the host and port of the job's store, or None if the launcher provides neither."""
    host, port = environment.get("MASTER_ADDR", "").strip("[] "), _DEFAULT_PORT
    if "SLURM_STEP_NODELIST" in environment and job.variable in (launch.SIZE_OF_SRUN, "PMI_SIZE"):
        host = host or first_slurm_host(environment["SLURM_STEP_NODELIST"])
        # Jobs and steps that share a host need different ports.
        step = 97 * int(environment.get("SLURM_JOB_ID", 0)) + int(environment.get("SLURM_STEP_ID", 0))
        port = _SLURM_PORTS[step % len(_SLURM_PORTS)]
    given = environment.get("MASTER_PORT", str(port)).strip()
    if not (given.isdecimal() and 0 < int(given) < 2**16):
        raise StartupError(f"MASTER_PORT is {given!r}: set it to a port number from 1 to 65535")
    return (host, int(given)) if host else None


def first_slurm_host(node_list: str) -> str:
    """Returns the first name in a list such as `node[01-04,07],gpu1`."""
    return re.sub(r"\[(\d+)[^\]]*\]", r"\1", node_list).split(",")[0]


def check_elastic_store() -> None:
    """Raises StartupError under an elastic torchrun that would hang once its hosts change.

    By default, torchrun keeps the store of its first round. A host that joins later never learns the address of that
    store, and the others keep using the address after its host has died.
    """
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True" or os.environ.get(_OWN_STORE) == "1":
        return
    words = [f"--nnodes={os.environ.get('PET_NNODES', '')}"]
    with suppress(psutil.Error):  # Some systems hide other processes.
        words += psutil.Process(os.getppid()).cmdline()
    if is_elastic(words):
        raise StartupError(
            f"torchrun has a range of --nnodes, but its shared store does not survive a change of hosts: start "
            f"torchrun with {_OWN_STORE}=1 on every host"
        )


def is_elastic(torchrun_arguments: Sequence[str]) -> bool:
    """Returns whether the last `--nnodes` among the arguments is a range of sizes."""
    found = re.findall(r"--nnodes[= ](\d+)(?::(\d+))?", " ".join(torchrun_arguments))
    return bool(found) and found[-1][1] not in ("", found[-1][0])


def _file_of_this_job(job: Launch) -> Path:
    """Returns a path that only the ranks under this host's MPI launcher share."""
    if job.num_local_ranks == job.num_ranks:
        with suppress(psutil.Error):
            parent = psutil.Process(os.getppid())
            for process in (parent, *parent.parents()):
                if process.name() in _MPI_LAUNCHERS:
                    name = f"pushreduce-store-{os.getuid()}-{process.pid}-{process.create_time():.0f}"
                    return Path(tempfile.gettempdir(), name)
    raise StartupError(
        f"the {job.num_ranks} ranks cannot find each other on the torch backend: set MASTER_ADDR to the address of "
        "rank 0's host, or start the job with torchrun"
    )
