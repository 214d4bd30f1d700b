#!/usr/bin/env python3
"""The simulated cluster's iteration times beside those that experiments/speed measured on the emulated one.

    python experiments/simulated_cluster/against_emulated.py     in the activated environment; some seconds

Reads experiments/speed/blocks.jsonl and, for every number of hosts, its calibration HOSTS_hosts.yaml beside this
program; writes results.csv and results.md. Of experiments/speed/networks, likewise, it writes networks.csv and
networks.md; a network that was calibrated itself has a file HOSTS_hosts_RATE_gbit.yaml. The simulation is given the
computation times that every rank had in every step of a block, so that what differs is communication alone; all its
times are the stretched cluster's, as measured.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parent
ROOT = FOLDER.parents[1]
SPEED = ROOT / "experiments" / "speed"
sys.path.insert(0, str(SPEED))
import numpy as np  # noqa: E402
import pieces  # noqa: E402
from blocks import read  # noqa: E402
from tables import summarise, write_csv  # noqa: E402

from experiments.benchmark.pairs import STATISTICS, describe  # noqa: E402
from experiments.harness.readme_tables import insert_table  # noqa: E402
from pushreduce.communication.simulated.cluster.model import ClusterModel, load_cluster_model  # noqa: E402
from pushreduce.communication.simulated.cluster.timeline import Program  # noqa: E402
from pushreduce.settings.file import SettingsError  # noqa: E402
from pushreduce.simulation.planning import variants  # noqa: E402

BOUND = 0.05
PARAMETER_BYTES = [4 * pieces.WIDTH**2] * pieces.NUM_LAYERS
COLUMNS = ("num_hosts", "system", "measured_ms", "simulated_ms", *STATISTICS)
PROGRAMS: dict[str, Program] = {variant.name: variant.program for variant in variants()}
"""Of `scripts/plan`."""
SYSTEMS = {name: PROGRAMS[name] for name in (*pieces.OURS, *pieces.MORE_OF_OURS) if name in PROGRAMS}
SYSTEMS |= {pieces.NO_JITTER: PROGRAMS["SGP"], pieces.INTENSIVE: PROGRAMS["LASGD(5)"]}
"""What of experiments/speed is simulated: the systems whose communication is this program's."""


def main() -> None:
    """Writes the tables."""
    try:
        models = load_models(FOLDER)
        results = list(compare(read(SPEED / "blocks.jsonl"), models))
        networks = list(compare(read(SPEED / "networks" / "blocks.jsonl"), models))
        if not results:
            raise ValueError(
                "experiments/speed/blocks.jsonl has no block of a cluster that is calibrated here"
            )
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    for name, rows in (("results", results), ("networks", networks)):
        columns = COLUMNS if name == "results" else ("network", *COLUMNS)
        write_csv(FOLDER / f"{name}.csv", columns, rows)
        (FOLDER / f"{name}.md").write_text(table(rows))
        insert_table(FOLDER / "README.md", FOLDER / f"{name}.md")
        print(table(rows))


def load_models(folder: Path) -> dict[tuple[int, str], ClusterModel]:
    """The calibrations, by number of hosts and network ("": that of sizes); SettingsError where one can't be used."""
    models = {}
    for path in sorted(folder.glob("*_hosts*.yaml")):
        model = load_cluster_model(path)
        num_hosts, _, rate = path.stem.removesuffix("_gbit").partition("_hosts")
        if num_hosts != str(model.num_hosts):
            raise SettingsError(
                f"{path} is of {model.num_hosts} hosts: name it {model.num_hosts}_hosts{rate}.yaml"
            )
        models[model.num_hosts, f"{rate[1:]} Gbit/s" if rate else ""] = model
    return models


def compare(
    blocks: Iterable[Mapping[str, Any]], models: Mapping[tuple[int, str], ClusterModel]
) -> Iterable[dict[str, Any]]:
    """A row for every system and cluster: simulated over measured, from one ratio a block.

    Raises:
        ValueError: a calibration is of other links than the blocks.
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
    """A calibration for links of another nominal rate: what processors do takes as long as it did."""
    calibrated = pieces.RATE_MBIT / pieces.PIECES[model.num_hosts].stretch
    return replace(model, link_bits_per_second=model.link_bits_per_second * mbit_per_second / calibrated)


def simulate(block: Mapping[str, Any], model: ClusterModel) -> float:
    """A block's iteration time, ms, taken from the simulated time line as from the measured one."""
    compute = np.array(block["compute_ms"]).T / 1e3  # [steps, ranks]
    line = SYSTEMS[block["system"]](model, PARAMETER_BYTES, compute)
    ended = [[1e3 * seconds for seconds in rank] for rank in line.end_seconds.T.tolist()]
    return float(summarise({**block, "ended_ms": ended}, num_cores=1)["iteration_ms"])


def table(rows: Sequence[Mapping[str, Any]]) -> str:
    """In the README."""
    if not rows:
        return "Not measured yet.\n"
    cluster = "network" if rows[0]["network"] else "num_hosts"
    lines = [
        f"| {cluster.removeprefix('num_')} | system | measured, ms | simulated, ms "
        "| simulated / measured: median [95 % interval] | min … max | n | |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for row in rows:
        verdict = "within 5 %" if abs(row["median"] - 1) <= BOUND else "**outside**"
        lines.append(
            f"| {row[cluster]} | {row['system']} | {row['measured_ms']:.1f} | {row['simulated_ms']:.1f} "
            f"| {row['median']:.3f} [{row['ci_low']:.3f}, {row['ci_high']:.3f}] "
            f"| {row['min']:.3f} … {row['max']:.3f} | {row['n']} | {verdict} |"
        )
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    main()
