"""Migrates the earlier formats of a run's results in memory: the lines of `metrics.rankN.jsonl`, and `summary.json`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

from pushreduce.settings.format_version import Content, Migrations, check_format, migrate, with_format

FORMAT_1_DECLARED: Content = {
    "metrics": [{"name": "top1_percent", "title": "top-1", "unit": "%"}],
    "shows": [
        {
            "name": "steps_per_allreduce",
            "title": "local steps per all-reduce",
            "kind": "distribution",
            "axis": "local steps",
        },
        {
            "name": "staleness",
            "title": "rounds that a message was late",
            "kind": "distribution",
            "axis": "rounds",
        },
        {"name": "messages_kept_back", "title": "messages kept back", "kind": "counter", "axis": "messages"},
    ],
    "sample_noun": "images",
}
"""Every run of format 1 classified images and recorded these quantities, whatever its algorithm was."""


def migrate_records(records: Iterable[Content], source: object) -> Iterator[Content]:
    """Yields the lines of a record in the current format. The first line is always the header.

    Raises:
        FormatError: the format is too new.
    """
    records = iter(records)
    header = next(records, None)
    if header is None:
        return
    has_header = header.get("kind") == "declared"
    version = check_format(header, source, unversioned=2 if has_header else 1)
    if not has_header:
        records = chain([header], records)
        header = {"kind": "declared", "step": 0, **FORMAT_1_DECLARED}
    for record in chain([with_format(header)], records):
        yield migrate(record, version, _RECORD_MIGRATIONS)


def migrate_summary(summary: Content, source: object) -> Content:
    """Returns the summary in the current format. Numbers that its release did not measure are None.

    Raises:
        FormatError: the format is too new.
    """
    is_format_1 = "declared" not in summary and {"images_per_second", "top1_percent"} <= summary.keys()
    version = check_format(summary, source, unversioned=1 if is_format_1 else 2)
    return with_format(migrate(summary, version, _SUMMARY_MIGRATIONS))


def _record_from_format_1(record: Content) -> Content:
    """Returns one line of a record in format 2. A line that already has that format keeps its values."""
    if record.get("kind") == "step":
        # Format 1 did not time data loading. That time remains part of the iteration's total.
        return {"loading_seconds": 0.0, **record}
    if record.get("kind") == "evaluation" and "shown" not in record:
        return {
            **record,
            "headline_by_rank": record.get("top1_percent_by_rank", []),
            "consensus_distance_updates": None,
            "shown": {
                quantity["name"]: record.get(quantity["name"]) for quantity in FORMAT_1_DECLARED["shows"]
            },
        }
    return record


_NOT_MEASURED_IN_FORMAT_1 = (
    "consensus_distance_updates samples_per_second_first_epoch samples_per_second_later loading_ms_median "
    "loading_ms_mean loading_percent"
).split()


def _summary_from_format_1(summary: Content) -> Content:
    return {
        **summary,
        **dict.fromkeys(_NOT_MEASURED_IN_FORMAT_1),
        "samples_per_second": summary["images_per_second"],
        "headline": {"name": "top1_percent", "value": summary["top1_percent"], "higher_is_better": True},
        "declared": {**FORMAT_1_DECLARED, "shows": []},
    }


_RECORD_MIGRATIONS: Migrations = {1: _record_from_format_1}
_SUMMARY_MIGRATIONS: Migrations = {1: _summary_from_format_1}
