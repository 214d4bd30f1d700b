"""The lines about a long copy from another host."""

from __future__ import annotations

import os
import time

from rich.filesize import decimal

from pushreduce.run.sharing.downloads import Downloads

_SECONDS_TO_FIRST_LINE = 3.0
_SECONDS_BETWEEN_LINES = 20.0


class Progress:
    """Follows the downloads from one host.

    Args:
        route: The words for the two hosts, as in "from a to b".
    """

    def __init__(self, downloads: Downloads, route: str) -> None:
        self._downloads = downloads
        self._route = route
        self._began_at: float | None = None
        self._num_earlier_bytes = 0
        self._shown_at: float | None = None

    def line(self) -> str:
        """Returns the line that is due now, or ""."""
        downloads = self._downloads
        now = time.monotonic()
        num_bytes = downloads.num_received_bytes - self._num_earlier_bytes
        seconds = now - (self._began_at or now)
        if not downloads.missing_bytes or downloads.current is None:
            was_shown = self._shown_at is not None
            self._began_at = self._shown_at = None
            self._num_earlier_bytes = downloads.num_received_bytes
            return f"copied {decimal(num_bytes)} {self._route} in {seconds:.0f} s" if was_shown else ""
        self._began_at = self._began_at or now
        if seconds < _SECONDS_TO_FIRST_LINE or (
            self._shown_at and now < self._shown_at + _SECONDS_BETWEEN_LINES
        ):
            return ""
        self._shown_at = now
        names = [download.change.name for download in downloads.by_digest.values()]
        subject = (
            f"{folder}/"
            if len(names) > 1 and (folder := os.path.commonpath(names))
            else downloads.current.name
        )
        return (
            f"copying {subject} {self._route}: {decimal(num_bytes)} of {decimal(num_bytes + downloads.missing_bytes)} "
            f"at {decimal(round(num_bytes / seconds))}/s"
        )
