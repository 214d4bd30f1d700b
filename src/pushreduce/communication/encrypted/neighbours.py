"""Keeps a link to every host that this one can call, or that calls it, and decides when one has fallen silent.

It all runs on the event loop. A link is the same in both directions, whichever host has made the call.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, get_args

from msgspec.structs import replace

from pushreduce.communication.encrypted import addresses
from pushreduce.communication.encrypted.addresses import SECRET_VARIABLE, Address, Place
from pushreduce.communication.encrypted.messages import (
    GOODBYE,
    HEARTBEAT,
    MAX_CONTROL_BYTES,
    Frame,
    Hello,
    Lane,
    Neighbour,
)
from pushreduce.communication.encrypted.streams import Endpoint, OtherProtocolError, OtherSecretError, Stream
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.peer_messages import BadMessageError, decode, encode
from pushreduce.communication.runtime.comparison import Rule, find_differences, is_unequal_on_both

MAX_WAITING_BYTES = 8 << 30
_LANES: tuple[Lane, ...] = get_args(Lane)
_CALL_SECONDS = 10.0
_RETRY_SECONDS = 0.5
_RARE_RETRY_SECONDS = 60.0
_RESOLVE_SECONDS = (3.0, 60.0)
_GAPS_OF_PATIENCE = 3
"""A host's slack, as a multiple of the longest recent gap between its messages.

A host may be silent for that long, because transfers fill the queues of a slow link.
"""
_LONGEST_GAP = 3.0
_SECONDS_TO_FORGET_GAP = 60.0
_STUCK_SECONDS = 5.0
"""The silence after which a link is replaced, not counting its host's slack.

A new link recovers from an outage sooner.
"""
_SECONDS_TO_CALL_AGAIN = 1.0
_MIN_PATIENCE_SECONDS = 5.0
"""The lower limit on the time for which a silent host is waited for.

A host sends no heartbeat while its script holds the GIL, as it does to parse a large file.
"""
_FAILURES = ConnectionError, asyncio.TimeoutError, BadMessageError
_SAME_JOB = Rule("*", "start all hosts with the same command and data", is_unequal_on_both)
"""Only values that both hosts have are compared, because a newer torch may give an optimizer further ones."""


class Difference(NamedTuple):
    label: str
    text: str
    """Why this host cannot work with that one, with the remedy."""
    at: float
    is_running: bool = False


class Link:
    """One stream for each lane."""

    def __init__(self, peer: Hello, outside: Address) -> None:
        self.peer = peer
        self.outside = outside
        self.streams: dict[Lane, Stream] = {}
        self.is_complete = asyncio.Event()
        self.has_ended = asyncio.Event()
        self.heard_at = time.monotonic()
        self.waiting_bytes = 0
        self._queues = {
            lane: asyncio.Queue[tuple[bytes | Frame, int, Callable[[], bool]]]() for lane in _LANES
        }

    def send(self, lane: Lane, message: bytes | Frame, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """Queues a message on a lane, and ends the link if too many bytes are waiting.

        A frame is encoded only when its turn comes, so that a round's messages are not all copied first.
        """
        size = len(message) if isinstance(message, bytes) else message.num_bytes
        self._queues[lane].put_nowait((message, size, is_wanted))
        self.waiting_bytes += size
        if self.waiting_bytes > MAX_WAITING_BYTES:
            self.has_ended.set()

    async def write(self, lane: Lane) -> None:
        while True:
            message, size, is_wanted = await self._queues[lane].get()
            if is_wanted():
                await self.streams[lane].write(message if isinstance(message, bytes) else encode(message))
            self.waiting_bytes -= size


@dataclass
class _Host:
    """A neighbour. It outlasts its links for a while."""

    links: list[Link] = field(default_factory=list)
    """The links to this neighbour. The first one is used, and stays after its end until there is another."""
    gap: float = 0.5
    heard_at: float = field(default_factory=time.monotonic)
    has_hung_up: bool = False

    @property
    def slack(self) -> float:
        return _GAPS_OF_PATIENCE * self.gap


class Neighbours:
    """Listens from the start, but takes and makes calls only after `start`.

    Args:
        receive: gets every frame, with its lane and its bytes. It may raise BadMessageError.
        on_change: is called when `heard` may have changed.
        spawn: runs a coroutine in the background.
        place: this host's place, if a launcher has chosen it. Nothing is listed then. See `call_given`.

    Raises:
        UsageError: if this host cannot listen.
    """

    def __init__(
        self,
        listed: list[Address],
        secret: bytes,
        receive: Callable[[Link, Lane, Frame, bytes], None],
        on_change: Callable[[], None],
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        place: Place | None = None,
    ) -> None:
        self._listed = listed
        self._receive = receive
        self._on_change = on_change
        self._spawn = spawn
        self._endpoint = Endpoint(secret, self._serve)
        address, entry = self._listen(place)
        self.entry = entry
        """This host's entry in the list. Behind a mapped port, it learns that from its first caller."""
        label = self.entry or ascii(socket.gethostname())[1:-1]
        self.own = Hello("0", "control", secrets.token_hex(6), label, address, "", {}, False)
        self.patience_seconds = 1.0
        self.differences: dict[Address, Difference] = {}
        self.departed: deque[str] = deque(maxlen=16)
        self.excluded: set[str] = set()
        self._hosts: dict[str, _Host] = {}
        self._incomplete: dict[str, Link] = {}
        self._calling: dict[Address, asyncio.Task[None]] = {}
        self._given: dict[Address, asyncio.Task[None]] = {}
        self._ips: dict[Address, list[str]] = {}
        self._is_closed = threading.Event()

    def _listen(self, place: Place | None) -> tuple[Address, str]:
        """Starts listening, and returns this host's address and its entry, which is "" if it is not known."""
        if place is None:
            address, entry = addresses.take_place(self._listed, self._endpoint.listen)
            return address, entry.label if entry else ""
        if self._endpoint.listen(place.address) is None:
            raise UsageError(f"another program has taken port {place.address.port}: start the job again")
        return place.address, place.label

    def heard(self) -> dict[str, Neighbour]:
        links = {name: host.links[0] for name, host in self._hosts.items()}
        return {
            name: Neighbour(link.peer.link, link.outside, link.peer.address) for name, link in links.items()
        }

    def link_to(self, name: str) -> Link | None:
        host = self._hosts.get(name)
        return host.links[0] if host and not host.links[0].has_ended.is_set() else None

    # -- calls -----------------------------------------------------------------------------------------------------

    async def start(self, job: Mapping[str, str]) -> None:
        self.own = replace(self.own, job=dict(job))
        await self._endpoint.server.start()
        watched = self.own.address[1], self._is_closed
        threading.Thread(target=self._endpoint.unproven.watch, args=watched, name="port", daemon=True).start()
        for address in self._listed:
            if address.label != self.entry:
                threading.Thread(target=self._resolve, args=(address,), daemon=True).start()
                self._spawn(self._keep_calling(address, address.label))

    def _resolve(self, entry: Address) -> None:
        """Looks up the IP addresses of a listed host periodically, until this object is closed.

        A name may be unknown at first, and may stand for another address later.
        """
        while not self._is_closed.is_set():
            if ips := addresses.resolve_all(entry.host):
                self._ips[entry] = ips
            self._is_closed.wait(_RESOLVE_SECONDS[bool(ips)])

    def call_given(self, wanted: Collection[Address]) -> None:
        """Replaces the IP addresses at which a launcher has found other hosts."""
        for address in set(wanted) - self._given.keys():
            self._ips[address] = [address.host]
            self._given[address] = self._spawn(self._keep_calling(address, address.label))
        for address in self._given.keys() - set(wanted):
            self._given.pop(address).cancel()

    def try_calling(self, wanted: Collection[Address]) -> None:
        """Replaces the further addresses to call. Hosts that are not listed may be reachable too."""
        for address in set(wanted) - self._calling.keys():
            self._calling[address] = self._spawn(self._keep_calling(address, ""))
        in_use = {link.outside for host in self._hosts.values() for link in host.links}
        for address in self._calling.keys() - {*wanted, *in_use}:
            self._calling.pop(address).cancel()

    async def _keep_calling(self, address: Address, entry: str) -> None:
        name = ""
        pause = _RETRY_SECONDS
        num_failures = 0
        while name != self.own.name and not self._is_closed.is_set():
            if not (ips := self._ips.get(address) if entry else [address.host]):
                await asyncio.sleep(_RETRY_SECONDS / 10)
                continue
            while (link := self.link_to(name)) is not None:
                await link.has_ended.wait()
            known_as = Address(ips[num_failures % len(ips)], address.port)
            found = None
            try:
                name = await self._call(known_as, entry)
                pause = _RETRY_SECONDS if entry or name in self._hosts else pause
            except OtherSecretError:
                found = f"has another secret: set {SECRET_VARIABLE} to the same text on all hosts"
            except OtherProtocolError:
                found = "has another protocol: install the same version of pushreduce on all hosts"
            except _FAILURES:
                self.differences.pop(known_as, None)
                num_failures += 1
            if found and entry:
                num_failures += 1
                for ip in ips:  # A host counts once, however many addresses it has.
                    self.differences.pop(Address(ip, address.port), None)
                self.differences[known_as] = Difference(entry, found, time.monotonic())
            await asyncio.sleep(pause if found or name not in self._hosts else _RETRY_SECONDS / 10)
            pause = pause if entry else min(2 * pause, _RARE_RETRY_SECONDS)

    async def _call(self, address: Address, entry: str) -> str:
        """Returns the name of the host at an address, once there is no need for a link or the link has ended."""
        own = replace(self.own, link=secrets.token_hex(6), entry=entry)
        async with AsyncExitStack() as stack:

            async def greet(lane: Lane, stream: Stream) -> Hello:
                async with asyncio.timeout(_CALL_SECONDS):
                    await stream.write(encode(replace(own, lane=lane)))
                    return decode(await stream.read(), Hello)

            control = await stack.enter_async_context(self._endpoint.call(address))
            peer = await greet("control", control)
            if not self._admits(peer, address) or self.link_to(peer.name):
                return peer.name
            link = Link(peer, address)
            link.streams["control"] = control
            for lane in _LANES[1:]:
                link.streams[lane] = await stack.enter_async_context(self._endpoint.call(address))
            greetings = [greet(lane, link.streams[lane]) for lane in _LANES[1:]]
            answers = await asyncio.gather(*greetings, return_exceptions=True)
            if error := next((answer for answer in answers if isinstance(answer, Exception)), None):
                raise error
            await self._use(link)
            return peer.name

    async def _serve(self, stream: Stream) -> None:
        link = None
        try:
            peer = decode(await asyncio.wait_for(stream.read(), _CALL_SECONDS), Hello)
            outside = Address(stream.ip, peer.address[1])
            if is_admitted := self._admits(peer, outside, is_caller=True):
                link = self._incomplete.setdefault(peer.link, Link(peer, outside))
                link.streams[peer.lane] = stream
            if not self.entry and (is_admitted or peer.name == self.own.name):
                self.entry = peer.entry if peer.entry in [address.label for address in self._listed] else ""
            await stream.write(encode(replace(self.own, link=peer.link)))
            if link is None:
                return
            if len(link.streams) == len(_LANES):
                link.is_complete.set()
            await asyncio.wait_for(link.is_complete.wait(), _CALL_SECONDS)
            await (self._use(link) if peer.lane == "control" else link.has_ended.wait())
        except _FAILURES:
            return  # The caller will try again.
        finally:
            if link is not None:
                self._incomplete.pop(link.peer.link, None)
                link.has_ended.set()

    def _admits(self, peer: Hello, address: Address, *, is_caller: bool = False) -> bool:
        """Returns whether `peer` may become a neighbour, and records how its job differs from this host's."""
        found = find_differences([peer.job, self.own.job], ["that host", "this one"], [_SAME_JOB])
        if found and (peer.is_running or not is_caller):
            text = f"trains something else, because {found[0].text}"
            self.differences[address] = Difference(peer.label, text, time.monotonic(), peer.is_running)
        elif not is_caller:
            self.differences.pop(address, None)
        return not found and peer.name not in (self.own.name, *self.excluded)

    # -- links -----------------------------------------------------------------------------------------------------

    async def _use(self, link: Link) -> None:
        name = link.peer.name
        link.heard_at = time.monotonic()
        if name in self.excluded:
            return
        host = self._hosts.setdefault(name, _Host())
        host.heard_at = link.heard_at
        host.has_hung_up = False
        for other in host.links:  # The other host has given up a silent link.
            if link.heard_at - other.heard_at > host.slack:
                other.has_ended.set()
        host.links = [*(other for other in host.links if not other.has_ended.is_set()), link]
        if name in self.departed:
            self.departed.remove(name)

        async def until_broken(work: Coroutine[Any, Any, None]) -> None:
            with suppress(ConnectionError):
                await work
            self._end(link, host, has_hung_up=True)

        works = [work for lane in _LANES for work in (self._read(link, host, lane), link.write(lane))]
        tasks = [self._spawn(until_broken(work)) for work in works]
        try:
            self._on_change()
            await link.has_ended.wait()
        finally:
            self._end(link, host, has_hung_up=True)
            for task, work in zip(tasks, works, strict=True):
                task.cancel()
                task.add_done_callback(lambda _, work=work: work.close())  # type: ignore[misc]

    def _end(self, link: Link, host: _Host, *, has_hung_up: bool) -> None:
        if link in host.links and len(host.links) > 1:
            host.links.remove(link)
        elif link in host.links and not link.has_ended.is_set():
            host.has_hung_up = has_hung_up
        link.has_ended.set()
        self._on_change()

    async def _read(self, link: Link, host: _Host, lane: Lane) -> None:
        while (data := await link.streams[lane].read()) != GOODBYE:
            now = time.monotonic()
            gap = now - link.heard_at
            host.heard_at = now
            link.heard_at = now
            host.gap = max(min(gap, _LONGEST_GAP), host.gap * math.exp(-gap / _SECONDS_TO_FORGET_GAP))
            try:
                if lane == "control" and len(data) > MAX_CONTROL_BYTES:
                    raise BadMessageError
                if data != HEARTBEAT:
                    self._receive(link, lane, decode(data, Frame), data)
            except BadMessageError:
                self.excluded.add(link.peer.name)
                break
        self._drop(link.peer.name, has_departed=True)

    def _drop(self, name: str, *, has_departed: bool) -> None:
        if (host := self._hosts.pop(name, None)) is not None:
            for link in host.links:
                link.has_ended.set()
            if has_departed:
                self.departed.append(name)
            self._on_change()

    def beat(self, *, has_stood_still: bool) -> None:
        """Sends the heartbeats, and drops the silent. After this host has stood still, they get time to answer."""
        now = time.monotonic()
        for name, host in list(self._hosts.items()):
            host.heard_at = now if has_stood_still else host.heard_at
            for link in list(host.links):
                link.heard_at = now if has_stood_still else link.heard_at
                if not link.has_ended.is_set():
                    link.send("control", HEARTBEAT)
                    if now - link.heard_at > _STUCK_SECONDS + 2 * host.slack:
                        self._end(link, host, has_hung_up=False)
            patience = (
                _SECONDS_TO_CALL_AGAIN
                if host.has_hung_up
                else max(self.patience_seconds, _MIN_PATIENCE_SECONDS)
            )
            if now - host.heard_at > patience + host.slack:
                self._drop(name, has_departed=False)

    async def close(self) -> None:
        """Sends what is waiting, if that is quick, and says goodbye."""
        self._is_closed.set()
        links = [link for host in self._hosts.values() for link in host.links]
        deadline = time.monotonic() + 2

        async def until(is_over: Callable[[Link], bool]) -> None:
            while time.monotonic() < deadline and not all(
                link.has_ended.is_set() or is_over(link) for link in links
            ):
                await asyncio.sleep(0.01)

        await until(lambda link: not link.waiting_bytes)
        for open_link in links:
            open_link.send("rounds", GOODBYE)  # It must not overtake the last round.
        await until(lambda _: False)
        await asyncio.wait([self._spawn(self._endpoint.server.stop(None))], timeout=1)
