"""A short trial job with one rank on every host, which tests MPI, Horovod, the links and one-sided windows in turn.

`run` starts the job, and `main` is the program of a rank. Rank 0 reports each part as soon as it is done, because the
next part may crash or hang.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from pushreduce.communication.mpi import connection
from pushreduce.research.cluster import launch
from pushreduce.research.cluster.hostfile import Host
from pushreduce.research.cluster.launch import environment_of_launcher

if TYPE_CHECKING:
    from pushreduce.communication.interface.communicator import Communicator
    from pushreduce.communication.mpi.collectives.plain_mpi import PlainMPI

PARTS = ("MPI", "Horovod", "links", "windows")
_MARK = "check_cluster: "
_LIMIT_SECONDS = 40.0
_SECONDS_TO_END = 5.0
_LINKS_SECONDS = 10.0
"""The time budget for all links together."""
_NUM_SMALL_MESSAGES = 20
_MESSAGE_BYTES = (1 << 20, 1 << 26)
"""The smallest and largest message for measuring bandwidth. A traffic shaper would let a smaller burst pass."""
_PAYLOAD_BYTES = 1 << 20


@dataclass(frozen=True)
class Outcome:
    """The outcome of the trial job."""

    results: dict[str, Any]
    """The results of the completed parts, by name."""
    error: str
    """The reason why the job ended before its last part, or an empty string."""


def run(hosts: Sequence[Host]) -> Outcome:
    """Runs the job with this environment's mpirun. A single host gets two ranks if it has the slots."""
    of_each = [replace(host, slots=1 if len(hosts) > 1 else min(host.slots, 2)) for host in hosts]
    num_ranks = sum(host.slots for host in of_each)
    program = [sys.executable, "-m", __name__]
    command = launch.mpirun_command(launch.mpirun_is_open_mpi(), of_each, num_ranks, program)
    job = subprocess.Popen(
        command,
        env=environment_of_launcher(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )
    hangs = False
    try:
        output, _ = job.communicate(timeout=_LIMIT_SECONDS)
    except subprocess.TimeoutExpired:
        hangs = True
        job.terminate()  # mpirun then terminates the ranks.
        try:
            output, _ = job.communicate(timeout=_SECONDS_TO_END)
        except subprocess.TimeoutExpired:
            job.kill()
            output, _ = job.communicate()
    finally:
        if job.poll() is None:
            job.terminate()
    return read(output, hangs)


def read(output: str, hangs: bool) -> Outcome:
    """Parses the job's output.

    Args:
        hangs: whether the job had to be terminated.
    """
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    results: dict[str, Any] = {}
    for line in lines:
        if _MARK in line:
            results |= json.loads(line.partition(_MARK)[2])
    if all(part in results for part in PARTS):
        return Outcome(results, "")
    errors = [line.partition("error: ")[2] for line in lines if "error: " in line]
    if hangs and not errors:
        return Outcome(
            results,
            f"the job hung for {_LIMIT_SECONDS:g} s: open all TCP ports between the hosts, or name their network "
            "interface in HYDRA_IFACE and UCX_NET_DEVICES (MPICH), OMPI_MCA_btl_tcp_if_include (Open MPI)",
        )
    return Outcome(
        results,
        (errors or [line for line in lines if _MARK not in line] or ["the job ended without output"])[0],
    )


def main() -> None:
    """Runs one rank of the job."""
    communicator = connection.connect()
    from pushreduce.communication.interface.topology import build_topology
    from pushreduce.communication.mpi.collectives.plain_mpi import PlainMPI
    from pushreduce.communication.mpi.self_test import check_averages
    from pushreduce.communication.runtime.devices import gpus
    from pushreduce.communication.runtime.health import shutdown

    def tell(part: str, result: Any) -> None:
        if communicator.rank == 0:
            print(_MARK + json.dumps({part: result}), flush=True)

    tell("MPI", communicator.allgather(gpus.num_usable_gpus()))
    size = communicator.size
    check_averages(communicator)
    tell("Horovod", True)
    tell("links", measure_links(communicator, PlainMPI(communicator)))
    try:
        if size > 1:
            communicator.open_mailbox(
                build_topology("exponential", size), num_payload_bytes=_PAYLOAD_BYTES, num_slot_rounds=2
            )
    except ValueError as error:  # All ranks raise it.
        shutdown.exit_with_bad_input(str(error))
    tell("windows", True)
    shutdown.shut_down()


def measure_links(communicator: Communicator, plain: PlainMPI) -> list[tuple[int, int, float, float]]:
    """Measures the link from each rank to the next, one at a time.

    Each entry has the sender, the receiver, the latency in seconds and the bandwidth in bit/s.
    """
    size = communicator.size
    pairs = [(rank, (rank + 1) % size) for rank in range(size if size > 2 else size - 1)]

    def seconds(pair: tuple[int, int], num_bytes: int) -> float:
        communicator.barrier()
        return max(
            seconds or 0.0 for seconds in communicator.allgather(plain.message_seconds(*pair, num_bytes))
        )

    links = []
    for pair in pairs:
        latency = min(seconds(pair, 8) for _ in range(_NUM_SMALL_MESSAGES))
        num_bytes, most_bytes = _MESSAGE_BYTES
        # A measurement is a round trip, and the next one takes four times as long, hence the 8.
        while (took := seconds(pair, num_bytes)) < _LINKS_SECONDS / len(pairs) / 8 and num_bytes < most_bytes:
            num_bytes *= 4
        links.append((*pair, latency, 8 * num_bytes / took))
    return links


if __name__ == "__main__":
    main()
