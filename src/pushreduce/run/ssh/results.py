"""Brings the results of a start into the working directory, at its end or else at the beginning of the next."""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.entries import folders_of
from pushreduce.run.ssh import outcome, states
from pushreduce.run.ssh.connection import HostError, UnreachableError
from pushreduce.run.ssh.copying import Download, largest_entries
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.ledger import Ledger, Start
from pushreduce.run.ssh.outside_results import OutsideResults
from pushreduce.run.ssh.selection import Selection
from pushreduce.settings.error_text import listed_up_to

_NUM_PLACES = 16
_NUM_VERSIONS = 3


class Results:
    """The results on the listed hosts, whose agents have ended."""

    def __init__(self, hosts: Sequence[Host], ledger: Ledger, selection: Selection, display: Display) -> None:
        self._hosts = hosts
        self._ledger = ledger
        self._selection = selection
        self._display = display
        self.left_on_hosts: list[str] = []
        """The places of the files that the last fetch has not brought here."""

    def fetch_of_earlier_starts(self) -> None:
        """Fetches what has been left on the hosts, before a new copy could replace it.

        Raises:
            UsageError: if that is a finished job. Only the user knows whether they have come for it or for a new one.
        """
        last_start = self._ledger.last_start
        if last_start is None:
            return
        with self._explaining_early_end(self._hosts):
            has_fetched_rest = self._fetch_from_absentees(last_start)
        was_finished = has_fetched_rest and last_start.command_id not in self._ledger.job_ids
        for start in dict.fromkeys(host.record.unfetched for host in self._hosts if host.record.unfetched):
            hosts = [host for host in self._hosts if host.report.start_id == start.start_id]
            if not any(host.record.unfetched == start for host in hosts):
                continue  # The hosts that may have had its results have lost them.
            with self._explaining_early_end(hosts):
                self._fetch_from(hosts, start, may_delete=False)
            if outcome.has_finished(outcome.host_with_results(hosts).report):
                was_finished = True
            elif start == last_start and outcome.can_resume([host.report for host in hosts]):
                self._ledger.stopped_command_id = start.command_id
                self._ledger.save()
        self._warn_of_missing_hosts(last_start)
        if was_finished:
            raise UsageError(
                "nothing was started, because the last job had finished, and its remaining results are here now: to "
                f"train again, repeat the command{self.about_rest()}"
            )
        if self.left_on_hosts:
            self._display.say(f"warning: the last start has been fetched{self.about_rest()}")
            self.left_on_hosts = []

    def _warn_of_missing_hosts(self, start: Start) -> None:
        reached = [host.folder for host in self._hosts if host.report.start_id == start.start_id]
        for folder, record in self._ledger.records.items():
            may_have_results = record.unfetched == start or record.fetched_without_it is not None
            if may_have_results and folder not in reached:
                self._display.say(
                    f"warning: the last start may have results and later steps in {folder}, on a host that is not "
                    "listed or has lost them. This start goes on without them"
                )

    def about_rest(self) -> str:
        """Returns the end of a last line, which names what would be lost with the hosts, or ""."""
        places = list(dict.fromkeys(self.left_on_hosts))
        if not places:
            return ""
        return f". Before you delete the hosts, copy what is only there: {listed_up_to(_NUM_PLACES, places)}"

    def note_unfetched(self) -> None:
        """Notes the working directories whose files a fetch that has not happened would have brought."""
        self.left_on_hosts += [host.place_of() for host in self._hosts if not host.target.is_local]

    @contextmanager
    def _explaining_early_end(self, hosts: Sequence[Host]) -> Iterator[None]:
        """Says where the results are if a signal or this machine's disk ends a fetch."""
        places = [host.place_of() for host in _source_first(hosts) if not host.target.is_local]
        try:
            yield
        except SystemExit:
            self._display.say(
                f"the fetch is interrupted, so the job's files are incomplete here. They are in "
                f"{listed_up_to(_NUM_PLACES, places)}, and the same command fetches the rest"
            )
            raise
        except OSError as error:
            if not places:
                raise
            raise UsageError(
                f"the job's files cannot be written here ({error}), and are in {listed_up_to(_NUM_PLACES, places)}: "
                "make room here or delete there what you do not need, and the same command fetches the rest"
            ) from error

    def _fetch_from_absentees(self, start: Start) -> bool:
        """Fetches the files of the hosts that were absent from the last fetch, and returns whether they had any.

        Their versions of the other hosts' files get other names. They may be the newer ones, and the copy that follows
        would replace them on the host.
        """
        fetched: set[str] = set()
        has_any = False
        for host in outcome.latest_first(self._hosts):
            taken = host.record.fetched_without_it
            if taken is None or host.target.is_local or host.report.start_id != start.start_id:
                continue
            # A host that may have had rank 0 is left to the fetch of the whole start.
            if host.record.unfetched != start:
                download = Download(host, self._ledger)
                if not start.has_files_by_rank:
                    download.set_new_folders_aside()
                has_any |= self._copy(host, download, taken=taken | fetched)
                self._copy_bare_entries(host, download, may_relink=False)
                has_any |= self._fetch_outside([host], start)
                self._mirror_results([host], {host: download})
                fetched.update(download.stamps)
            host.record.fetched_without_it = None
            self._ledger.save()
        return has_any

    def fetch(self, start: Start) -> bool:
        """Fetches the results of the present start, and returns whether they are those of the finished job.

        Raises:
            HostError: if the job has finished, but its results cannot be had.
        """
        source = outcome.host_with_results(self._hosts)
        is_finished = any(outcome.has_finished(host.report) for host in self._hosts)
        try:
            with self._explaining_early_end(self._hosts):
                self._fetch_with_retry(start)
        except HostError as error:
            if is_finished:
                raise HostError(
                    f"{error}. The results are in {source.place_of()}, and the same command fetches them. If that host "
                    "is gone, leave it out to get the files of another"
                ) from error
            self._display.say(f"the job's files are not fetched ({error}). The next start tries again")
            self.note_unfetched()
        return outcome.has_finished(source.report) and source.report.is_first

    def _fetch_with_retry(self, start: Start) -> None:
        try:
            self._fetch_from(self._hosts, start, may_delete=True)
        except UnreachableError:
            for host in self._hosts:
                if host.is_connected:
                    host.connect()
            self._fetch_from(self._hosts, start, may_delete=False)

    def _fetch_from(self, hosts: Sequence[Host], start: Start, *, may_delete: bool) -> None:
        """Fetches the results that a start has left on these hosts, and notes which hosts are done with.

        Args:
            may_delete: Whether the job has only just ended. Later, it may be the user who has deleted a file there.
        """
        states.fetch(hosts, start, self._ledger, self._display)
        source = outcome.host_with_results(hosts)
        if not source.is_connected:
            raise HostError(f"{source.label} does not answer")
        remote = [host for host in hosts if not host.target.is_local]
        downloads = {host: Download(host, self._ledger) for host in remote if host.is_connected}
        if source.poll(None, [], offsets={}).report.start_id != source.report.start_id:
            raise HostError(f"{source.label} has lost the job's folder")
        is_finished = outcome.has_finished(source.report)
        if of_source := downloads.get(source):
            self._copy(source, of_source)
            self._mirror_deletions(source, downloads, may_delete=may_delete)
        others = outcome.latest_first([host for host in downloads if host is not source])
        self._copy_of_other_ranks(source, others, downloads, start)
        for host in [source, *others] if of_source else others:
            self._copy_bare_entries(host, downloads[host], may_relink=host is source)
        has_outside_files = self._fetch_outside([source, *others] if of_source else others, start)
        if is_finished and of_source and not (of_source.stamps or has_outside_files):
            self._display.say(
                f"warning: the script has saved no file on {source.label} that pushreduce has seen"
            )
        self._note_absentees(source, start, downloads)
        self._mirror_results(remote, downloads)
        if is_finished:
            self._ledger.job_ids.pop(start.command_id, None)
            states.finish(source, start, self._ledger)
        elif job := self._ledger.jobs.get(start.job_key):
            for download in downloads.values():
                job.fetched_files.update(filter(self._ledger.has_come_from_host, download.stamps))
        # An absent host is done with too, unless it may have had rank 0.
        records = self._ledger.records.values() if source.report.is_first else [host.record for host in hosts]
        for record in records:
            if record.unfetched == start:
                record.unfetched = None
        self._ledger.save()

    def _mirror_deletions(
        self, source: Host, downloads: Mapping[Host, Download], *, may_delete: bool
    ) -> None:
        """Deletes the earlier results that the script has deleted, and names the other files that it has."""
        download = downloads[source]
        written = {name for other in downloads.values() for name in other.stamps}
        remaining = [name for name in download.deleted if name not in written and os.path.isfile(name)]
        if may_delete:
            download.delete_here(list(filter(self._ledger.has_come_from_host, remaining)))
        if kept := list(filter(os.path.isfile, remaining)):
            self._display.say(
                f"warning: {source.label} no longer has {listed_up_to(_NUM_PLACES, kept)}, which stay here. If the "
                "script has deleted them, do so too, or they mix with its results"
            )

    def _fetch_outside(self, hosts: Sequence[Host], start: Start) -> bool:
        """Fetches what the script has written outside the working directory, and returns whether there is any."""
        has_localhost = any(host.target.is_local for host in self._hosts)
        outside = OutsideResults(
            hosts, start, self._ledger, self._selection, self._display, has_localhost=has_localhost
        )
        self.left_on_hosts += outside.fetch()
        return outside.has_files

    def _copy_of_other_ranks(
        self, source: Host, others: Sequence[Host], downloads: Mapping[Host, Download], start: Start
    ) -> None:
        """Fetches the files of the hosts without rank 0. Of several versions of a file, the first keeps its name."""
        taken = set(downloads[source].stamps) if source in downloads else set()
        for host in others:
            download = downloads[host]
            has_left_early = (
                host.report.num_rounds < source.report.num_rounds or host.report.exit_code is None
            )
            if has_left_early and not start.has_files_by_rank:
                # A trainer would resume from the last checkpoint's folder, which this host may not have completed.
                download.set_new_folders_aside()
            self._copy(host, download, taken=taken, is_further_rank=True)
            taken.update(download.stamps)

    def _note_absentees(self, source: Host, start: Start, downloads: Mapping[Host, Download]) -> None:
        """Notes the last start's hosts whose files could not be fetched, and names those that do not answer."""
        if start != self._ledger.last_start:
            return
        taken = {name for download in downloads.values() for name in download.stamps}
        done = [host for host in self._hosts if host.target.is_local or host in downloads]
        done_folders = [host.folder for host in done]
        for folder, record in self._ledger.records.items():
            if record.unfetched == start and folder not in done_folders:
                record.fetched_without_it = taken
        for host in self._hosts:
            if host not in done and not host.is_connected:
                self._display.say(
                    f"warning: {host.label} does not answer, so the files of its ranks are missing or old here. The "
                    "next start fetches them"
                )
                # Without --ddp, the other hosts have done the work of one that the job has lost on its way.
                if start.has_files_by_rank or host.report.num_rounds >= source.report.num_rounds:
                    self.left_on_hosts.append(host.place_of())

    def _copy(
        self, host: Host, download: Download, *, taken: Container[str] = (), is_further_rank: bool = False
    ) -> bool:
        """Fetches a host's files that are missing here, and returns whether there were any.

        Args:
            taken: The files that have come from another host. This host's versions of them get other names.
            is_further_rank: Whether rank 0's files are here, so that other versions of them are no surprise.
        """
        self.left_on_hosts += map(host.place_of, _common_folders(download.refused))
        names = download.missing()
        if not names:
            return False
        try:
            set_aside = download.fetch(names, self._display, taken=taken)
        finally:
            self._ledger.save()  # Otherwise the files that have arrived would pass for the user's own.
        sizes = {name: download.stamps[name].size for name in names}
        self._display.say(f"fetched {largest_entries(sizes)} from {host.label}")
        stand_ins = dict(_what_is_set_aside(Path(name), place) for name, place in set_aside.items())
        versions = []
        for kept, place in stand_ins.items():
            if is_further_rank or kept == Path():
                versions.append(str(place))
            elif str(kept) in taken:
                self._display.say(
                    f"warning: {host.label}'s version of {kept} may be older or newer, and is in {place}"
                )
            elif os.path.lexists(kept):
                self._display.say(f"warning: {kept} is kept as it is here, and the job's result is {place}")
            else:
                self._display.say(
                    f"warning: {kept} could change what your scripts do, so the job's result is {place}"
                )
        if versions:
            self._display.say(f"{host.label}'s own versions are in {listed_up_to(_NUM_VERSIONS, versions)}")
        return True

    def _copy_bare_entries(self, host: Host, download: Download, *, may_relink: bool) -> None:
        self.left_on_hosts += map(
            host.place_of, download.fetch_bare_entries(self._selection, may_relink=may_relink)
        )

    def _mirror_results(self, hosts: Sequence[Host], downloads: Mapping[Host, Download]) -> None:
        """Notes the results, so that the hosts do not resume from their own copies once the user has deleted them."""
        if not hosts:
            return
        listing = self._selection.listing(max_files=math.inf)
        written = {name for download in downloads.values() for name in download.stamps}
        written |= set(folders_of(*written))
        for host in hosts:
            host.record.mirrored_paths.update(
                listing.files, listing.folders, listing.links, filter(os.path.lexists, written)
            )
        for host, download in downloads.items():
            if host.record.mirrored_files is not None:
                host.record.mirrored_files.update(download.stamps)


def _source_first(hosts: Sequence[Host]) -> list[Host]:
    source = outcome.host_with_results(hosts)
    return sorted(hosts, key=lambda host: host is not source)


def _what_is_set_aside(path: Path, place: Path) -> tuple[Path, Path]:
    """Returns a file and its place, or their folders if a whole one has been set aside."""
    while path.name == place.name:
        path, place = path.parent, place.parent
    return path, place


def _common_folders(names: Iterable[str]) -> list[str]:
    """Returns one path for the files below each entry at the top of the working directory."""
    by_top: defaultdict[str, list[str]] = defaultdict(list)
    for name in names:
        by_top[name.partition("/")[0]].append(name)
    return [os.path.commonpath(group) for group in by_top.values()]
