"""Passes statuses and the messages of meshes among all hosts.

Two hosts without a link reach each other through a neighbour of both. A mesh fails when the way to one of its hosts
changes, because messages may have been lost then. A `Channel` sends them again instead.
"""

from __future__ import annotations

import asyncio
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Any, NamedTuple

from msgspec.structs import replace

from pushreduce.communication.encrypted import addresses, streams
from pushreduce.communication.encrypted.addresses import Address, Place
from pushreduce.communication.encrypted.messages import (
    Card,
    Content,
    Frame,
    Lane,
    Letter,
    MeshMessage,
    Neighbour,
    Receipt,
)
from pushreduce.communication.encrypted.neighbours import MAX_WAITING_BYTES, Link, Neighbours
from pushreduce.communication.encrypted.reliable import Channel
from pushreduce.communication.interface.clock import WallClock, seconds_since_boot
from pushreduce.communication.interface.host_network import HostNetwork, Mesh, Signal, Transfer
from pushreduce.communication.interface.peer_messages import BadMessageError, decode, encode

_BEAT_SECONDS = 0.25
"""The interval between heartbeats."""
_HOSTS_PER_BEAT = 8
"""The number of neighbours beyond which that interval grows in proportion."""
_SECONDS_TO_LOOK_AROUND = 3.0
_STALE_SECONDS = 10.0
_SUSPENDED_SECONDS = 1.0
_NUM_CANCELLATIONS = 20
_SHORT_BYTES = 1 << 16
"""The size up to which a closed mesh still sends its messages. The other hosts may need them to finish their round."""


class _Route(NamedTuple):
    neighbour: str
    links: tuple[str, ...]


class EncryptedNetwork(HostNetwork):
    """A `HostNetwork` over gRPC with TLS. Only the event loop changes its state.

    Args:
        hosts: the user's list, or the place that a launcher has given this host. See also `call`.

    Raises:
        UsageError: if the list or the secret is not valid, or this host cannot listen.
    """

    def __init__(self, hosts: str | Place) -> None:
        self._place = hosts if isinstance(hosts, Place) else None
        listed = addresses.parse_hosts(hosts) if isinstance(hosts, str) else []
        secret = addresses.read_secret()

        async def listen() -> Neighbours:
            return Neighbours(listed, secret, self._receive, self._update_soon, self.spawn, self._place)

        self._neighbours = streams.run(listen())
        self.name = self._neighbours.own.name
        self.label = self._neighbours.own.label
        self.entry = self._neighbours.entry
        self.listed = self._place.labels if self._place else [address.label for address in listed]
        self.port = self._neighbours.own.address[1]
        self.clock = WallClock()
        self.news = threading.Event()
        self._loop = streams.event_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._own = Card(0, {}, (), (), (), b"")
        self._status = b""
        self._cards: dict[str, tuple[Card, Any]] = {}
        """The last card of each host, and the status in it."""
        self._routes: dict[str, _Route] = {}
        self._statuses: Mapping[str, Any] = {}
        self._departed: frozenset[str] = frozenset()
        self._meshes: dict[str, _Mesh] = {}
        self._channels: dict[tuple[str, Lane], Channel] = {}
        self.deliver: Callable[[str, memoryview], None] = lambda *_: None
        """The callback that gets the address and the data of each letter. It runs on the event loop."""
        self._failed: deque[str] = deque(maxlen=16)
        self._is_update_due = self._is_closed = False
        self._background: threading.Thread | None = None

    def start(self, job: Mapping[str, str], status_type: type, background: Callable[[], None]) -> None:
        async def begin() -> None:
            await self._neighbours.start(job)
            self.spawn(self._beat())

        self._status_type = status_type
        streams.run(begin())
        self._background = threading.Thread(target=background, name="rounds", daemon=True)
        self._background.start()

    def call(self, wanted: Sequence[Address]) -> None:
        """Makes a host with a given `Place` keep links to these addresses, and call no others."""
        self._loop.call_soon_threadsafe(self._neighbours.call_given, wanted)

    def publish(self, status: Any, *, is_running: bool) -> None:
        def change(data: bytes) -> None:
            self._status = data
            self._neighbours.own = replace(self._neighbours.own, is_running=is_running)
            self._update_soon()

        self._loop.call_soon_threadsafe(change, encode(status))

    def statuses(self) -> Mapping[str, Any]:
        return self._statuses

    def last_status(self, name: str) -> Any:
        """Returns the last status of a host that may have gone since, or None if it is no longer known."""
        return self._cards.get(name, (None, None))[1]

    def neighbour_ip(self) -> str:
        """Returns the IP address of a host to which this one has a link, or "". A tunnel's end is the last resort."""
        ips = [neighbour.outside[0] for neighbour in self._own.neighbours.values()]
        return min(ips, key=lambda ip: ip_address(ip).is_loopback, default="")

    def has_departed(self, name: str) -> bool:
        return name in self._departed

    def connect(self, token: str, names: Sequence[str], *, is_for_model: bool = False) -> Mesh:
        mesh = _Mesh(self, token, names, "model" if is_for_model else "rounds")
        self._loop.call_soon_threadsafe(self._open, mesh)
        return mesh

    def new_signal(self) -> Signal:
        return threading.Event()

    def close(self) -> None:
        async def end() -> None:
            await self._neighbours.close()
            for _ in range(_NUM_CANCELLATIONS):  # A task may miss one, if its call ends at the same time.
                for task in self._tasks:
                    task.cancel()
                if self._tasks:
                    await asyncio.wait(self._tasks, timeout=0.05)

        if self._background is not None:
            self._background.join()
        if not self._is_closed:
            self._is_closed = True
            streams.run(end())

    # -- the event loop's side -------------------------------------------------------------------------------------

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def note_end(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and (error := task.exception()):
                self.give_up(error)

        self._tasks.add(task := self._loop.create_task(work))
        task.add_done_callback(note_end)
        return task

    def give_up(self, error: BaseException) -> None:
        """Reports an unexpected error on the event loop, after which this host cannot go on."""
        traceback.print_exception(error)
        self.refusal = f"the connection to the other hosts has failed ({error!r}): start this host again"

    async def _beat(self) -> None:
        neighbours = self._neighbours
        began_at = time.monotonic()
        while True:
            seconds = _BEAT_SECONDS * max(len(self._own.neighbours) / _HOSTS_PER_BEAT, 1)
            before = seconds_since_boot()
            await asyncio.sleep(seconds)
            has_stood_still = seconds_since_boot() - before > seconds + _SUSPENDED_SECONDS
            self.num_suspensions += has_stood_still
            neighbours.patience_seconds = self.patience_seconds
            self.entry = neighbours.entry
            neighbours.beat(has_stood_still=has_stood_still)
            if time.monotonic() > began_at + _SECONDS_TO_LOOK_AROUND:
                self._judge_differences()

    def _judge_differences(self) -> None:
        """Sets `difference` if another host has recently differed from this one, and `refusal` if this one must go.

        Only a host that is certainly the odd one out gives up. A certificate does not show whether a host runs.
        """
        recent = (
            difference
            for difference in self._neighbours.differences.values()
            if time.monotonic() < difference.at + _STALE_SECONDS
        )
        found = sorted(recent, key=lambda difference: not difference.is_running)
        self.difference = f"{found[0].label} {found[0].text}" if found else ""
        is_outvoted = len(found) > max(len(self.listed) / 2, 1)
        if (
            found
            and (found[0].is_running or is_outvoted)
            and not (self._neighbours.own.is_running or self._routes)
        ):
            self.refusal = self.difference

    def _receive(self, link: Link, lane: Lane, frame: Frame, data: bytes) -> None:
        content = frame.content
        if frame.receiver != self.name:
            if frame.sender != link.peer.name:
                raise BadMessageError("a frame is passed on only once")
            if (onward := self._neighbours.link_to(frame.receiver)) is not None:
                token = (
                    content.token if isinstance(content, MeshMessage) and len(data) > _SHORT_BYTES else None
                )
                onward.send(lane, data, lambda: token is None or self._has_open(frame.receiver, token))
        elif isinstance(content, MeshMessage):
            if (mesh := self._meshes.get(content.token)) is not None:
                mesh.receive(frame.sender, content)
        elif isinstance(content, Letter):
            if self.channel_to(frame.sender, lane).accepts(content):
                self.deliver(content.address, content.data)
        elif isinstance(content, Receipt):
            self.channel_to(frame.sender, content.lane).take_receipt(content)
        elif frame.sender not in self._cards or content.number > self._cards[frame.sender][0].number:
            try:
                status = decode(content.status, self._status_type) if content.status else None
            except BadMessageError:
                if frame.sender == link.peer.name:
                    raise
                status = None  # The neighbour has only passed it on.
            self._cards[frame.sender] = content, status
            self._update_soon()

    def _has_open(self, name: str, token: str) -> bool:
        """Returns whether host `name` may still have the mesh `token` open.

        A card may be on its way here, so a host counts as having a mesh open until it has said otherwise.
        """
        return name not in self._cards or token not in self._cards[name][0].failed_meshes

    def _update_soon(self) -> None:
        if not self._is_update_due:
            self._is_update_due = True
            self.spawn(self._update())

    async def _update(self) -> None:
        self._is_update_due = False
        heard = self._neighbours.heard()
        before = self._routes
        self._routes = routes = self._find_routes(heard)
        for (name, _), channel in self._channels.items():
            if routes.get(name) != before.get(name):
                channel.repeat()
        self.is_relayed = len(routes) > len(heard)
        cards = {name: self._cards[name] for name in routes if name in self._cards}
        # A card may arrive before its route is known.
        if len(self._cards) > 2 * len(cards) + _HOSTS_PER_BEAT:
            self._cards = dict(cards)
        for mesh in self._meshes.values():
            if not mesh.has_failed and not mesh.is_intact(
                {name: card_and_status[0] for name, card_and_status in cards.items()}, routes
            ):
                mesh.has_failed = True
                self._failed.append(mesh.token)
        departed = tuple(self._neighbours.departed)
        self._departed = frozenset(departed).union(*(card.departed for card, _ in cards.values()))
        card = Card(self._own.number, heard, departed, tuple(self._meshes), tuple(self._failed), self._status)
        if is_new := card != self._own or routes != before:
            self._own = replace(card, number=card.number + 1)
        for name in routes if is_new else ():
            self.send(name, "control", self._own)
        statuses = {name: status for name, (_, status) in cards.items() if status is not None}
        if statuses != self._statuses:
            self._statuses = statuses
        self.news.set()

    def _find_routes(self, heard: Mapping[str, Neighbour]) -> dict[str, _Route]:
        """Returns the neighbours first. It also starts calling the others, as a link is faster than a detour."""
        routes = {name: _Route(name, (neighbour.link,)) for name, neighbour in heard.items()}
        wanted = []
        for relay in sorted(heard.keys() & self._cards.keys()):
            its = self._cards[relay][0].neighbours
            for name, neighbour in its.items():
                if self.name in its and not (
                    name in routes or name == self.name or name in self._neighbours.excluded
                ):
                    routes[name] = _Route(relay, (heard[relay].link, neighbour.link))
                    wanted += _addresses_to_try(neighbour, its[self.name])
        if self._place is None:
            self._neighbours.try_calling(wanted)
        return routes

    def send(
        self, name: str, lane: Lane, content: Content, is_wanted: Callable[[], bool] = lambda: True
    ) -> None:
        if (route := self._routes.get(name)) and (link := self._neighbours.link_to(route.neighbour)):
            link.send(lane, Frame(self.name, name, content), is_wanted)

    def channel_to(self, name: str, lane: Lane) -> Channel:
        if (name, lane) not in self._channels:
            self._channels[name, lane] = Channel(
                partial(self.send, name, lane), lambda count: self.send(name, "control", Receipt(lane, count))
            )
        return self._channels[name, lane]

    def blank_channels(self) -> None:
        for channel in self._channels.values():
            channel.blank()

    def _open(self, mesh: _Mesh) -> None:
        self._meshes[mesh.token] = mesh
        self._update_soon()

    def forget(self, mesh: _Mesh) -> None:
        if self._meshes.pop(mesh.token, None) is not None:
            if mesh.is_busy and not mesh.has_failed:
                self._failed.append(mesh.token)
            self._update_soon()


def _addresses_to_try(other: Neighbour, own: Neighbour) -> list[Address]:
    """Takes two hosts as a third sees them. An address in another private network would be some other machine here."""
    if other.outside[0] == own.outside[0]:  # They are behind the same router.
        return [Address(*other.inside)]
    with suppress(ValueError):
        if ip_address(other.outside[0]).is_private <= ip_address(own.outside[0]).is_private:
            return [Address(*other.outside)]
    return []


class _Mesh(Mesh):
    """A `Mesh` over the encrypted links. It is connected once the cards of all its hosts show it."""

    def __init__(self, network: EncryptedNetwork, token: str, names: Sequence[str], lane: Lane) -> None:
        self._network = network
        self.token = token
        self._names = names
        self._lane = lane
        self._others = [name for name in names if name != network.name]
        self._routes: list[_Route | None] = []
        self._transfers: dict[int, Transfer] = {}
        self._arrived: dict[int, dict[str, tuple[bytes, float]]] = {}
        self._num_started = self._waiting_bytes = 0
        self._is_closed = False

    @property
    def is_busy(self) -> bool:
        return bool(self._transfers)

    def is_intact(self, cards: Mapping[str, Card], routes: Mapping[str, _Route]) -> bool:
        if any(name not in cards or self.token in cards[name].failed_meshes for name in self._others):
            return False
        now = [routes.get(name) for name in self._others]
        if not self.is_connected:
            self._routes = now
            self.is_connected = all(self.token in cards[name].open_meshes for name in self._others)
        return now == self._routes and self._waiting_bytes <= MAX_WAITING_BYTES

    def exchange(self, messages: Sequence[bytes]) -> Transfer:
        streams.event_loop().call_soon_threadsafe(self._start, transfer := Transfer(), messages)
        return transfer

    def _start(self, transfer: Transfer, messages: Sequence[bytes]) -> None:
        number = self._num_started
        self._num_started += 1
        self._transfers[number] = transfer
        for name, data in zip(self._names, messages, strict=True):
            if name == self._network.name:
                self.receive(name, MeshMessage(self.token, number, data))
            elif len(data) <= _SHORT_BYTES:
                self._network.send(name, self._lane, MeshMessage(self.token, number, data))
            else:
                self._network.send(
                    name, self._lane, MeshMessage(self.token, number, data), lambda: not self._is_closed
                )

    def receive(self, sender: str, part: MeshMessage) -> None:
        self._waiting_bytes += len(part.data)
        if sender not in self._names or self._waiting_bytes > MAX_WAITING_BYTES:
            return
        arrived = self._arrived.setdefault(part.number, {})
        arrived[sender] = part.data, time.monotonic()
        if len(arrived) == len(self._names) and part.number in self._transfers:
            del self._arrived[part.number]
            transfer = self._transfers.pop(part.number)
            (_, started_at) = arrived[self._network.name]
            self._waiting_bytes -= sum(len(data) for data, _ in arrived.values())
            transfer.delays = [max(arrived[name][1] - started_at, 0.0) for name in self._names]
            transfer.received = [arrived[name][0] for name in self._names]
            self._network.news.set()

    def close(self) -> None:
        self._is_closed = True
        streams.event_loop().call_soon_threadsafe(self._network.forget, self)
