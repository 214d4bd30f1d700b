#!/usr/bin/env python3
"""Measures the speed of every algorithm and baseline on emulated clusters. Needs root.

    sudo env PATH="$PATH" python experiments/speed/measure.py               of 4 to 16 hosts, 70 minutes
    sudo env PATH="$PATH" python experiments/speed/measure.py --hosts 8     of one size
    sudo env PATH="$PATH" python experiments/speed/measure.py --networks    of 8 hosts on three networks, 30 minutes

Run it in the activated environment, on a machine that does nothing else. Can be stopped and given again at any time:
finished rounds, in which every system has had its turn, stay in blocks.jsonl (of the networks: in networks/) and are
not repeated. With --minutes 9 it does not begin with a further cluster that would take longer. With --hosts 2
--output DIR it tries itself in half a minute; with --report it only writes tables and figure from the blocks there are.
The cluster is taken down in the end, however that comes. Exit code 0: what was to be measured is, whether or not the
bounds are met.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from blocks import keep_complete_rounds
from pieces import NETWORK_TRIALS, NETWORKS, PIECES, RATE_MBIT, TRIAL, Piece

FOLDER = Path(__file__).resolve().parent
ROOT = FOLDER.parents[1]

EMULATED_CLUSTER = ROOT / "scripts" / "emulated_cluster"
DIRECTORIES = Path("/run/pushreduce-cluster")
START_SECONDS, MOST_START_SECONDS = 70.0, 180.0
"""Until the ranks have started and all systems are built, with 8 hosts; at most."""
END_SECONDS = 30.0

SIZES = [size for size, piece in PIECES.items() if piece is not TRIAL]


def main() -> None:
    """Command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument(
        "--hosts",
        type=int,
        nargs="+",
        choices=sorted(PIECES),
        help="sizes of clusters, in turn (default: all but 2)",
    )
    parser.add_argument("--networks", action="store_true", help="compare networks; --hosts 2 tries it")
    parser.add_argument("--name", default="speed", help="of the cluster (default: %(default)s)")
    parser.add_argument(
        "--output", type=Path, help="where the blocks and tables are (default: the experiment's)"
    )
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="to measure for at most, but a round (default: all)"
    )
    parser.add_argument("--report", action="store_true", help="measure nothing")
    arguments = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    is_trial = TRIAL.num_hosts in (arguments.hosts or ())
    folder = arguments.output or (FOLDER / "networks" if arguments.networks else FOLDER)
    try:
        if not arguments.report:
            if os.geteuid() != 0:
                raise ValueError('network namespaces need root: run it with sudo env PATH="$PATH"')
            if is_trial and not arguments.output:
                raise ValueError(f"--hosts {TRIAL.num_hosts} is a trial and no result: add --output DIR")
            if arguments.networks and arguments.hosts not in (None, [TRIAL.num_hosts]):
                raise ValueError("networks are compared on 8 hosts: leave out --hosts")
            folder.mkdir(parents=True, exist_ok=True)
            pieces = [PIECES[size] for size in arguments.hosts or SIZES]
            if arguments.networks:
                pieces = list(NETWORK_TRIALS if is_trial else NETWORKS)
                if find_spec("torchft") is None:
                    raise ValueError("torchft is measured, too, and not installed: pip install torchft")
            measure(pieces, arguments.name, folder / "blocks.jsonl", 60 * arguments.minutes)
        if arguments.networks:
            from network_tables import write
        else:
            from tables import write  # either imports matplotlib
        write(folder)
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)


def measure(pieces: Sequence[Piece], name: str, blocks: Path, limit_seconds: float) -> None:
    """The rounds that `blocks` does not have yet: those of one cluster at least, then what fits into the limit."""
    end = time.monotonic() + limit_seconds
    left = [
        (piece, first) for piece in pieces if (first := keep_complete_rounds(piece, blocks)) < piece.rounds
    ]
    for index, (piece, first) in enumerate(left):
        seconds = [START_SECONDS + each.seconds(each.rounds - done) for each, done in left[index:]]
        what = f"{piece.num_hosts} hosts" + (f", a network as {piece.network}" if piece.network else "")
        if index and time.monotonic() + seconds[0] > end:
            print(f"{what}: not begun, give the command again", file=sys.stderr)
            break
        progress = f"rounds {first + 1} to {piece.rounds}; about {sum(seconds) / 60:.0f} minutes left"
        print(f"{what}: {progress}", file=sys.stderr, flush=True)
        measure_rounds(piece, first, name, blocks)
        if keep_complete_rounds(piece, blocks) < piece.rounds:
            raise ValueError("the job ended early without saying why: give the command again")


def measure_rounds(piece: Piece, first: int, name: str, blocks: Path) -> None:
    """From the first on, in one job, which adds its blocks to `blocks` as they come."""
    from experiments.benchmark.machine import describe_machine

    facts = describe_machine()
    with cluster(name, piece) as hostfile, tempfile.TemporaryDirectory() as directory:
        plan = Path(directory) / "piece.json"
        plan.write_text(json.dumps(asdict(piece)))
        command = on_all_hosts(name, hostfile, [str(FOLDER / "ranks.py"), str(plan), str(first)])
        shared: dict[str, Any] = {"num_hosts": piece.num_hosts, "stretch": piece.stretch}
        shared |= {"rate_mbit": rate_mbit(piece)} | ({"network": piece.network} if piece.network else {})
        with blocks.open("a") as file:
            file.write(json.dumps({"machine": facts}) + "\n")
            for block in run(command, MOST_START_SECONDS + 3 * piece.seconds(piece.rounds - first)):
                load = {"load_average": os.getloadavg()[0]}
                file.write(json.dumps({**shared, **block, "commit": facts["commit"], **load}) + "\n")
                file.flush()
                print(f"  {block['system']}", file=sys.stderr, flush=True)


def on_all_hosts(name: str, hostfile: Path, program: Sequence[str]) -> list[str]:
    """The command that runs a Python program, with its arguments, on the ranks of a cluster."""
    launch = [sys.executable, str(ROOT / "scripts" / "launch"), "--hostfile", str(hostfile)]
    return [str(EMULATED_CLUSTER), "run", "--name", name, "--", *launch, sys.executable, *program]


def rate_mbit(piece: Piece) -> float:
    """Of its links, each way, before time is stretched."""
    return RATE_MBIT * piece.speed_up


def cluster(name: str, piece: Piece) -> AbstractContextManager[Path]:
    """The hosts that a piece is measured on."""
    return hosts(name, piece.num_hosts, rate_mbit(piece), piece.stretch, has_fair_links=piece.has_fair_links)


@contextmanager
def hosts(
    name: str, num_hosts: int, link_mbit: float, stretch: float, *, has_fair_links: bool = False
) -> Iterator[Path]:
    """A cluster that stands; its hostfile."""
    words = ["--name", name, "--hosts", str(num_hosts), "--rate", f"{link_mbit:g}mbit"]
    words += ["--stretch", f"{stretch:g}", *(["--fair-links"] if has_fair_links else [])]
    try:
        done = subprocess.run(
            [str(EMULATED_CLUSTER), "up", *words], capture_output=True, text=True, env=environment()
        )
        if done.returncode:
            raise ValueError(done.stderr.strip().removeprefix("error: "))
    except BaseException as error:
        # A cluster of that name that stood before is somebody else's.
        if not isinstance(error, ValueError):
            take_down(name)
        raise
    try:
        yield DIRECTORIES / name / "hostfile"
    finally:
        take_down(name)


def take_down(name: str) -> None:
    """Ends the cluster and all that runs in it."""
    subprocess.run([str(EMULATED_CLUSTER), "down", "--name", name], env=environment(), check=False)


def environment() -> dict[str, str]:
    """The activated environment's."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return {**os.environ, "PATH": path, "OMP_NUM_THREADS": "1"}


def run(command: list[str], limit_seconds: float) -> Iterator[dict[str, Any]]:
    """The blocks that a job prints, as they come. The job ends with this generator."""
    with subprocess.Popen(
        command, env=environment(), stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        assert process.stdout is not None
        # What emulated_cluster has started ends with it.
        timer = threading.Timer(limit_seconds, process.terminate)
        timer.start()
        try:
            for line in process.stdout:
                if line.startswith("{"):
                    yield json.loads(line)
                else:
                    sys.stderr.write(line)
            code = process.wait()
        finally:
            is_late = timer.finished.is_set()
            timer.cancel()
            end(process)
    if code:
        reason = f"took more than {limit_seconds:.0f} s" if is_late else f"ended with code {code}"
        raise ValueError(f"the job {reason}: what it said is above")


def end(process: subprocess.Popen[str]) -> None:
    """Ends what `run` has started, if it has not ended; the cluster's `down` ends what is left."""
    if process.poll() is not None:
        return
    process.terminate()
    try:
        process.wait(END_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()


if __name__ == "__main__":
    main()
