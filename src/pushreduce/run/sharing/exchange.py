"""Exchanges the changes of the directory with the other hosts, and releases the ranks that wait for that."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from functools import partial

from pushreduce.communication.runtime.file_gate import OPEN, PASS_AND_COUNT, REWRITE, Board
from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.sharing import unfinished
from pushreduce.run.sharing.chain import Chain, upstream_of
from pushreduce.run.sharing.conflicts import Conflicts
from pushreduce.run.sharing.disk import Disk
from pushreduce.run.sharing.downloads import Downloads
from pushreduce.run.sharing.gate_server import WaitingRank
from pushreduce.run.sharing.inbox import Inbox
from pushreduce.run.sharing.messages import EARLIER, Applied, Changes, Chunk, Commit, Line, Message, Pull
from pushreduce.run.sharing.outbox import Outbox
from pushreduce.run.sharing.outdated import Mark, OutdatedFiles
from pushreduce.run.sharing.peer import Peer, are_applied
from pushreduce.run.sharing.placing import Obstacle, Placing
from pushreduce.run.sharing.progress import Progress
from pushreduce.run.sharing.record import Entry, Record, facts_of
from pushreduce.run.sharing.scope import Scope
from pushreduce.run.sharing.watcher import Watcher
from pushreduce.settings.error_text import listed_up_to

TICK_SECONDS = 0.1
_QUIET_SECONDS = 2.0
"""The time without a further change after which a script is taken to have finished its saving."""
_LONGEST_SECONDS_UNCOMMITTED = 60.0
_SAVING_BYTES = 1 << 20
"""The growth of the open files between two looks which shows that the script is saving, and not only logging."""
_SECONDS_BETWEEN_LOOKS = 0.5
_SHARE_FOR_LOOKS = 0.1
"""The share of the time that scanning may take while no rank waits for it."""
_NUM_NAMED = 3


class Exchange:
    """One host's side, once it knows with which hosts it shares what. A single thread must use it.

    Args:
        index: This host's position in the worker group.
        disk_index: The position of the first host with the same disk, which puts the files in place for all of them.
        say: Shows a line on this host.
    """

    def __init__(
        self,
        label: str,
        index: int,
        disk_index: int,
        peers: Sequence[Peer],
        watcher: Watcher,
        scope: Scope,
        record: Record,
        board: Board,
        disk: Disk,
        outdated: OutdatedFiles,
        say: Callable[[str], object],
    ) -> None:
        self._label = label
        self._peers = peers
        self._watcher = watcher
        self._scope = scope
        self._board = board
        self._disk = disk
        self._outdated = outdated
        self._say = say
        self._record = record
        self._conflicts = conflicts = Conflicts(label, record, watcher, outdated)
        self._outbox = Outbox(peers, watcher, record, scope, board, conflicts, outdated)
        placing = Placing(disk, record, scope, watcher)
        self._index = index
        downloads = {
            peer.index: Downloads(peer, upstream_of(index, peer, peers), disk, record, scope)
            for peer in peers
        }
        self._chain = Chain(downloads, record)
        self.inboxes = {
            peer.index: Inbox(
                peer,
                downloads[peer.index],
                record,
                conflicts,
                placing,
                partial(self._note_obstacle, peer),
                is_placed_here=disk_index == index and not peer.shares_disk,
            )
            for peer in peers
        }
        """The other hosts' changes, by their positions."""
        self._progress = {
            peer: Progress(downloads[peer.index], f"from {peer.label} to {label}") for peer in peers
        }
        self._waiting: list[tuple[WaitingRank, dict[Peer, int], float]] = []
        """The ranks before the gate, each with the commits that it waits for, and the time of its arrival."""
        self._saving: set[bytes] = set()
        """The folders of the checkpoints that they wait for."""
        self.has_running_script = False
        self._subjects: set[str] = set()
        self._ticked_at = self._next_look_at = self._saved_at = 0.0
        self._open_bytes = 0

    @property
    def is_copying(self) -> bool:
        """Whether content is on its way to or from this host."""
        is_sending = any(peer.is_pulling and peer.undelivered for peer in self._peers)
        return is_sending or any(inbox.downloads.missing_bytes for inbox in self.inboxes.values())

    @property
    def awaits_ranks(self) -> bool:
        """Whether another host waits for this one's ranks to reach a call, which they do without a message."""
        return any(inbox.commit and not inbox.awaits_content for inbox in self.inboxes.values())

    def take(self, peer: Peer, message: Message) -> None:
        """Handles a message about changes."""
        inbox = self.inboxes[peer.index]
        match message:
            case Changes():
                self._note_changes()
                inbox.add(message.changes)
            case Commit():
                inbox.take_commit(message)
            case Chunk():
                self.inboxes[message.writer].take_chunk(message)
            case Pull() if message.writer == self._index:
                self._outbox.serve(peer, message)
            case Pull():
                self._chain.hold(peer, message)
            case Applied():
                self._outbox.note_applied(peer, message.number)
            case Line():
                self._tell(message.text, (), message.subject)

    def admit(self, rank: WaitingRank) -> None:
        """Commits the changes so far for a rank that waits before a call, or lets it open a file."""
        arrived_at = time.monotonic()
        mapped = list(self._watcher.writers.mapped)
        self._watcher.settle_for(rank.process_id)
        self._outbox.note_changes()
        self._outbox.announce_all()  # That also decides whether an outdated file has been written afresh.
        for name in mapped:  # Nothing shows whether the script has read through a map.
            self._outdated.check(name)
        if rank.request in (OPEN, REWRITE):
            name = self._outdated.name_with(rank.identity)
            (self._outdated.check if rank.request == OPEN else self._outdated.release)(name)
            rank.release()
            return
        # The changes belong to the epoch before the call, and other hosts may be waiting for this count.
        call = self._board.count_call(rank.local_rank) if rank.request == PASS_AND_COUNT else 0
        self._note_saving(self._saving | self._outbox.checkpoints_on_their_way())
        self._waiting.append((rank, self._outbox.commit(call), arrived_at))

    def _note_saving(self, checkpoints: set[bytes]) -> None:
        for folder in self._saving ^ checkpoints:
            self._record.put(Entry(folder, "saving" if folder in checkpoints else "saved"))
        self._saving = checkpoints
        self._record.save()

    def commit(self) -> dict[Peer, int]:
        """Asks the other hosts to put all changes in place at once. See `Outbox.commit` for the result."""
        self._note_all_changes()
        return self._outbox.commit(call=0)

    def _note_changes(self) -> None:
        # The new name of an outdated file must be known before its former one counts as deleted.
        (self._watcher.settle if self._outdated.marks else self._watcher.update)()
        self._outbox.note_changes()

    def _note_all_changes(self) -> None:
        self._watcher.settle()
        self._outbox.note_changes()

    def advance(self) -> None:
        """Does what has become possible since the last call."""
        self._note_changes()
        for line in self._outdated.look_for_readers(self._watcher.writers.rank_ids):
            self._tell(line, self._peers)
        self._chain.pass_on()
        num_calls = self._board.num_calls if self.has_running_script else math.inf
        for inbox in self.inboxes.values():
            if inbox.is_due(num_calls):
                self._apply(inbox)
        if time.monotonic() > self._ticked_at + TICK_SECONDS:
            self._tick()
            self._ticked_at = time.monotonic()
        self._watcher.set_flag(has_other_changes=not self._outbox.is_empty)
        for entry in list(self._waiting):
            rank, commits, arrived_at = entry
            if are_applied(commits):
                self._waiting.remove(entry)
                if not self._waiting:
                    self._note_saving(set())
                    self._watcher.writers.note_wait(time.monotonic() - arrived_at)
                rank.release()

    def _apply(self, inbox: Inbox) -> None:
        self._note_all_changes()
        self._scope.look_again()
        inbox.apply()
        self._name_files_aside()

    def _tick(self) -> None:
        now = time.monotonic()
        if now > self._next_look_at:
            self._note_all_changes()
            self._next_look_at = now + max(
                _SECONDS_BETWEEN_LOOKS, (time.monotonic() - now) / _SHARE_FOR_LOOKS
            )
            open_bytes = sum(facts.st_size for facts in map(facts_of, self._watcher.open) if facts)
            if open_bytes > self._open_bytes + _SAVING_BYTES:
                self._saved_at = now
            self._open_bytes = open_bytes
        outbox = self._outbox
        outbox.announce_new()
        if outbox.first_change_at is not None:
            is_quiet = time.monotonic() > max(outbox.last_change_at, self._saved_at) + _QUIET_SECONDS
            if is_quiet or now > outbox.first_change_at + _LONGEST_SECONDS_UNCOMMITTED:
                outbox.commit(self._board.num_calls + 1)
        for peer, progress in self._progress.items():
            self.inboxes[peer.index].drop_needless_content()
            if line := progress.line():
                self._tell(line, [peer])
        self._record.save()

    # -- the start -------------------------------------------------------------------------------------------------

    def offer_earlier_changes(self) -> None:
        self._outbox.note_earlier_changes()

    def close_gaps(self) -> None:
        """Says what this host has got from an earlier start, and deals with what is still incomplete."""
        for peer in self._peers:
            if number := self.inboxes[peer.index].num_placed_files:
                files = "1 file" if number == 1 else f"{number} files"
                self._tell(
                    f"{self._label} has got {files} that an unfinished job had left on {peer.label}", [peer]
                )
        for line in unfinished.close_gaps(self._label, self._record, self._disk, self._watcher):
            self._tell(line, self._peers)
        self._conflicts.recall()

    # -- lines -----------------------------------------------------------------------------------------------------

    def _tell(self, line: str, peers: Sequence[Peer], subject: str = "") -> None:
        """Shows a line on this host and on some others, unless there has been one about its subject."""
        # A file's name need not be UTF-8.
        line, subject = (text.encode(errors="replace").decode() for text in (line, subject))
        if subject and subject in self._subjects:
            return
        self._subjects.add(subject)
        self._say(line)
        for peer in peers:
            peer.send(Line(line, subject))

    def _note_obstacle(self, peer: Peer, name: str, obstacle: Obstacle) -> None:
        line = (
            f"{self._label} has read an outdated {name}. {peer.label}'s change has not arrived there, because "
            f"{obstacle.cause}: {obstacle.remedy}, or list it in {IGNORE_FILE} if each host is to keep its own"
        )
        self._outdated.add(name, Mark(line, EARLIER, is_for_all=True))
        self._tell(
            f"warning: {peer.label} has changed {name}, which stays as it is on {self._label}, because "
            f"{obstacle.cause}. If other ranks read it, {obstacle.remedy}",
            [peer],
            subject=f"{name.partition('/')[0]}: {obstacle}",
        )

    def _name_files_aside(self) -> None:
        if self._disk.newly_aside:
            self._tell(
                f"{self._label} keeps its earlier {listed_up_to(_NUM_NAMED, self._disk.newly_aside)} in "
                f"{self._disk.aside_folder}/, with any further file that another host replaces or deletes",
                (),
                subject="set aside",
            )
        self._disk.newly_aside.clear()
