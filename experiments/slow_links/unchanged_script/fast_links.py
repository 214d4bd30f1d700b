"""Times a DDP script with ResNet-50's and GPT-2's tensors at 1 and 10 Gbit/s. It needs root, two cores and 25 minutes.

python -m experiments.slow_links.unchanged_script.fast_links
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import NamedTuple

import torch
import torchvision
import transformers

from experiments.harness import own_results, timing
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.unchanged_script import full_size_ddp_job
from experiments.slow_links.unchanged_script.ddp_speed import UNDER_DDP, UNDER_RUN, run_on_hosts

HERE = Path(__file__).parent
_PASS_SECONDS = {"ResNet-50": 0.4, "GPT-2": 1.0}
_NUM_TIMED_STEPS = {"ResNet-50": 12, "GPT-2": 4}
_GIGABITS = (10, 1)
_NUM_RUNS = 3


class Method(NamedTuple):
    launcher: str
    num_left_out: int
    """The first steps, in which DDP rebuilds its buckets and `auto` chooses."""
    hook: str = ""
    hosts: str = "01"


_DDP = "DDP"
_HOOK = "DDP with float16"
_METHODS = {
    "One host alone": Method("{python}", 2, hosts="0"),
    _DDP: Method(UNDER_DDP, 2),
    _HOOK: Method(UNDER_DDP, 2, "fp16"),
    "`--trusted-network`": Method(f"{UNDER_RUN} --trusted-network", 9),
    "The same, `--algorithm allreduce`": Method(f"{UNDER_RUN} --trusted-network --algorithm allreduce", 2),
    "Encrypted": Method(UNDER_RUN, 9),
}


def shapes_of(model: str) -> list[list[int]]:
    """Returns the shapes of the weights of "ResNet-50" or "GPT-2"."""
    with torch.device("meta"):
        built = (
            torchvision.models.resnet50()
            if model == "ResNet-50"
            else transformers.GPT2Model(transformers.GPT2Config())
        )
    return [list(weight.shape) for weight in built.parameters()]


def choice_in(output: str) -> str:
    """Returns a few words for what the job has chosen last, or "" if it has chosen nothing."""
    if widths := re.findall(r"the gradients (?:travel in (\d+) bits|are (?:not|no longer) rounded)", output):
        return f"waiting, {widths[-1] or 32} bits"
    found = re.search(r"chose (`.*?`), because", output)
    if found is None:
        return ""
    compression = re.search(r"--compression (bfloat16|\d)", found[1])
    bits = "32" if compression is None else compression[1].removeprefix("bfloat")
    kinds = {"--forecast": "forecast", "localsgd": "local steps", "allreduce": "waiting"}
    return next(f"{kind}, {bits} bits" for word, kind in kinds.items() if word in found[1])


def time_step(
    cluster: Emulated, method: Method, model: str, shapes_file: Path, num_timed: int
) -> tuple[float, str]:
    """Runs the job once, and returns the mean seconds of a timed step and the first host's messages."""
    arguments = [shapes_file, _PASS_SECONDS[model], method.num_left_out, num_timed]
    script = ["-m", full_size_ddp_job.__name__, *map(str, arguments), method.hook]
    results = run_on_hosts(cluster, f"taskset -c {{host}} env {method.launcher}", script, method.hosts)
    return max(float(done.stdout) for done in results), results[0].stderr


def _rows_of(model: str, gigabits: int, shapes_file: Path) -> list[list[str]]:
    """Times all methods in turns, and returns their rows of the table."""
    seconds: defaultdict[str, list[float]] = defaultdict(list)
    choices: defaultdict[str, list[str]] = defaultdict(list)
    # At 1 Gbit/s, `--algorithm allreduce` would only repeat DDP's long steps.
    names = [name for name in _METHODS if gigabits == max(_GIGABITS) or "allreduce" not in name]
    cluster = Emulated("fast")
    try:
        cluster.up("--hosts", "2", "--rate", f"{gigabits}gbit")
        for number in range(_NUM_RUNS):
            for name in timing.in_turn(names, number):
                step_seconds, output = time_step(
                    cluster, _METHODS[name], model, shapes_file, _NUM_TIMED_STEPS[model]
                )
                seconds[name].append(step_seconds)
                choices[name].append(choice_in(output))
                print(f"{model}, {gigabits} Gbit/s, {name}: {seconds[name][-1]:.3f} s", file=sys.stderr)
    finally:
        cluster.remove()
    best_peer = min(median(seconds[_DDP]), median(seconds[_HOOK]))
    return [
        [
            model,
            f"{gigabits} Gbit/s",
            name,
            timing.median_and_range([1000 * value for value in seconds[name]], 0),
            f"{median(seconds[name]) / best_peer:.2f}",
            " or ".join(dict.fromkeys(choices[name])),
        ]
        for name in names
    ]


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    with (
        own_results.beside(HERE, ["fast_links.md"], publish=arguments.publish) as folder,
        tempfile.TemporaryDirectory() as scratch,
    ):
        rows = []
        shapes_file = Path(scratch, "shapes.json")
        for model in _PASS_SECONDS:
            shapes_file.write_text(json.dumps(shapes_of(model)))
            for gigabits in _GIGABITS:
                rows += _rows_of(model, gigabits, shapes_file)
        headings = ["Tensors", "Link", "Method", "Step, ms", "Over the better DDP", "Choice of `auto`"]
        write_table(folder / "fast_links.md", markdown_table(headings, rows))


if __name__ == "__main__":
    main()
