"""Lists the ready-made settings files, or prints one.

pushreduce recipes                               lists the recipes
pushreduce recipes imagenet > my_settings.yaml   saves a copy to edit and to use with --settings
pushreduce train --recipe imagenet --epochs 5    trains with a recipe, which options override
"""

from __future__ import annotations

from pushreduce.cli.entry import clean_exit
from pushreduce.research import recipes
from pushreduce.settings.command_line import Parser


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce recipes", description=__doc__)
    parser.add_argument(
        "name", nargs="?", metavar="NAME", help=f"The recipe to print: {', '.join(recipes.names())}."
    )
    return parser


def main() -> None:
    """Runs the command with the arguments of the process."""
    name = build_parser().parse_args().name
    with clean_exit("error"):
        if name is not None:
            print(recipes.path_of(name).read_text(encoding="utf-8"), end="")
            return
        width = max(map(len, recipes.names()))
        for recipe in recipes.names():
            print(f"{recipe:{width}}  {recipes.summary_of(recipe)}")
