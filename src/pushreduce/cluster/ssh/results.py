"""Brings the results of a start into the working directory, at its end or else at the beginning of the next."""

from __future__ import annotations

import math
import os
from collections.abc import Container, Mapping, Sequence

from pushreduce.cluster.ssh import outcome
from pushreduce.cluster.ssh.connection import HostError, UnreachableError
from pushreduce.cluster.ssh.copying import Download, largest_entries
from pushreduce.cluster.ssh.display import Display
from pushreduce.cluster.ssh.helper.server import WORK
from pushreduce.cluster.ssh.host import Host
from pushreduce.cluster.ssh.ledger import Ledger, Start
from pushreduce.cluster.ssh.selection import Selection
from pushreduce.communication.interface.errors import UsageError


class Results:
    """The results on the listed hosts, whose agents have ended."""

    def __init__(self, hosts: Sequence[Host], ledger: Ledger, selection: Selection, display: Display) -> None:
        self._hosts = hosts
        self._ledger = ledger
        self._selection = selection
        self._display = display

    def fetch_of_earlier_starts(self) -> None:
        """Fetches what has been left on the hosts, before a new copy could replace it.

        Raises:
            UsageError: if that is a finished job. Only the user knows whether they have come for it or for a new one.
        """
        last_start = self._ledger.last_start
        if last_start is None:
            return
        has_fetched_rest = self._fetch_from_absentees(last_start)
        was_finished = has_fetched_rest and last_start.command_id not in self._ledger.job_ids
        for start in dict.fromkeys(each.record.unfetched for each in self._hosts if each.record.unfetched):
            hosts = [each for each in self._hosts if each.report.start_id == start.start_id]
            if not any(each.record.unfetched == start for each in hosts):
                continue  # The hosts that may have had its results have lost them.
            self._fetch_from(hosts, start)
            if outcome.has_finished(outcome.host_with_results(hosts).report):
                was_finished = True
            elif start == last_start and outcome.can_resume([each.report for each in hosts]):
                self._ledger.stopped_command_id = start.command_id
                self._ledger.save()
        listed_folders = [self._ledger.folder_on(each.target) for each in self._hosts]
        for folder, record in self._ledger.records.items():
            may_have_results = record.unfetched == last_start or record.fetched_without_it is not None
            if may_have_results and folder not in listed_folders:
                self._display.say(
                    f"warning: the last start may have results in {folder}, on a host that is not listed"
                )
        if was_finished:
            raise UsageError(
                "nothing was started, because the last job had finished, and its remaining results are here now: to "
                "train again, repeat the command"
            )

    def _fetch_from_absentees(self, start: Start) -> bool:
        """Fetches the files of the hosts that were absent from the last fetch, and returns whether they had any.

        Their versions of the other hosts' files get other names. They may be the newer ones, and the copy that follows
        would replace them on the host.
        """
        fetched: set[str] = set()
        for host in outcome.latest_first(self._hosts):
            taken = host.record.fetched_without_it
            if taken is None or host.target.is_local or host.report.start_id != start.start_id:
                continue
            # A host that may have had rank 0 is left to the fetch of the whole start.
            if host.record.unfetched != start:
                download = Download(host)
                names = download.differing(list(download.stamps))
                self._copy(host, download, names, taken=taken | fetched)
                self._mirror_results([host], [download])
                fetched.update(names)
            host.record.fetched_without_it = None
            self._ledger.save()
        return bool(fetched)

    def fetch(self, start: Start) -> bool:
        """Fetches the results of the present start, and returns whether they are those of the finished job.

        Raises:
            HostError: if the job has finished, but its results cannot be had.
        """
        source = outcome.host_with_results(self._hosts)
        is_finished = any(outcome.has_finished(each.report) for each in self._hosts)
        try:
            self._fetch_with_retry(start)
        except HostError as error:
            if is_finished:
                raise HostError(
                    f"{error}. The results are in {source.facts.folder}/{WORK} on {source.label}, and the same command "
                    "fetches them. If that host is gone, leave it out to get the files of another"
                ) from error
            self._display.say(f"the job's files are still on {source.label}, and the next start fetches them")
        return outcome.has_finished(source.report) and source.report.is_first

    def _fetch_with_retry(self, start: Start) -> None:
        try:
            self._fetch_from(self._hosts, start)
        except UnreachableError:
            for host in self._hosts:
                if host.is_connected:
                    host.connect()
            self._fetch_from(self._hosts, start)

    def _fetch_from(self, hosts: Sequence[Host], start: Start) -> None:
        """Fetches the results that a start has left on these hosts, and notes which hosts are done with."""
        source = outcome.host_with_results(hosts)
        if not source.is_connected:
            raise HostError(f"{source.label} does not answer")
        remote = [each for each in hosts if not each.target.is_local]
        downloads = {each: Download(each) for each in remote if each.is_connected}
        is_finished = outcome.has_finished(source.report)
        if of_source := downloads.get(source):
            self._copy(source, of_source, list(of_source.stamps))
            if is_finished and not of_source.stamps:
                self._display.say(
                    f"warning: the script has written no file in its working directory on {source.label}, so nothing "
                    "was fetched. Files at other paths stay there"
                )
        if start.has_files_by_rank:
            self._copy_of_other_ranks(source, downloads)
            self._note_absentees(start, downloads)
        self._mirror_results(remote, list(downloads.values()))
        if is_finished:
            self._ledger.job_ids.pop(start.command_id, None)
        # An absent host is done with too, unless it may have had rank 0.
        records = self._ledger.records.values() if source.report.is_first else [each.record for each in hosts]
        for record in records:
            if record.unfetched == start:
                record.unfetched = None
        self._ledger.save()

    def _copy_of_other_ranks(self, source: Host, downloads: Mapping[Host, Download]) -> None:
        """Fetches the files that rank 0's host has not written, and warns about further versions of a file.

        Of several other hosts that have written a file, the one that was in the job last provides it.
        """
        taken = set(downloads[source].stamps) if source in downloads else set()
        for host in outcome.latest_first([each for each in downloads if each is not source]):
            download = downloads[host]
            differing = download.differing(list(download.stamps))
            if source.target.is_local:
                # Rank 0's writes cannot be told from the user's edits, so both stay without a second copy beside them.
                taken.update(each for each in differing if not download.may_replace(each))
            self._copy(host, download, [each for each in download.stamps if each not in taken])
            if left := {each: download.stamps[each].size for each in differing if each in taken}:
                self._display.say(
                    f"warning: {host.label} has other versions of {largest_entries(left)} in "
                    f"{host.facts.folder}/{WORK}. They are not fetched, and the next copy may replace them"
                )
            taken.update(download.stamps)

    def _note_absentees(self, start: Start, downloads: Mapping[Host, Download]) -> None:
        """Notes the last start's hosts whose files could not be fetched, and names those that do not answer."""
        if start != self._ledger.last_start:
            return
        taken = {name for each in downloads.values() for name in each.stamps}
        done = [each for each in self._hosts if each.target.is_local or each in downloads]
        done_folders = [self._ledger.folder_on(each.target) for each in done]
        for folder, record in self._ledger.records.items():
            if record.unfetched == start and folder not in done_folders:
                record.fetched_without_it = taken
        for host in self._hosts:
            if host not in done and not host.is_connected:
                self._display.say(
                    f"warning: {host.label} does not answer, so the files of its ranks are missing or old here. The "
                    "next start fetches them"
                )

    def _copy(
        self, host: Host, download: Download, names: Sequence[str], *, taken: Container[str] = ()
    ) -> None:
        """Fetches some files of a host. Those in `taken` have come from another host, and get other names."""
        if not names:
            return
        try:
            set_aside = download.fetch(names, self._display, taken=taken)
        finally:
            self._ledger.save()  # Otherwise the files that have arrived would pass for the user's own.
        sizes = {each: download.stamps[each].size for each in names}
        self._display.say(f"fetched {largest_entries(sizes)} from {host.label}")
        for name, place in set_aside.items():
            if name in taken:
                self._display.say(
                    f"warning: {host.label}'s version of {name} may be older or newer, and is in {place}"
                )
            else:
                self._display.say(f"warning: {name} is kept as it is here, and the job's result is {place}")

    def _mirror_results(self, hosts: Sequence[Host], downloads: Sequence[Download]) -> None:
        """Notes the results, so that the hosts do not resume from their own copies once the user has deleted them."""
        if not hosts:
            return
        listing = self._selection.listing(max_files=math.inf)
        written = {path for each in downloads for path in each.written_paths() if os.path.lexists(path)}
        for host in hosts:
            host.record.mirrored_paths.update(listing.files, listing.folders, written)
