"""Plug-ins of pytest that keep what `scripts/test.sh --all` records about each test file."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest


class FileDurations:
    """Writes how long each file's tests have taken, with their fixtures and the processes that they waited for.

    Files that this run leaves out keep their earlier lines.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds = Counter[str]()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.fspath] += report.duration

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        for line in self._path.read_text().splitlines() if self._path.exists() else ():
            seconds, file = line.split(maxsplit=1)
            if (session.config.rootpath / file).exists():
                self._seconds.setdefault(file, float(seconds))
        self._path.write_text(
            "".join(f"{total:7.1f} {file}\n" for file, total in self._seconds.most_common())
        )


class PassedFiles:
    """Appends a file's name as soon as all its tests have ended without a failure, so an interruption loses little."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._remaining = defaultdict[str, set[str]](set)
        self._failed = set[str]()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._expect(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._expect(ids)

    def _expect(self, ids: Iterable[str]) -> None:
        for each in ids:
            self._remaining[each.partition("::")[0]].add(each)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._failed.add(report.fspath)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.fspath
        if report.failed:
            self._failed.add(file)
        if report.when != "teardown":  # An interrupted test has no such report.
            return
        self._remaining[file].discard(report.nodeid)
        if not self._remaining[file] and file not in self._failed:
            with self._path.open("a") as record:
                record.write(f"{file}\n")
