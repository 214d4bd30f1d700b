"""The thread that shares this host's working directory with a worker group, and what the agent asks of it."""

from __future__ import annotations

import errno
import os
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.peer_messages import decode, encode
from pushreduce.communication.runtime.file_gate import Board
from pushreduce.run.directory import places
from pushreduce.run.directory.entries import PARTIAL_PREFIX
from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.sharing import record
from pushreduce.run.sharing.disk import Disk
from pushreduce.run.sharing.exchange import TICK_SECONDS, Exchange
from pushreduce.run.sharing.gate_server import GateServer, WaitingRank
from pushreduce.run.sharing.messages import Last, Message, Probe, Reached, Seen
from pushreduce.run.sharing.notifications import Notifications
from pushreduce.run.sharing.outdated import OutdatedError, OutdatedFiles
from pushreduce.run.sharing.peer import Peer, are_applied
from pushreduce.run.sharing.scope import Scope
from pushreduce.run.sharing.watcher import Watcher
from pushreduce.settings.error_text import listed_up_to

_SECONDS_BETWEEN_COUNTS = 0.001
"""The interval at which the ranks' calls are counted while another host waits for them."""
_SECONDS_TO_END = 5.0
"""The longest wait for the thread, which may hang on a folder that a lost host has exported."""
_NUM_NAMED = 3


class Member(NamedTuple):
    """A host of the worker group."""

    label: str
    attempt_id: str
    num_ranks: int


class _ClosedError(Exception):
    """Ends the thread."""


class SharedDirectory:
    """Shares the directory for one start of the script. Call `start`, and give it the other hosts' letters.

    Args:
        index: This host's position among the `members`.
        send: Sends a letter to the member at a position. Letters must arrive once, and in their order.
        gate_path: Where the ranks' socket is to be.
        on_news: Is called when one of the public attributes may have changed.
    """

    def __init__(
        self,
        members: Sequence[Member],
        index: int,
        send: Callable[[int, bytes], None],
        gate_path: str,
        on_news: Callable[[], object],
    ) -> None:
        self._own = members[index]
        self._index = index
        self._gate_path = gate_path
        self._on_news = on_news
        self._peers = {
            position: Peer(
                position, member.label, member.attempt_id, partial(_send, send, position), position
            )
            for position, member in enumerate(members)
            if position != index
        }
        self._events: queue.SimpleQueue[Any] = queue.SimpleQueue()
        """Holds a position with its letter, a `WaitingRank`, or None to wake the thread."""
        self._exchange: Exchange | None = None
        self._early: list[tuple[Peer, Message]] = []
        """The messages about changes that have come before this host could handle them."""
        self._board: Board | None = None
        self._gate: GateServer | None = None
        self._disk_index = index
        self._has_record = record.PATH.exists()
        self._num_stages = 0
        self._has_script_ended = self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="shared directory", daemon=True)
        self.is_ready = False
        """Whether the hosts have all that an unfinished job has left, so that the script can start."""
        self.lines: deque[str] = deque()
        """The lines for the user that the agent has yet to show."""
        self.error = ""
        """Why this host cannot go on, with the remedy."""

    # -- the agent's side ------------------------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def receive(self, sender: int, letter: bytes) -> None:
        self._events.put((sender, letter))

    @property
    def gate(self) -> str:
        """The ranks' socket, or "" if they need none."""
        return self._gate_path if self._exchange is not None else ""

    @property
    def places(self) -> tuple[str, ...]:
        """The absolute path of the directory on each host, beginning with this one."""
        return os.getcwd(), *(peer.place for peer in self._peers.values())

    @property
    def copying_seconds(self) -> float:
        return self._board.copying_seconds if self._board else 0.0

    def end_script(self) -> None:
        """Sends the last changes of a script that has ended."""
        self._has_script_ended = True
        self._events.put(None)

    def has_delivered_to(self, position: int) -> bool:
        """Returns whether a member has all that the ended script has left here."""
        return self._peers[position].has_all

    def has_all_of(self, position: int) -> bool:
        """Returns whether a member's script has ended, and this host has all that it has left."""
        return self._peers[position].has_ended

    def missing_from(self, position: int) -> str:
        """Names the files that a member has announced, and that are not in place here. It is "" without any."""
        inbox = self._exchange and self._exchange.inboxes[position]
        names = (
            [name for name, change in dict(inbox.pending).items() if change.kind == "file"] if inbox else []
        )
        return listed_up_to(_NUM_NAMED, names) if names else ""

    def close(self) -> None:
        self._is_closed = True
        self._events.put(None)
        self._thread.join(_SECONDS_TO_END)

    # -- the thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        with ExitStack() as stack:
            try:
                self._share(stack)
            except _ClosedError:
                return
            except Exception as error:
                self.error = self._text_of(error)
                self._on_news()
            # The ranks must go on waiting until the agent ends them.
            while not self._is_closed:
                self._events.get()

    def _text_of(self, error: Exception) -> str:
        label = self._own.label
        if isinstance(error, OutdatedError):
            return str(error)
        if isinstance(error, UsageError):
            return f"{label} cannot share its directory, because {error}"
        if not isinstance(error, OSError):
            sys.excepthook(type(error), error, error.__traceback__)
            return f"{label} cannot share its directory ({error!r}): start the job again"
        subject = f"{os.fsdecode(error.filename2 or error.filename)}" if error.filename else "its files"
        remedy = f"or list a folder that no other rank reads in {IGNORE_FILE}"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return f"the disk of {label} has no room for {subject}: free some space there, {remedy}"
        return f"{label} cannot share {subject} ({error.strerror or error}): correct that, {remedy}"

    def _share(self, stack: ExitStack) -> None:
        if sys.platform != "linux":
            raise UsageError("that needs Linux or WSL2: leave that host out")
        scope = Scope()
        self._board = board = Board.create(self._own.num_ranks)
        stack.callback(os.close, board.descriptor)
        if not self._peers or not self._shares_all_with_everyone():
            self._exchange = self._new_exchange(scope, board, stack)
            self._catch_up(self._exchange)
            self._exchange.has_running_script = True
        self.is_ready = True
        self._on_news()
        self._work_until(lambda: self._has_script_ended)
        self._send_last_changes()

    def _new_exchange(self, scope: Scope, board: Board, stack: ExitStack) -> Exchange:
        label, versions = self._own.label, record.Record()
        notifications = stack.enter_context(closing(Notifications(board, partial(self._events.put, None))))
        outdated = OutdatedFiles(notifications, versions, board, self._gate_path)
        rank_ids: list[int] = []
        watcher = Watcher(scope, versions, board, notifications, outdated, rank_ids)
        if watcher.unwatched:
            self._say(
                f"{label} scans {len(watcher.unwatched):,} folders before each call, because Linux cannot watch them. "
                f"To save that time, list those of data in {IGNORE_FILE}, or raise {notifications.limit} with sysctl"
            )
        self._find_common_folders(list(watcher.mounts))
        self._meet()
        descriptors = notifications.descriptor, board.descriptor
        self._gate = GateServer(self._gate_path, descriptors, rank_ids, self._events.put)
        stack.callback(self._gate.close)
        disk = stack.enter_context(closing(Disk()))
        peers = list(self._peers.values())
        return Exchange(
            label,
            self._index,
            self._disk_index,
            peers,
            watcher,
            scope,
            versions,
            board,
            disk,
            outdated,
            self._say,
        )

    def _shares_all_with_everyone(self) -> bool:
        self._find_common_folders([""])
        sharing = [peer.index for peer in self._peers.values() if peer.common_folders]
        self._disk_index = min([self._index, *sharing])
        return len(sharing) == len(self._peers)

    def _find_common_folders(self, folders: Sequence[str]) -> None:
        """Finds out which of the hosts' folders each peer sees too. One that cannot be written counts as private."""
        marks = [Path(folder, PARTIAL_PREFIX + self._own.attempt_id) for folder in folders]
        peers = self._peers.values()
        try:
            for mark in marks:
                with suppress(OSError):
                    mark.touch()
            for peer in peers:
                peer.send(Probe([*map(os.fsencode, folders)], self._has_record, os.getcwdb()))
            self._work_until(lambda: all(peer.probes for peer in peers))
            for peer in peers:
                probe = peer.probes.popleft()
                peer.has_record = probe.has_record
                peer.place = os.fsdecode(probe.place)
                seen = [folder for folder in probe.folders if _has_mark(os.fsdecode(folder), peer)]
                peer.common_folders.update(map(os.fsdecode, seen))
                peer.send(Seen(seen))
            self._work_until(lambda: all(peer.answers for peer in peers))
            for peer in peers:
                peer.common_folders.update(map(os.fsdecode, peer.answers.popleft().folders))
        finally:
            for mark in marks:
                with suppress(OSError):
                    mark.unlink()

    def _catch_up(self, exchange: Exchange) -> None:
        """Gives all hosts what an unfinished job has left on some. They take turns, so that a file is sent once."""
        for peer, message in self._early:
            exchange.take(peer, message)
        holders = [peer.index for peer in self._peers.values() if peer.has_record]
        if self._has_record:
            holders.append(self._index)
        for index in sorted(holders):
            if index == self._index:
                exchange.offer_earlier_changes()
            self._meet()
        if holders:
            exchange.close_gaps()
            self._meet()

    def _meet(self) -> None:
        """Waits until all hosts have reached the same stage of the start, and have each other's changes."""
        if (exchange := self._exchange) is not None:
            self._work_until(partial(are_applied, exchange.commit()))
        self._num_stages += 1
        for peer in self._peers.values():
            peer.send(Reached(self._disk_index))
        self._work_until(lambda: all(peer.num_stages >= self._num_stages for peer in self._peers.values()))

    def _send_last_changes(self) -> None:
        commits = {}
        if self._exchange is not None:
            self._exchange.has_running_script = False
            commits = self._exchange.commit()
        while True:
            for peer in self._peers.values():
                if not peer.has_all and peer.num_applied >= commits.get(peer, 0):
                    peer.send(Last())
                    peer.has_all = True
                    self._on_news()
            self._work()

    def _work_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            self._work()

    def _work(self) -> None:
        """Waits for events, and handles all that have come."""
        exchange = self._exchange
        events = []
        with suppress(queue.Empty):
            is_urgent = exchange is not None and exchange.awaits_ranks
            events.append(self._events.get(timeout=_SECONDS_BETWEEN_COUNTS if is_urgent else TICK_SECONDS))
        if self._is_closed:
            raise _ClosedError
        events += [self._events.get() for _ in range(self._events.qsize())]
        for event in events:
            if isinstance(event, WaitingRank):
                assert exchange is not None
                exchange.admit(event)
            elif event is not None:
                sender, letter = event
                self._take(self._peers[sender], decode(letter, Message))  # type: ignore[arg-type]
        if exchange is not None and self._board is not None:
            exchange.advance()
            self._board.is_copying = exchange.is_copying

    def _take(self, peer: Peer, message: Message) -> None:
        match message:
            case Probe():
                peer.probes.append(message)
            case Seen():
                peer.answers.append(message)
            case Reached():
                peer.num_stages += 1
                peer.disk = message.disk
            case Last():
                peer.has_ended = True
                self._on_news()
            case _ if self._exchange is None:
                self._early.append((peer, message))
            case _:
                self._exchange.take(peer, message)

    def _say(self, line: str) -> None:
        self.lines.append(line)
        self._on_news()


def _send(send: Callable[[int, bytes], None], position: int, message: Message) -> None:
    send(position, encode(message))


def _has_mark(folder: str, peer: Peer) -> bool:
    is_plain = not folder or places.may_be_result(folder)
    return is_plain and os.path.exists(Path(folder, PARTIAL_PREFIX + peer.attempt_id))
