"""The child process that holds a host's stores and gloo groups. It has no part of the model, and makes no decisions.

Its arguments are the descriptors of a connection to its parent (`network.py`), and of the socket for its store.
"""

from __future__ import annotations

import hmac
import os
import queue
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any, NoReturn

import msgpack
import psutil
import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.torch_distributed.groups import FOREVER, Groups
from pushreduce.communication.torch_distributed.live.addresses import Address
from pushreduce.communication.torch_distributed.live.peers import Card, Peers

_REPORT_SECONDS, _STORE_SECONDS = 0.05, 30
_MAX_ERROR_BYTES = 1 << 20


class _Mesh:
    """A gloo group with a thread that creates it and waits for its transfers.

    A transfer that a silent host never completes holds the thread and its messages until the time limit.
    """

    def __init__(
        self, token: str, cards: Sequence[Card], peers: Peers, limit_seconds: int, report: Callable[..., None]
    ) -> None:
        self._token, self._peers, self._report = token, peers, report
        self._group: Any = None
        self._transfers: queue.SimpleQueue[Callable[[], list[bytes]] | None] = queue.SimpleQueue()
        threading.Thread(target=self._run, args=(cards, limit_seconds), daemon=True).start()

    def _run(self, cards: Sequence[Card], limit_seconds: int) -> None:
        try:
            self._connect(cards, limit_seconds)
            self._report("connected", self._token)
            while (result := self._transfers.get()) is not None:
                self._report("received", self._token, result())
        except (RuntimeError, OSError):
            self._report("failed", self._token)
            while self._transfers.get() is not None:
                pass
        self._group = None

    def _connect(self, cards: Sequence[Card], limit_seconds: int) -> None:
        own, token, sign = self._peers.own, self._token, self._peers.sign
        rank, size = [each.name for each in cards].index(own.name), len(cards)
        store = dist.TCPStore(*cards[0].address, timeout=timedelta(seconds=_STORE_SECONDS))
        others = {each.address.host for each in cards} - {own.address.host}
        self._group = Groups(store, rank, own.address.host, others).gloo(sign(token).hex()[:16], range(size))
        torch_private.set_timeout(self._group, timedelta(seconds=limit_seconds) if limit_seconds else FOREVER)
        # Anyone who reaches the store could have put an address there, so each connection proves itself.
        expected = [sign(f"{token} from {each} to {rank}") for each in range(size)]
        proofs = self._start(
            [sign(f"{token} from {rank} to {each}") for each in range(size)], list(map(len, expected))
        )
        if not hmac.compare_digest(b"".join(proofs()), b"".join(expected)):
            raise ConnectionError("a host does not know the secret")

    def exchange(self, messages: Sequence[bytes], sizes: Sequence[int]) -> None:
        self._transfers.put(self._start(messages, sizes))

    def _start(self, messages: Sequence[bytes], sizes: Sequence[int]) -> Callable[[], list[bytes]]:
        data = bytearray().join(messages)
        outgoing = torch.frombuffer(data, dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)
        incoming = torch.empty(sum(sizes), dtype=torch.uint8)
        work = self._group.alltoall_base(incoming, outgoing, list(sizes), list(map(len, messages)))

        def result() -> list[bytes]:
            work.wait()
            return [each.numpy().tobytes() for each in incoming.split(list(sizes))]

        return result

    def close(self) -> None:
        self._transfers.put(None)


class _Process:
    def __init__(self, pipe: Connection, listener: int) -> None:
        self._pipe, self._listener, self._lock = pipe, listener, threading.Lock()
        self._parent = psutil.Process(os.getppid())
        self._cards: dict[str, Card] = {}
        self._meshes: dict[str, _Mesh] = {}

    def _report(self, *message: Any) -> None:
        with self._lock:
            self._pipe.send_bytes(msgpack.packb(message))

    def serve(self) -> NoReturn:
        while True:
            match msgpack.unpackb(self._pipe.recv_bytes()):
                case ["start", [name, label, address], listed, secret, job, limit_seconds]:
                    peers = Peers(name, label, Address(*address), self._listener, secret, job)
                    for each in listed:
                        peers.watch_listed(Address(*each))
                    threading.Thread(target=self._report_statuses, args=(peers,), daemon=True).start()
                case ["publish", status, is_running]:
                    peers.change_card(status=status, is_running=is_running)
                case ["patience", seconds]:
                    peers.patience_seconds = seconds
                case ["connect", token, names]:
                    cards = {**self._cards, peers.own.name: peers.own}
                    if cards.keys() >= set(names):
                        members = [cards[each] for each in names]
                        self._meshes[token] = _Mesh(token, members, peers, limit_seconds, self._report)
                    else:  # A report from this thread could wait for a parent that waits for this thread.
                        threading.Thread(target=self._report, args=("failed", token), daemon=True).start()
                case ["exchange", token, messages, sizes] if token in self._meshes:
                    self._meshes[token].exchange(messages, sizes)
                case ["close", token] if token in self._meshes:
                    self._meshes.pop(token).close()

    def _report_statuses(self, peers: Peers) -> None:
        reported: dict[str, bytes] | None = None
        # The parent's own children may keep its end of the connection open after it has died.
        while os.getppid() == self._parent.pid:
            is_suspended = self._parent.status() == psutil.STATUS_STOPPED
            if peers.has_stood_still() or is_suspended > peers.own.is_suspended:
                self._report("suspended")
            peers.change_card(is_suspended=is_suspended)
            if os.fstat(2).st_size > _MAX_ERROR_BYTES:  # The parent reads only the last line.
                os.ftruncate(2, os.lseek(2, 0, os.SEEK_SET))
            self._cards = cards = peers.heard()
            statuses = {name: card.status for name, card in cards.items() if card.status is not None}
            if statuses != reported:
                changed = {
                    name: each for name, each in statuses.items() if (reported or {}).get(name) != each
                }
                self._report("statuses", list(statuses), changed)
                reported = statuses
            if difference := peers.difference(cards):
                self._report("difference", *difference)
            time.sleep(_REPORT_SECONDS)
        os._exit(0)


def _end(error: BaseException | None) -> NoReturn:
    """Ends without Python's clean-up, which would wait for the threads inside torch."""
    traceback.print_exception(error)
    sys.stderr.flush()
    os._exit(1)


def main() -> None:
    for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # The parent decides when this host leaves.
        signal.signal(each, signal.SIG_IGN)
    torch.set_num_threads(1)
    threading.excepthook = lambda arguments: _end(arguments.exc_value)
    sys.excepthook = lambda _kind, error, _trace: _end(error)
    pipe, listener = map(int, sys.argv[1:])
    _Process(Connection(pipe), listener).serve()


if __name__ == "__main__":
    main()
