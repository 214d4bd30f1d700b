"""Compares finished runs in a table on the terminal and in a plot.

    pushreduce compare runs/digits-allreduce runs/digits-lasgd --output compare.png

The table has one column per run. It shows the settings in which the runs differ, and then the results. The common
settings are listed below it. The exit code is 2 if a run is missing or has not finished.
"""

from __future__ import annotations

from pathlib import Path

from pushreduce.cli.entry import clean_exit
from pushreduce.research.training.reporting.comparison import print_comparison, read_settings, short_names
from pushreduce.research.training.reporting.summary import read_summary
from pushreduce.settings.command_line import Parser


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce compare", description=__doc__)
    parser.add_argument("runs", nargs="+", type=Path, metavar="RUN", help="The directory of a finished run.")
    parser.add_argument(
        "--output",
        type=Path,
        default=Path("compare.png"),
        metavar="FILE",
        help="The plot to write. (default: %(default)s)",
    )
    return parser


def main() -> None:
    """Prints the table and writes the plot."""
    arguments = build_parser().parse_args()
    with clean_exit("compare"):
        settings = [read_settings(run) for run in arguments.runs]
        summaries = [read_summary(run) for run in arguments.runs]
        if not arguments.output.parent.is_dir():
            raise ValueError(
                f"{arguments.output.parent} is not a directory: create it or choose another --output"
            )
        names = short_names(arguments.runs)
        print_comparison(names, settings, summaries)
        # The table should not have to wait a second for matplotlib.
        from pushreduce.research.training.reporting.curves import draw_comparison

        draw_comparison(arguments.runs, summaries, names, arguments.output)
    print(f"\n{arguments.output}")
