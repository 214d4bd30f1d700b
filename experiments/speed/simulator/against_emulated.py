#!/usr/bin/env python3
"""Compares simulated iteration times with those that experiments/speed measured on the emulated cluster.

    python -m experiments.speed.simulator.against_emulated     a few seconds

It reads experiments/speed/blocks.jsonl and the calibration HOSTS_hosts.yaml for each number of hosts, and writes
results.csv and results.md. From experiments/speed/networks it likewise writes networks.csv and networks.md. A network
with its own calibration has a file HOSTS_hosts_RATE_gbit.yaml. The simulation receives the measured compute time of
every rank and step, so only communication can differ. It runs in the stretched time of the measurement.

If runs/speed-simulator has calibrations, it uses those, with the blocks in runs/speed and runs/speed-networks.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from experiments.harness import own_results
from experiments.harness.checkout import EXPERIMENTS
from experiments.harness.table_files import write_rows, write_table
from experiments.harness.timing import STATISTICS, describe
from experiments.speed import pieces
from experiments.speed.blocks import read
from experiments.speed.tables import summarise
from pushreduce.communication.simulated.cluster.model import ClusterModel, load_cluster_model
from pushreduce.communication.simulated.cluster.timeline import Program
from pushreduce.research.simulation.planning import variants
from pushreduce.settings.file import SettingsError

FOLDER = Path(__file__).resolve().parent
SPEED = EXPERIMENTS / "speed"

PARAMETER_BYTES = [4 * pieces.WIDTH**2] * pieces.NUM_LAYERS
COLUMNS = ("num_hosts", "system", "measured_ms", "simulated_ms", *STATISTICS)
PROGRAMS: dict[str, Program] = {variant.name: variant.program for variant in variants()}
"""The cost models of `pushreduce plan`, by variant."""
SYSTEMS = {name: PROGRAMS[name] for name in (*pieces.OURS, *pieces.MORE_OF_OURS) if name in PROGRAMS}
SYSTEMS |= {pieces.NO_JITTER: PROGRAMS["SGP"], pieces.INTENSIVE: PROGRAMS["LASGD(5)"]}
"""The systems of experiments/speed that are simulated: those that communicate through pushreduce."""


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    calibrations = own_results.source_of(FOLDER, "*_hosts*.yaml")
    names = ["results.csv", "results.md", "networks.csv", "networks.md"]
    names += [path.name for path in calibrations.glob("*_hosts*")]
    with own_results.beside(FOLDER, names, publish=arguments.publish) as folder:
        report(folder, calibrations)


def report(folder: Path, calibrations: Path) -> None:
    """Writes the tables into `folder`, from the calibrations in a folder and the blocks of the same machine."""
    blocks = [SPEED, SPEED / "networks"]
    if calibrations != FOLDER:
        blocks = [own_results.folder_of(each) for each in blocks]
    try:
        models = load_models(calibrations)
        results, networks = (list(compare(read(each / "blocks.jsonl"), models)) for each in blocks)
        if not results:
            raise ValueError(
                f"{blocks[0]} has no block for a calibrated cluster: run python -m experiments.speed.measure"
            )
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    for name, rows in (("results", results), ("networks", networks)):
        columns = COLUMNS if name == "results" else ("network", *COLUMNS)
        write_rows(folder / f"{name}.csv", rows, columns, num_digits=6)
        write_table(folder / f"{name}.md", table(rows))


def load_models(folder: Path) -> dict[tuple[int, str], ClusterModel]:
    """Returns the calibrations by number of hosts and network ("" for the default). Raises SettingsError if invalid."""
    models = {}
    for path in sorted(folder.glob("*_hosts*.yaml")):
        model = load_cluster_model(path)
        num_hosts, _, rate = path.stem.removesuffix("_gbit").partition("_hosts")
        if num_hosts != str(model.num_hosts):
            raise SettingsError(
                f"{path} describes {model.num_hosts} hosts: name it {model.num_hosts}_hosts{rate}.yaml"
            )
        models[model.num_hosts, f"{rate[1:]} Gbit/s" if rate else ""] = model
    return models


def compare(
    blocks: Iterable[Mapping[str, Any]], models: Mapping[tuple[int, str], ClusterModel]
) -> Iterable[dict[str, Any]]:
    """Yields one row per system and cluster with the simulated time over the measured time, from one ratio per block.

    Raises:
        ValueError: if a calibration has a different link bandwidth than the blocks.
    """
    pairs: dict[tuple[str, int, str], list[tuple[float, float]]] = {}
    for block in blocks:
        calibrated = block.get("num_hosts"), block.get("network") or ""
        if (calibrated[0], "") in models and block["system"] in SYSTEMS:
            model = models.get(calibrated) or with_links(
                block["rate_mbit"] / block["stretch"], models[calibrated[0], ""]
            )
            if not 0.8 < model.link_bits_per_second / (1e6 * block["rate_mbit"] / block["stretch"]) < 1.2:
                raise ValueError(
                    f"{model.num_hosts}_hosts.yaml has links of {model.link_bits_per_second / 1e6:.3g} Mbit/s, the "
                    f"blocks have {block['rate_mbit']:g} stretched by {block['stretch']:g}: calibrate again"
                )
            measured = summarise(block, num_cores=1)["iteration_ms"]
            simulated = simulate(block, model)
            cluster = (block.get("network", ""), block["num_hosts"])
            pairs.setdefault((*cluster, block["system"]), []).append((measured, simulated))
    for network, num_hosts, system in sorted(pairs, key=lambda key: (*key[:2], list(SYSTEMS).index(key[2]))):
        own = pairs[network, num_hosts, system]
        yield {
            "network": network,
            "num_hosts": num_hosts,
            "system": system,
            "measured_ms": float(np.median([measured for measured, _ in own])),
            "simulated_ms": float(np.median([simulated for _, simulated in own])),
            **describe([simulated / measured for measured, simulated in own]),
        }


def with_links(mbit_per_second: float, model: ClusterModel) -> ClusterModel:
    """Returns a calibration scaled to another nominal bandwidth. The CPU costs stay the same."""
    calibrated = pieces.RATE_MBIT / pieces.PIECES[model.num_hosts].stretch
    return replace(model, link_bits_per_second=model.link_bits_per_second * mbit_per_second / calibrated)


def simulate(block: Mapping[str, Any], model: ClusterModel) -> float:
    """Returns a block's simulated iteration time in ms, computed in the same way as the measured one."""
    compute = np.array(block["compute_ms"]).T / 1e3  # [steps, ranks]
    line = SYSTEMS[block["system"]](model, PARAMETER_BYTES, compute)
    ended = [[1e3 * seconds for seconds in rank] for rank in line.end_seconds.T.tolist()]
    return float(summarise({**block, "ended_ms": ended}, num_cores=1)["iteration_ms"])


def table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Returns the Markdown table for the README."""
    if not rows:
        return "Not measured yet.\n"
    cluster = "network" if rows[0]["network"] else "num_hosts"
    lines = [
        f"| {cluster.removeprefix('num_').capitalize()} | System | Emulated (ms) | Simulated (ms) "
        "| Simulated / emulated, median [95 % interval] | Min … max | Blocks |",
        "|---|---|---|---|---|---|---|",
    ]
    for row in rows:
        lines.append(
            f"| {row[cluster]} | {row['system']} | {row['measured_ms']:.1f} | {row['simulated_ms']:.1f} "
            f"| {row['median']:.3f} [{row['ci_low']:.3f}, {row['ci_high']:.3f}] "
            f"| {row['min']:.3f} … {row['max']:.3f} | {row['n']} |"
        )
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    main()
