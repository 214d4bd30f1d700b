"""Times an unchanged `trl sft` on one emulated host and on two. It needs root and two cores.

    python -m experiments.slow_links.trl_sft.run

Runs whose results are in runs/slow_links-trl_sft are not repeated.
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import median

import torch

from experiments.harness import own_results, timing
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.trl_sft.job import NUM_STEPS, STEPS_PER_LOG, Commands, Result, measure

HERE = Path(__file__).parent
_ALONE = "One machine"
_RESHUFFLED = "One machine, reshuffled"
_UNDER_RUN = "Two hosts, pushreduce run"
_FORECAST = "Two hosts, with a forecast"
_UNDER_DDP = "Two hosts, DDP with PowerSGD"


def _measure_all(commands: Commands, folder: Path, num_runs: int) -> dict[str, list[Result]]:
    """Returns each system's runs. Two of one machine run side by side, so that every host has a busy neighbour."""
    under_run = [_UNDER_RUN], commands.under_run()
    forecast = [_FORECAST], commands.under_run("--algorithm forecast")
    under_ddp = [_UNDER_DDP], commands.under_ddp()
    twice_alone = [_ALONE, _ALONE], [commands.alone()] * 2
    in_both_orders = [_ALONE, _RESHUFFLED], [commands.alone(), commands.reshuffled()]
    turns = [under_run, in_both_orders, forecast, under_ddp]
    turns += [under_ddp, under_run, forecast, twice_alone, forecast, under_run] * (num_runs // 2)
    results = defaultdict(list)
    for number, (systems, of_hosts) in enumerate(turns):
        if not (path := folder / f"turn_{number}.pt").exists():
            torch.save([each._asdict() for each in measure(of_hosts, is_one_job=len(systems) == 1)], path)
        for system, stored in zip(systems, torch.load(path), strict=True):
            results[system].append(Result(**stored))
    return results


def _table(results: dict[str, list[Result]]) -> str:
    seconds_alone = median(each.seconds for each in results[_ALONE])
    reference = results[_ALONE][0].adapters
    columns = {
        "From command to exit, s": (lambda run: run.seconds, 0),
        "Speed-up": (lambda run: seconds_alone / run.seconds, 2),
        "Printed speed-up": (lambda run: run.printed_speed_up, 2),
        "A later step, s": (lambda run: (run.times[-1] - run.times[0]) / (NUM_STEPS - STEPS_PER_LOG), 2),
        "Distance": (lambda run: float(run.adapters.dist(reference) / reference.norm()), 2),
    }
    lines = []
    for system in (_ALONE, _UNDER_RUN, _FORECAST, _UNDER_DDP, _RESHUFFLED):
        line = [system]
        for value_of, num_decimals in columns.values():
            values = [value_of(each) for each in results[system]]
            line.append("" if None in values else timing.median_and_range(values, num_decimals))
        lines.append(line)
    return markdown_table(["System", *columns], lines)


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--num-runs", type=int, choices=(1, 3), default=3)
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as texts,
        own_results.beside(HERE, ["results.md"], publish=arguments.publish) as folder,
    ):
        results = _measure_all(Commands(Path(texts)), folder, arguments.num_runs)
        write_table(folder / "results.md", _table(results))


if __name__ == "__main__":
    main()
