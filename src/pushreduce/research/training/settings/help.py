"""The help of `pushreduce train`: examples and the usual options, and all others by topic."""

from __future__ import annotations

import argparse
import copy
import re
import textwrap
from typing import Any

from pushreduce import algorithms
from pushreduce.settings.command_line import Parser
from pushreduce.settings.error_text import listed
from pushreduce.settings.spelling import meant_name

_USUAL = {
    "What to train": "recipe model data-dir dataset settings",
    "How to train": "algorithm epochs max-steps learning-rate global-batch-size batch-size-per-rank sequence-length "
    "lora-rank autocast",
    "The run": "run-dir resume dry-run join evaluate seed",
}
_OTHER_WORDS = {
    "algorithm": f"{algorithms.AUTO} is recommended, and {algorithms.DEFAULT} the default. See --help algorithm.",
    "model": "A Hugging Face name or folder for fine-tuning, a built-in model such as resnet50, or your FILE.py.",
}
"""The first sentence of these options' help says too little."""


class TopicHelp(argparse.Action):
    """Takes a topic or an option's name, if any."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        print(_overview(parser) if values is None else _about(parser, values), end="")
        parser.exit()


def _overview(parser: Parser) -> str:
    groups = {
        title: [_in_brief(parser.action_of(f"--{name}")) for name in names.split()]
        for title, names in _USUAL.items()
    }
    topics = f"For all options, give --help a topic or an option's name. The topics are {_topics(parser)}."
    return parser.help_on(groups, parser.description, textwrap.fill(topics, 79, break_on_hyphens=False))


def _in_brief(action: argparse.Action) -> argparse.Action:
    brief = copy.copy(action)
    first = re.split(r"(?<=\.) (?=[A-Z`\"-])|\n", action.help or "")[0]
    brief.help = _OTHER_WORDS.get(action.dest, first.removesuffix(" (default: off)"))
    brief.option_strings = action.option_strings[:1]
    return brief


def _topics(parser: Parser) -> str:
    return listed([*parser.topics, "all"], "and")


def _about(parser: Parser, word: str) -> str:
    if (topic := meant_name(word, [*parser.topics, "all"])) == "all":
        return parser.format_help()
    if topic in parser.topics:
        return parser.help_on(parser.topics[topic])
    try:
        return parser.help_on({"option": [parser.action_of(f"--{word}")]})
    except KeyError:
        parser.error(f"{word!r} is neither an option nor one of the topics {_topics(parser)}")
