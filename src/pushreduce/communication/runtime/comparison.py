"""Finds the facts in which hosts differ, and says so with the remedy.

A fact is a short text or a digest, under the words that name it in a message. Each subject collects its own facts and
gives its `Rule`s. This module does not communicate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import chain
from typing import NamedTuple

from pushreduce.settings.error_text import listed_up_to

Facts = Mapping[str, str]

MAX_LISTED = 3
"""The largest number of hosts, values or facts that a message lists."""
_MAX_VALUE_LENGTH = 500


def is_unequal(name: str, first: Facts, second: Facts) -> bool:
    """Returns whether two hosts have different values of a fact, or only one of them has it."""
    return first.get(name) != second.get(name)


def is_unequal_on_both(name: str, first: Facts, second: Facts) -> bool:
    """Returns whether both hosts have a fact, with different values."""
    return name in first and name in second and first[name] != second[name]


class Rule(NamedTuple):
    """How some facts are compared, and what the user can do about a difference in them."""

    names: str
    """A shell pattern for the names of these facts."""
    remedy: str
    differs: Callable[[str, Facts, Facts], bool] = is_unequal
    """Decides whether a fact keeps two hosts apart. Equal values never do."""
    shows_values: bool = True
    """Whether the values mean something to the user, unlike digests."""
    order: int = 0
    """Differences of a lower order are reported first, because they may cause the others."""


class Difference(NamedTuple):
    """A fact in which hosts differ."""

    cause: str
    """A clause that names the fact and the hosts."""
    rule: Rule
    outliers: frozenset[int]
    """The indices of the facts that differ from those with the usual value."""

    @property
    def text(self) -> str:
        """One line with the cause and the remedy."""
        return f"{self.cause}: {self.rule.remedy}"


def find_differences(table: Sequence[Facts], hosts: Sequence[str], rules: Sequence[Rule]) -> list[Difference]:
    """Returns a difference for each fact that keeps any two hosts apart, in the order in which to report them.

    Args:
        table: The facts of each host, or of each rank.
        hosts: The name of the host for each of these. If a name repeats, the indices are taken for ranks.
        rules: A fact follows the first rule that matches its name. There must be one.
    """
    # Of all rows with identical facts, only one needs to be compared with the others.
    distinct = list({tuple(facts.items()): facts for facts in table}.values())
    found = []
    for name in dict.fromkeys(chain.from_iterable(distinct)):
        counts = Counter(facts.get(name) for facts in table)
        if len(counts) == 1:
            continue
        rule = next(rule for rule in rules if fnmatchcase(name, rule.names))
        # Two hosts may both be close enough to the usual value and still differ from each other, so all get a turn.
        for usual in sorted(distinct, key=lambda facts: -counts[facts.get(name)]):
            if outliers := [row for row, facts in enumerate(table) if rule.differs(name, usual, facts)]:
                values = [facts.get(name) for facts in table]
                cause = _cause(name, values, usual.get(name), outliers, hosts, rule)
                found.append(Difference(cause, rule, frozenset(outliers)))
                break
    return sorted(found, key=lambda difference: difference.rule.order)


def _cause(
    name: str,
    values: Sequence[str | None],
    usual: str | None,
    outliers: Sequence[int],
    hosts: Sequence[str],
    rule: Rule,
) -> str:
    """Returns the clause for a difference. It says where the usual value is only if that is a single place."""
    usual_place, *further = places_of((row for row, value in enumerate(values) if value == usual), hosts)
    if not rule.shows_values:
        places = places_of(outliers, hosts)
        if further:
            return f"{name} differs on {listed_up_to(MAX_LISTED, places)}"
        return f"{name} differs between {listed_up_to(MAX_LISTED, [usual_place, *places])}"
    rows_by_value: dict[str | None, list[int]] = {}
    for row in outliers:
        rows_by_value.setdefault(values[row], []).append(row)
    phrases = [
        f"{_shown(value)} on {listed_up_to(MAX_LISTED, places_of(rows, hosts))}"
        for value, rows in rows_by_value.items()
    ]
    others = listed_up_to(MAX_LISTED, phrases)
    if further:
        return f"{name} is {others}, but {_shown(usual)} elsewhere"
    return f"{name} is {_shown(usual)} on {usual_place} but {others}"


def places_of(ranks: Iterable[int], hosts: Sequence[str]) -> list[str]:
    """Returns the names of the hosts of these ranks. Ranks that are only a part of their host are named one by one."""
    chosen = list(ranks)
    num_chosen = Counter(hosts[rank] for rank in chosen)
    num_ranks = Counter(hosts)
    places = (
        hosts[rank] if num_chosen[hosts[rank]] == num_ranks[hosts[rank]] else f"rank {rank} of {hosts[rank]}"
        for rank in chosen
    )
    return list(dict.fromkeys(places))


def _shown(value: str | None) -> str:
    """Returns a value as a part of one line. It may come from another host, and must not control the terminal."""
    if value is None:
        return "unknown"
    text = value[:_MAX_VALUE_LENGTH]
    return text if text.isprintable() else ascii(text)[1:-1]
