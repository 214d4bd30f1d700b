"""Serves this host's card in a store of its own, and reads the cards in the stores of the others.

A card holds a host's status, and is signed with a key that is derived from the job's secret. It lists the addresses
of the hosts that it hears, so a joiner needs to know only one member. The joiner leaves its own address in that store.
"""

from __future__ import annotations

import hashlib
import hmac
import socket
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple

import msgpack
import torch.distributed as dist

from pushreduce.communication.runtime.sockets import borrowed, open_sockets
from pushreduce.communication.torch_distributed.live.addresses import SECRET_VARIABLE, Address, resolve

_POLL_SECONDS, _RETRY_SECONDS, _CONNECT_SECONDS = 0.1, 0.5, 3.0
_STUCK_SECONDS = 10.0
"""A call that takes longer is cut off, because a new connection recovers from an outage sooner than an old one."""
_DELAYS_OF_PATIENCE, _NUM_DELAYS = 3, 50
"""A host may be silent for this many of its longest recent delays, since transfers fill the queues of a slow link."""
_SECONDS_TO_LOOK_AROUND, _SUSPENDED_SECONDS = 5.0, 1.0
_SECONDS_TO_FORGET = 3600.0
"""A host that is not listed is polled for this long after it has fallen silent. If it returns later, it calls."""
_SIGNATURE_BYTES = 32


class Card(NamedTuple):
    name: str
    label: str
    address: Address
    started_at: float
    job_digest: bytes
    is_running: bool
    is_suspended: bool
    hears: Sequence[Address]
    status: bytes | None


@dataclass
class _Peer:
    """What the thread that polls one address has found."""

    card: Card | None = None
    """It is None if the host is known to be gone."""
    difference: str = ""
    """Why this host cannot work with that one, with the remedy."""
    has_precedence: bool = False
    """Whether that host is running or has waited longer, so that this one must give way if they differ."""
    heard_at: float = field(default_factory=time.monotonic)
    call_began_at: float | None = None
    delays: deque[float] = field(default_factory=lambda: deque([0.0], maxlen=_NUM_DELAYS))


class Peers:
    """This host's store, and a thread for each of the other hosts.

    Args:
        listener: the descriptor of a socket that listens on `address`.
        job: see `HostNetwork.start`.
    """

    def __init__(
        self, name: str, label: str, address: Address, listener: int, secret: bytes, job: Mapping[str, str]
    ) -> None:
        # Anyone who reaches the store can read a signature, so guessing the secret from it must be slow.
        self._key = hashlib.scrypt(secret, salt=b"pushreduce", n=1 << 14, r=8, p=1)
        self._job, self._lock = dict(job), threading.Lock()
        digest = hashlib.sha256(msgpack.packb(sorted(job.items()))).digest()[:16]
        self.own = Card(name, label, address, time.time(), digest, False, False, (), None)
        self._store = dist.TCPStore(
            *address, is_master=True, wait_for_workers=False, master_listen_fd=listener
        )
        self._store.set("job", self._sealed("job", self._job))
        self._store.set("visitors", "")
        self.change_card()
        self._peers: dict[Address, _Peer] = {}
        self._listed: set[Address] = set()
        self.patience_seconds = 1.0
        self._began_at, self._looked_at = time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME)

    def sign(self, purpose: str, data: bytes = b"") -> bytes:
        return hmac.digest(self._key, purpose.encode() + b"\0" + data, "sha256")

    def _sealed(self, purpose: str, value: Any) -> Any:
        data = msgpack.packb(value)
        return self.sign(purpose, data) + data

    def _opened(self, purpose: str, sealed: bytes) -> Any:
        """Returns the value that `_sealed` has signed, or None if the signature is wrong."""
        signature, data = sealed[:_SIGNATURE_BYTES], sealed[_SIGNATURE_BYTES:]
        return msgpack.unpackb(data) if hmac.compare_digest(signature, self.sign(purpose, data)) else None

    def change_card(self, **changes: Any) -> None:
        with self._lock:
            before, self.own = self.own, self.own._replace(**changes)
            if self.own != before or not changes:
                self._store.set("card", self._sealed("card", self.own))
                self._store.add("version", 1)

    def watch_listed(self, entry: Address) -> None:
        """Starts polling an entry of the user's list, as soon as its name can be resolved."""

        def find() -> None:
            while (ip := resolve(entry.host)) is None:
                time.sleep(_CONNECT_SECONDS)
            self._listed.add(address := Address(ip, entry.port))
            self._watch(address)

        threading.Thread(target=find, daemon=True).start()

    def _watch(self, address: Address) -> None:
        with self._lock:
            if address != self.own.address and address not in self._peers:
                self._peers[address] = peer = _Peer()
                threading.Thread(target=self._poll, args=(address, peer), daemon=True).start()

    def _poll(self, address: Address, peer: _Peer) -> None:
        is_there = True
        while is_there or address in self._listed:
            try:
                # Unlike the store's client, this tells a process that has ended from a host that is silent.
                socket.create_connection(address, _CONNECT_SECONDS).close()
                peer.call_began_at = time.monotonic()
                self._read_cards(dist.TCPStore(*address, timeout=timedelta(seconds=_CONNECT_SECONDS)), peer)
            except ConnectionRefusedError:
                peer.card, peer.difference, peer.call_began_at, is_there = None, "", None, False
                time.sleep(_RETRY_SECONDS)
            except (OSError, RuntimeError):  # The host is silent, which `heard` finds out by the time.
                peer.call_began_at, is_there = None, time.monotonic() < peer.heard_at + _SECONDS_TO_FORGET
                time.sleep(_POLL_SECONDS)
        with self._lock:
            del self._peers[address]

    def _read_cards(self, store: dist.Store, peer: _Peer) -> None:
        seen, is_introduced = 0, False
        while True:
            peer.call_began_at = start = time.monotonic()
            version = store.add("version", 0)
            peer.delays.append(min(time.monotonic() - start, _CONNECT_SECONDS))
            if version != seen:
                # Unlike `get`, this takes one round trip.
                seen, sealed = version, store.compare_set("card", "?", "?")
                is_introduced = self._read_card(store, peer, sealed, is_introduced)
            peer.heard_at, peer.call_began_at = time.monotonic(), None
            time.sleep(_POLL_SECONDS)

    def _read_card(self, store: Any, peer: _Peer, sealed: bytes, is_introduced: bool) -> bool:
        """Returns whether this host has left its address in the store."""
        with suppress(
            ValueError, TypeError
        ):  # This needs no signature, because it can only end a host that waits.
            claimed = Card(*msgpack.unpackb(sealed[_SIGNATURE_BYTES:]))
            peer.has_precedence = bool(claimed.is_running or claimed.started_at < self.own.started_at)
        if (values := self._opened("card", sealed)) is None:
            peer.card = None
            peer.difference = f"has another secret: set {SECRET_VARIABLE} to the same text on all hosts"
            return False
        card = Card(*values)
        card = card._replace(address=Address(*card.address), hears=[Address(*each) for each in card.hears])
        if card.job_digest != self.own.job_digest:
            peer.difference = peer.difference or self._difference(self._opened("job", store.get("job")) or {})
            peer.card = card
            return False
        if not is_introduced:
            store.append("visitors", self._sealed("visitor", self.own.address).hex() + " ")
        peer.card, peer.difference = card, ""
        for each in card.hears:
            self._watch(each)
        return True

    def _difference(self, theirs: Mapping[str, str]) -> str:
        subject = next(
            (each for each in {**self._job, **theirs} if self._job.get(each) != theirs.get(each)), ""
        )
        return (
            f"trains something else: {subject} is {theirs.get(subject, 'not set')} there and "
            f"{self._job.get(subject, 'not set')} here. Start all hosts with the same command and data"
        )

    def has_stood_still(self) -> bool:
        """Returns whether this process has been suspended since the last call. The others then get time to answer."""
        before, self._looked_at = self._looked_at, time.clock_gettime(time.CLOCK_BOOTTIME)
        if self._looked_at - before < _SUSPENDED_SECONDS:
            return False
        for peer in list(self._peers.values()):
            if peer.card is not None and peer.card.address in self.own.hears:
                peer.heard_at, peer.call_began_at = time.monotonic(), None
        return True

    def heard(self) -> dict[str, Card]:
        """Returns the cards of the hosts of this job that answer, by name. Call it several times per second."""
        now, cards = time.monotonic(), {}
        self._greet_visitors()
        for address, peer in list(self._peers.items()):
            limit = self.patience_seconds + _DELAYS_OF_PATIENCE * max(list(peer.delays))
            if (began := peer.call_began_at) is not None and now - began > _STUCK_SECONDS:
                peer.call_began_at = now
                _cut_connections_to(address)
            card = peer.card
            if card and not (peer.difference or card.is_suspended) and now - peer.heard_at < limit:
                cards[card.name] = card
        cards.pop(self.own.name, None)
        self.change_card(hears=sorted(each.address for each in cards.values()))
        return cards

    def _greet_visitors(self) -> None:
        if visitors := self._store.get("visitors"):
            self._store.compare_set("visitors", visitors, "")  # type: ignore[arg-type]
            for each in visitors.split():
                with suppress(ValueError):  # Anyone can write there.
                    if address := self._opened("visitor", bytes.fromhex(each.decode())):
                        self._watch(Address(*address))

    def difference(self, heard: Mapping[str, Card]) -> tuple[str, bool] | None:
        """Returns how another host differs from this one while it waits alone, and whether this one must give way."""
        if self.own.is_running or heard or time.monotonic() < self._began_at + _SECONDS_TO_LOOK_AROUND:
            return None
        found = [
            (f"{peer.card.label if peer.card else address.label} {peer.difference}", peer.has_precedence)
            for address, peer in list(self._peers.items())
            if peer.difference
        ]
        return max(found, key=lambda each: each[1], default=None)


def _cut_connections_to(address: Address) -> None:
    for descriptor in open_sockets().values():
        with suppress(OSError), borrowed(descriptor) as each:  # It may be closed, or not connected.
            if (peer := each.getpeername()) and (str(peer[0]).removeprefix("::ffff:"), peer[1]) == address:
                each.shutdown(socket.SHUT_RDWR)
