"""Decides which environment variables MPI, Horovod and NCCL need before MPI starts. It does not use MPI.

`mpi_start.py` passes in the facts about the host and writes the result to `os.environ`. A variable that the user has
set is never changed, so the user can override every choice made here.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import tempfile
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from pushreduce.communication.interface.averages import RING_THRESHOLD_BYTES, SEGMENT_BYTES
from pushreduce.communication.runtime.devices import nccl_conf
from pushreduce.communication.runtime.launch import BRIDGE, Launch

CYCLE_MILLISECONDS = 1.0
"""The cycle time of Horovod's background thread. This is Horovod's default."""

CROWDED_CYCLE_MILLISECONDS = 5.0
"""The cycle time on a host that has more ranks than cores, or no core to spare for waiting on other hosts."""

_PAUSE_SECONDS_PER_RING = 1e-3
"""The pauses between polls, summed over all ranks, which a ring all-reduce meets one after another."""

_PAUSE_SECONDS_PER_CORE, _LONG_PAUSE_SECONDS_PER_CORE, _CYCLE_MILLISECONDS_PER_CORE = 1e-4, 5e-4, 2.5
"""Ranks that share a core multiply these by their number, so that their waiting takes a fixed part of that core."""

_DOUBLING_THRESHOLD_BYTES = 4096
"""Smaller all-reduces between hosts use recursive doubling, which takes half as many steps as MPICH's default."""

_SLEEP_BETWEEN_POLLS = {
    "mpich": {
        "MPIR_CVAR_CH4_PROGRESS_THROTTLE": "1",
        "MPIR_CVAR_CH4_PROGRESS_THROTTLE_NO_PROGRESS_COUNT": "100",
        "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1",
    },
    "openmpi 4": {"OMPI_MCA_mpi_yield_when_idle": "1"},
    "openmpi 5": {
        "OMPI_MCA_mpi_yield_when_idle": "1",
        "OMPI_MCA_threads_pthreads_yield_strategy": "nanosleep",
    },
}

STALL_SHUTDOWN_SECONDS = 600
"""If some ranks have not entered a collective after this time, the job ends instead of hanging forever."""

TIME_LIMIT_VARIABLE = "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS"
"""The variable that sets that time limit. A value of 0 disables the limit."""

_ON_ONE_MACHINE = {
    "mpich": {"UCX_NET_DEVICES": "lo", "FI_TCP_IFACE": "lo", "FI_SOCKETS_IFACE": "lo"},
    # Open MPI's own TCP transport listens on all addresses, whichever interface it is given.
    "openmpi 4": {"UCX_NET_DEVICES": "lo", "OMPI_MCA_btl": "self,vader"},
    "openmpi 5": {"UCX_NET_DEVICES": "lo", "OMPI_MCA_btl": "self,sm"},
}
"""The variables that keep the ranks on shared memory and loopback. Their ports do not authenticate."""


def time_limit_seconds(environment: Mapping[str, str]) -> int:
    """Returns how long a collective may wait for ranks that have not entered it. 0 means that there is no limit."""
    value = environment.get(TIME_LIMIT_VARIABLE, "")
    return int(value) if value.isdigit() else STALL_SHUTDOWN_SECONDS


def library_name(library_version: str) -> str:
    """Returns "mpich" (also for Intel MPI, MVAPICH and Cray MPI), "openmpi 4", "openmpi 5" or "other"."""
    if match := re.search(r"Open MPI v?(\d+)", library_version):
        return "openmpi 4" if int(match[1]) <= 4 else "openmpi 5"
    return "mpich" if re.search(r"MPICH|MVAPICH|Intel\(R\) MPI", library_version) else "other"


def launcher_is_open_mpi(mpirun_version: str) -> bool:
    """Returns whether this output of `mpirun --version` is from Open MPI, whose launcher may call itself OpenRTE."""
    return "Open MPI" in mpirun_version or "OpenRTE" in mpirun_version


def _ranks_per_core(launch: Launch, num_cores: int) -> float:
    """Returns 0 if every rank of this host has a core, or if the launcher does not say how many ranks it has."""
    is_crowded = launch.num_local_ranks > num_cores and launch.has_local_size
    return launch.num_local_ranks / num_cores if is_crowded else 0.0


def crowded_pause_seconds(launch: Launch, num_cores: int) -> float:
    """Returns how long every thread should sleep between polls because the ranks share cores, or 0 if they do not."""
    return _PAUSE_SECONDS_PER_CORE * _ranks_per_core(launch, num_cores)


def long_pause_seconds(launch: Launch, num_cores: int) -> float:
    """Returns the pause that the polls of a long wait may grow to because the ranks share cores, or 0 if they do not.

    Most long waits are for ranks that still compute, and each poll takes the core from one of those.
    """
    return _LONG_PAUSE_SECONDS_PER_CORE * _ranks_per_core(launch, num_cores)


def pause_seconds(launch: Launch, num_cores: int, has_rdma: bool, environment: Mapping[str, str]) -> float:
    """Returns how long a thread that waits for another host should sleep between polls, or 0 if it may spin.

    Horovod's thread waits inside MPI during a transfer. If a round trip is longer than its cycle, it also waits there
    all the rest of the time. That is harmless only if the host has a core to spare. The arguments are as in
    `before_mpi`.
    """
    threads = environment.get("OMP_NUM_THREADS", "")
    num_threads = launch.num_local_ranks * (1 + (int(threads) if threads.isdecimal() else 1))
    if launch.num_local_ranks >= launch.num_ranks or has_rdma or num_cores > num_threads:
        return 0.0
    return _PAUSE_SECONDS_PER_RING / launch.num_ranks


def _for_long_round_trips(library: str, has_rdma: bool, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables with which MPI fills a link between distant hosts.

    By default, a large message first asks whether the receiver is ready. That costs a round trip, and much more if the
    answer queues behind data. Over TCP, messages are therefore sent at once ("eagerly").
    """
    if library == "openmpi 5":
        # These also size the receiver's buffers, so a host with RDMA needs them to talk to a host without it.
        limits = ("OMPI_MCA_btl_tcp_eager_limit", "OMPI_MCA_btl_tcp_max_send_size")
        return _all_or_none(limits, str(SEGMENT_BYTES // 2 + 4096), environment)
    if library != "mpich":
        return {}
    # Each poll moves one TCP segment of UCX, so a thread that sleeps between polls needs large ones.
    wanted = _all_or_none(("UCX_TCP_TX_SEG_SIZE", "UCX_TCP_RX_SEG_SIZE"), "4M", environment)
    # By default, the second half of a ring all-reduce waits for the network after every 32 KiB.
    wanted["MPIR_CVAR_ALLGATHERV_PIPELINE_MSG_SIZE"] = "0"
    return wanted if has_rdma else wanted | {"UCX_RNDV_THRESH": "inf"}


def _all_or_none(names: tuple[str, ...], value: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns `value` for variables that must fit each other, unless the user has set one of them."""
    return {} if any(name in environment for name in names) else dict.fromkeys(names, value)


def before_mpi(
    library_version: str,
    launch: Launch,
    num_cores: int,
    interfaces: Iterable[str],
    has_rdma: bool,
    environment: Mapping[str, str],
    time_stretch: float = 1.0,
) -> dict[str, str]:
    """Returns the variables to set before MPI starts, except those that the user has already set.

    Args:
        library_version: the result of `MPI_Get_library_version`.
        num_cores: the number of CPU cores of this host.
        interfaces: the names of this host's network interfaces that are up and have an address.
        has_rdma: whether this host has InfiniBand or another RDMA device.
        time_stretch: the time stretch of an emulated cluster, or 1 on a real one.
    """
    library = library_name(library_version)
    several_hosts = launch.num_local_ranks < launch.num_ranks
    interfaces = sorted(interfaces)
    bridges = [name for name in interfaces if BRIDGE.match(name)]
    wanted: dict[str, str] = {
        "HOROVOD_CONTROLLER": "mpi",
        "HOROVOD_CPU_OPERATIONS": "MPI",
        # Otherwise Horovod would fuse the segments again, in a buffer of its own.
        "HOROVOD_FUSION_THRESHOLD": str(SEGMENT_BYTES),
        TIME_LIMIT_VARIABLE: str(STALL_SHUTDOWN_SECONDS),
    }
    is_crowded = launch.num_local_ranks > num_cores
    if is_crowded and library.startswith("openmpi"):
        wanted["OMPI_MCA_mpi_yield_when_idle"] = "1"
    if pause_seconds(launch, num_cores, has_rdma, environment) or crowded_pause_seconds(launch, num_cores):
        wanted |= _SLEEP_BETWEEN_POLLS.get(library, {})
        is_crowded = True
    if several_hosts:
        wanted |= _for_long_round_trips(library, has_rdma, environment)
    # A waiting rank must yield the core to the rank that it is waiting for.
    cycle_milliseconds = time_stretch * max(
        CROWDED_CYCLE_MILLISECONDS if is_crowded else CYCLE_MILLISECONDS,
        _CYCLE_MILLISECONDS_PER_CORE * _ranks_per_core(launch, num_cores),
    )
    if cycle_milliseconds != CYCLE_MILLISECONDS:
        wanted["HOROVOD_CYCLE_TIME"] = f"{cycle_milliseconds:g}"
    if library == "openmpi 4":
        # The default component (osc rdma over TCP) cannot create a window between hosts.
        wanted["OMPI_MCA_osc"] = "ucx"
        wanted["OMPI_MCA_opal_common_ucx_tls"] = "any"
        wanted["OMPI_MCA_opal_common_ucx_devices"] = "any"
        # This avoids the error "Read -1, expected N" in containers.
        wanted["OMPI_MCA_btl_vader_single_copy_mechanism"] = "none"
    if library == "openmpi 5":
        wanted["OMPI_MCA_osc"] = "^ucx"
    if (
        library.startswith("openmpi")
        and several_hosts
        and bridges
        and "OMPI_MCA_btl_tcp_if_include" not in environment
    ):
        # Open MPI accepts only one of include and exclude. This replaces the default list, so it must name "lo".
        wanted["OMPI_MCA_btl_tcp_if_exclude"] = ",".join(["lo", *bridges])
    if library == "mpich" and several_hosts and bridges and not has_rdma:
        # UCX cannot exclude devices. With RDMA we set nothing, because this list would hide the InfiniBand devices.
        wanted["UCX_NET_DEVICES"] = ",".join(name for name in interfaces if name not in ("lo", *bridges))
    if several_hosts:
        wanted |= nccl_variables(interfaces, environment)
    elif launch.has_local_size or launch.num_ranks == 1:
        wanted |= _ON_ONE_MACHINE.get(library, {}) | {nccl_conf.INTERFACE_VARIABLE: "lo"}
    return {name: value for name, value in wanted.items() if value and name not in environment}


def ring_table(library: Path) -> str | None:
    """Returns MPICH's table of collective algorithms as JSON, changed to use a ring for large all-reduces.

    MPICH only accepts a complete table, and each version has different algorithms, so the built-in table is read from
    the library file. If that table has an unexpected structure, the result is None and MPICH keeps its default.
    """
    content = library.read_bytes()
    for start in (match.start() for match in re.finditer(rb'\{"collective=', content)):
        try:
            table: dict[str, Any] = json.loads(content[start : content.index(b"\0", start)])
            long_sums = table["collective=allreduce"]["comm_type=intra"]["avg_msg_size=any"][
                "is_op_built_in=yes"
            ]
            default = long_sums["count=any"]
        except ValueError, KeyError, TypeError:
            continue
        if not any(name.startswith("algorithm=MPIR_Allreduce_intra") for name in default):
            continue
        doubling: dict[str, Any] = {"algorithm=MPIR_Allreduce_intra_recursive_doubling": {}}
        long_sums["count=any"] = {
            "comm_size<=2": doubling,  # Two ranks send as many bytes in its one step as in a ring's two.
            "comm_size=any": {
                f"avg_msg_size<{_DOUBLING_THRESHOLD_BYTES}": doubling,
                f"avg_msg_size<{RING_THRESHOLD_BYTES}": default,
                "avg_msg_size=any": {"algorithm=MPIR_Allreduce_intra_ring": {}},
            },
        }
        return json.dumps(table)
    return None


def ring_variables(library: Path, launch: Launch, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the variable, if any, that makes MPICH use a ring for large all-reduces between hosts.

    A job on one host gets none, because the default algorithm is many times faster through shared memory.
    """
    name = "MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE"
    if launch.num_local_ranks >= launch.num_ranks or name in environment:
        return {}
    if "MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM" in environment:
        return {}
    table = ring_table(library)
    if table is None:
        return {}
    digest = hashlib.sha256(table.encode()).hexdigest()[:12]
    path = Path(tempfile.gettempdir()) / f"pushreduce-mpich-{os.getuid()}-{digest}.json"
    if not path.exists() or path.read_text() != table:
        # All ranks of a host write the same table. Renaming a private file keeps them from reading a partial one.
        with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as file:
            file.write(table)
        os.replace(file.name, path)
    return {name: str(path)}


def mpi_libraries(memory_map: str) -> list[str]:
    """Returns the sorted real paths of the MPI libraries in /proc/self/maps. Two paths mean two different MPIs."""
    found = re.findall(r"\s(/\S*/libmpi(?:_abi|ch)?\.so\S*)", memory_map)
    return sorted({os.path.realpath(path) for path in found})


def nccl_variables(interfaces: Collection[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables to set in a job on several hosts, before its first NCCL operation.

    By itself NCCL passes over Docker's default bridge, but not over those of Docker Compose or Kubernetes.

    Args:
        interfaces: the names of this host's network interfaces that are up and have an address.
    """
    bridges = [name for name in interfaces if BRIDGE.match(name)]
    others = set(interfaces) - {"lo", *bridges}
    # NCCL prefers interfaces named ib*, but only while the variable is not set.
    if (
        nccl_conf.INTERFACE_VARIABLE in environment
        or nccl_conf.names_interface()
        or not bridges
        or not others
        or any(name.startswith("ib") for name in others)
    ):
        return {}
    # "^" excludes, and "=" matches whole names.
    return {nccl_conf.INTERFACE_VARIABLE: "^=" + ",".join(["lo", *sorted(bridges)])}
