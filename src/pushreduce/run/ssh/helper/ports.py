"""Reserves the port of a host's agent, and finds out which other hosts can reach it."""

from __future__ import annotations

import queue
import socket
import threading
import time
from contextlib import suppress

_POLL_SECONDS = 0.02


class Reservation:
    """Listens on a port, by preference on the given one, and answers each caller with a token.

    The token tells this host from another machine that has the same private address in the caller's network.
    """

    def __init__(self, preferred: int, token: str) -> None:
        try:
            self._server = _listen(preferred)
        except OSError:
            self._server = _listen(0)
        self._server.settimeout(_POLL_SECONDS)
        self.port: int = self._server.getsockname()[1]
        self._is_released = False
        self._thread = threading.Thread(target=self._answer, args=(token.encode(),), daemon=True)
        self._thread.start()

    def _answer(self, token: bytes) -> None:
        while not self._is_released:
            with suppress(OSError):  # Nobody has called, or the caller has gone.
                caller, _ = self._server.accept()
                with caller:
                    caller.sendall(token)

    def release(self) -> None:
        self._is_released = True
        self._thread.join()
        self._server.close()


def _listen(port: int) -> socket.socket:
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", port))


def probe(candidates: list[tuple[str, int, str]], seconds: float) -> dict[str, str]:
    """Calls all candidates at once, and returns for each token the IP address that has answered with it first.

    Args:
        candidates: Each has a name or an address, a port, and the token of the host that may be there.
    """
    answers: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()

    def call(name: str, port: int, token: str) -> None:
        ip = ""
        with suppress(OSError, UnicodeError), socket.create_connection((name, port), seconds) as connection:
            peer = connection.getpeername()[0]
            if connection.recv(len(token)) == token.encode():
                ip = peer
        answers.put((token, ip))

    for candidate in candidates:
        # A name server may take far longer than the time limit, so these threads are not joined.
        threading.Thread(target=call, args=candidate, daemon=True).start()
    deadline = time.monotonic() + seconds
    wanted = {token for _, _, token in candidates}
    found: dict[str, str] = {}
    with suppress(queue.Empty):
        for _ in candidates:
            token, ip = answers.get(timeout=max(deadline - time.monotonic(), 0))
            if ip:
                found.setdefault(token, ip)
            if found.keys() == wanted:
                break
    return found
