"""The store of pushreduce's default group under `--ddp`, which all ranks share without a further port."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from pushreduce.communication.torch_distributed import codec
from pushreduce.run.ddp.messages import PeerMessages

_StoreBase: Any = dist.Store  # Its type hints describe the C++ overloads, which Python cannot repeat.
_REQUESTS = "store requests"
_ANSWERS = "store answers"
_POLL_SECONDS = 0.02


class MessageStore(_StoreBase):
    """A store whose entries rank 0 keeps. The other ranks send it requests, which it answers in `serve`.

    Args:
        timeout: The longest wait for a key or an answer.
    """

    def __init__(self, messages: PeerMessages, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__()
        self.set_timeout(timeout)
        self._messages = messages
        self._rank = rank
        self._clients = range(1, size)
        self._entries = dist.HashStore()
        self._lock = threading.Lock()
        """Keeps the claims to the answers in the order of the requests."""

    def set(self, key: str, value: bytes) -> None:
        self._ask("set", key, value)

    def get(self, key: str) -> Any:
        self.wait([key])
        return self._ask("get", key)

    def add(self, key: str, amount: int) -> Any:
        return self._ask("add", key, amount)

    def compare_set(self, key: str, expected: bytes, desired: bytes) -> Any:
        return self._ask("compare_set", key, expected, desired)

    def deleteKey(self, key: str) -> Any:  # noqa: N802  # torch calls these two by their names in C++.
        return self._ask("delete_key", key)

    def getNumKeys(self) -> Any:  # noqa: N802
        return self._ask("num_keys")

    def check(self, keys: Sequence[str]) -> Any:
        return self._ask("check", list(keys))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        seconds = (timeout or self.timeout).total_seconds()
        deadline = time.monotonic() + seconds
        while not self.check(keys):
            if time.monotonic() > deadline:
                raise dist.DistStoreError(f"no rank has set the keys {list(keys)} within {seconds:g} s")
            time.sleep(_POLL_SECONDS)

    def clone(self) -> MessageStore:
        return self  # Unlike a connection, it serves any number of threads at once.

    def serve(self) -> bool:
        """Answers the requests that have arrived. It returns False, because this task of rank 0 is never done."""
        while ticket := self._messages.claim_arrived(self._clients, _REQUESTS):
            answer = self._execute(*codec.decode(self._messages.take(ticket)))
            self._messages.send(ticket.sender, _ANSWERS, codec.encode(answer))
        return False

    def _ask(self, method: str, *arguments: Any) -> Any:
        """Returns the result of a method of rank 0's entries, or raises its error."""
        request = [method, *arguments]
        result, problem = self._execute(*request) if self._rank == 0 else self._send(request)
        if problem:
            raise dist.DistStoreError(problem)
        return result

    def _send(self, request: list[Any]) -> Any:
        with self._lock:
            self._messages.send(0, _REQUESTS, codec.encode(request))
            ticket = self._messages.claim(0, _ANSWERS)
        seconds = self.timeout.total_seconds()
        if not self._messages.wait_for(lambda: [] if self._messages.has_arrived(ticket) else [0], seconds):
            raise dist.DistStoreError(f"the store on rank 0 has not answered within {seconds:g} s")
        return codec.decode(self._messages.take(ticket))

    def _execute(self, method: str, *arguments: Any) -> list[Any]:
        """Returns a request's result and the text of its error, which belongs to the rank that has asked."""
        if method == "get" and not self._entries.check(list(arguments)):  # It would block all other requests.
            return [None, f"another rank has deleted the key {arguments[0]}"]
        try:
            return [getattr(self._entries, method)(*arguments), ""]
        except (RuntimeError, ValueError) as error:
            return [None, f"the store cannot {method} the key {arguments[0]}: {error}"]
