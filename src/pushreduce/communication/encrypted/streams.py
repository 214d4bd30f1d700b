"""Streams of messages between hosts that know the job's secret. All of them run on one event loop in a thread.

Python's `ssl` cannot replace gRPC, because it waits for the GIL once per 16 KiB, and a script may be holding that.
"""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cache, partial
from typing import Any
from urllib.parse import unquote

from pushreduce.communication.encrypted.addresses import Address
from pushreduce.communication.encrypted.certificates import HOST_NAME, certificates_for
from pushreduce.communication.encrypted.messages import PROTOCOL
from pushreduce.communication.encrypted.unproven import UnprovenConnections, max_connections, peer_of
from pushreduce.communication.interface.peer_messages import MAX_MESSAGE_BYTES
from pushreduce.communication.runtime.sockets import borrowed, open_sockets, plain_ip

# gRPC would log every failed call, and its handlers would hold up the fork of a data loader's process.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import grpc

_SERVICE = "pushreduce.Hosts"
_METHOD = f"Link{PROTOCOL}"
_LONG_MILLISECONDS = 300_000
_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.so_reuseport", 0),  # A second host on this machine must take another port.
    ("grpc.use_local_subchannel_pool", 1),  # Each stream gets its own connection.
    ("grpc.ssl_target_name_override", HOST_NAME),
    # TCP alone decides how much is in flight.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", MAX_MESSAGE_BYTES),
    # The pings only keep a NAT from forgetting an idle connection. `neighbours.py` decides when a host is lost.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", _LONG_MILLISECONDS),
    ("grpc.http2.ping_timeout_ms", _LONG_MILLISECONDS),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.max_connection_idle_ms", 30_000),
    ("grpc.server_handshake_timeout_ms", 30_000),
)


class OtherSecretError(ConnectionError):
    """The other host's certificate is not of this job."""


class OtherProtocolError(ConnectionError):
    """The other host has another version of the messages."""


@cache
def event_loop() -> asyncio.AbstractEventLoop:
    """Returns the process's event loop, which runs in a background thread. gRPC supports only one loop in a process."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="hosts' messages", daemon=True).start()
    os.register_at_fork(after_in_child=gc.freeze)  # A child must not clean up its parent's connections.
    return loop


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine from another thread."""
    return asyncio.run_coroutine_threadsafe(work, event_loop()).result()


class Stream:
    """One end of a call. Its methods raise ConnectionError once the call has ended."""

    def __init__(self, call: Any, ip: str) -> None:
        self._call = call
        self.ip = ip

    async def read(self) -> bytes:
        with _as_connection_error():
            if not isinstance(data := await self._call.read(), bytes):
                raise ConnectionError("the other host has ended the call")
            return data

    async def write(self, data: bytes) -> None:
        with _as_connection_error():
            await self._call.write(data)


@contextmanager
def _as_connection_error() -> Iterator[None]:
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.UNIMPLEMENTED:
            raise OtherProtocolError from None
        is_stranger = "certificate" in (details := error.details() or "").lower()
        raise (OtherSecretError if is_stranger else ConnectionError)(details) from None
    except (grpc.aio.BaseError, asyncio.InvalidStateError) as error:
        raise ConnectionError(str(error)) from None


class Endpoint:
    """Takes calls and makes them. Create and use it on the event loop.

    Args:
        serve: gets each call that arrives, which ends when it returns.
    """

    def __init__(self, secret: bytes, serve: Callable[[Stream], Awaitable[None]]) -> None:
        authority, key, own = certificates_for(secret)
        self._as_server = grpc.ssl_server_credentials([(key, own)], authority, require_client_auth=True)
        self._as_caller = grpc.ssl_channel_credentials(authority, key, own)
        self._called: set[Address] = set()
        self.unproven = UnprovenConnections()

        async def take(_: object, context: Any) -> None:
            # gRPC names a peer as in "ipv6:[fd00::3]:40000".
            ip, _, port = unquote(context.peer()).partition(":")[2].rpartition(":")
            peer = Address(plain_ip(ip.strip("[]")), int(port))
            self.unproven.proven.add(peer)
            try:
                await serve(Stream(context, peer.host))
            finally:
                self.unproven.proven.discard(peer)

        methods = {_METHOD: grpc.stream_stream_rpc_method_handler(take)}
        self.server = grpc.aio.server(
            handlers=[grpc.method_handlers_generic_handler(_SERVICE, methods)],
            options=(*_OPTIONS, ("grpc.max_allowed_incoming_connections", max_connections())),
        )

    def listen(self, address: Address) -> int | None:
        """Returns the port, which is a free one for port 0, or None if it is taken."""
        try:
            port = int(self.server.add_secure_port(address.text, self._as_server))
        except RuntimeError:
            return None
        os.register_at_fork(after_in_child=partial(_close_inherited, port, self._called))
        return port

    @asynccontextmanager
    async def call(self, address: Address) -> AsyncIterator[Stream]:
        """Calls an IP address. A failure shows at the stream's first use."""
        self._called.add(address)
        target = f"ipv{6 if ':' in address.host else 4}:{address.text}"
        async with grpc.aio.secure_channel(target, self._as_caller, _OPTIONS) as channel:
            yield Stream(channel.stream_stream(f"/{_SERVICE}/{_METHOD}")(), address.host)


def _close_inherited(port: int, called: Collection[Address]) -> None:
    """Closes the sockets of the port and of the links in a forked child.

    A data loader's process outlives a host that is killed. It must hold neither the port nor the links.
    """
    with open(os.devnull) as nothing:
        for descriptor in open_sockets().values():
            with suppress(OSError), borrowed(descriptor) as connection:  # It may not be connected.
                if connection.family in (socket.AF_INET, socket.AF_INET6) and (
                    connection.getsockname()[1] == port or peer_of(connection) in called
                ):
                    os.dup2(nothing.fileno(), descriptor)  # gRPC's objects must not find another file there.
