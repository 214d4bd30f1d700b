"""Calculates the speed-up of two equal GPUs over one under `forecast` and `streaming`. It measures nothing.

    python -m experiments.slow_links.second_machine.calculate

README.md gives the assumptions.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from pushreduce.algorithms.auto.candidates import FORMATS, SCALED, WHITENED
from pushreduce.algorithms.auto.facts import Facts, Job
from pushreduce.algorithms.auto.measurement import Link
from pushreduce.algorithms.auto.options import forecast_option, streaming_option

FOLDER = Path(__file__).parent
_MEGABITS_PER_SECOND = (30, 100, 1000)
_PAYLOAD_SHARE = 0.9
_LATENCY_SECONDS = 0.075
_ARITHMETIC_SECONDS_PER_WEIGHT = 0.6e-9
_BITS_OF_SCALES = 32 / 256
_JOB = Job(batch_size=32, num_steps=2000)
_OPTIONS = {"forecast": forecast_option, "streaming": streaming_option}


class Case(NamedTuple):
    name: str
    algorithm: str
    million_weights: int
    step_seconds: float
    outer: str = SCALED
    has_spare_memory: bool = True


_CASES = (
    Case("LoRA", "forecast", 20, 2.0),
    Case("LoRA", "streaming", 20, 2.0),
    Case("Full fine-tuning", "streaming", 1000, 2.0, has_spare_memory=False),
    Case("Pre-training, whitened", "streaming", 124, 1.0, WHITENED),
)


def cell(case: Case, megabits_per_second: float) -> str:
    """Returns the speed-up and the chosen bits or period."""
    rate = 1e6 * megabits_per_second * _PAYLOAD_SHARE
    # Each of two hosts sends one model per average.
    seconds = {name: (bits + _BITS_OF_SCALES * (bits < 16)) / rate for bits, name in FORMATS.items()}
    num_weights = case.million_weights * 10**6
    facts = Facts(
        Link(_LATENCY_SECONDS, seconds),
        num_weights,
        seconds_by_rank=[case.step_seconds] * 2,
        ranks_on_host=[1, 1],
        job=_JOB,
        arithmetic_seconds=_ARITHMETIC_SECONDS_PER_WEIGHT * num_weights,
        outer=case.outer,
        offloads=not case.has_spare_memory,
    )
    option = _OPTIONS[case.algorithm](facts)
    if option.seconds >= facts.batch.alone:
        return "No gain"
    candidate = option.candidate
    choice = f"{candidate.period} local steps" if candidate.period > 1 else f"{candidate.bits} bits"
    return f"{facts.batch.alone / option.seconds:.1f} ({choice})"


def table() -> str:
    """Returns the Markdown table of all cases and links."""
    links = [f"{each:,} Mbit/s" for each in _MEGABITS_PER_SECOND]
    rows = [
        [case.name, f"{case.million_weights:,} M", f"{case.step_seconds:g} s", f"`{case.algorithm}`"]
        + [cell(case, each) for each in _MEGABITS_PER_SECOND]
        for case in _CASES
    ]
    return markdown_table(["Job", "Trained weights", "One machine's step", "Algorithm", *links], rows)


def report(folder: Path) -> None:
    """Writes the table to `folder`."""
    write_table(folder / "results.md", table())


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    with own_results.beside(FOLDER, ["results.md"], publish=arguments.publish) as folder:
        report(folder)


if __name__ == "__main__":
    main()
