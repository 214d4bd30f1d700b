"""Trains a counterpart of the LASGD paper's table 1 with 9 epochs, and prints it beside the paper's.

    python -m experiments.lasgd_paper.table_1 --quick    one seed, in about 15 minutes on two cores
    python -m experiments.lasgd_paper.table_1            five seeds, which take five times as long

It runs SGD-AR, SGP, LASGD and WLASGD on 8, 16 and 32 simulated nodes, and fetches Fashion-MNIST if necessary. You can
stop and restart it, and the full form reuses the runs of the quick one. accuracy/README.md describes the method.
"""

from __future__ import annotations

import os
import subprocess

import psutil

from experiments.harness import experiment, own_results
from experiments.harness.checkout import ROOT
from experiments.lasgd_paper.accuracy import analyse
from pushreduce.cli import sweep
from pushreduce.cli.entry import clean_exit, run
from pushreduce.workloads.images.arrays import open_fashion_mnist
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

_BYTES_PER_RUN = 2 << 30


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="train only the first seed")
    num_fitting = max(1, psutil.virtual_memory().available // _BYTES_PER_RUN)
    sweep.add_training_options(parser, num_jobs=min(len(os.sched_getaffinity(0)), num_fitting))
    arguments = parser.parse_args()
    with clean_exit("error"), own_results.beside(analyse.FOLDER, ["table_1.md"], publish=False) as folder:
        fetch_data()
        plan = experiment.read_plan(analyse.FOLDER)
        variants = list(analyse.VARIANT_OF_METHOD.values())
        experiment.compute(
            plan, plan.choose(variants=variants, seeds=[0] if arguments.quick else []), arguments
        )
        analyse.store_curves(plan.runs, folder)
        analyse.report(folder)
    print(f"{analyse.LEGEND}\n\nYour learning curves: {folder / 'figure_paper.png'}")
    if arguments.publish:
        experiment.publish(analyse.FOLDER, plan)
        analyse.store_curves(plan.runs, analyse.FOLDER)
        analyse.main()


def fetch_data() -> None:
    """Takes Fashion-MNIST from Debian's package, or else from its authors' server. Raises ValueError if both fail."""
    if subprocess.run([ROOT / "scripts" / "get_fashion_mnist.sh"], timeout=1800).returncode:
        print("Looking for Fashion-MNIST on this machine and on its authors' server instead", flush=True)
    open_fashion_mnist(DataSettings(dataset="fashion-mnist", download=True), ImageSettings(), 0)


if __name__ == "__main__":
    run(main)
