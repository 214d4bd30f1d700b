"""The interface between a host and the others of a job whose hosts come and go (`algorithms/worker/membership`).

Each host publishes a status, and reads those of the others. Hosts that have agreed on a list connect as a `Mesh`.
`encrypted` implements it for real hosts, and `experiments/slow_links/host_network.py` in virtual time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from pushreduce.communication.interface.clock import Clock


class Signal(Protocol):
    """The part of `threading.Event` that a simulation also has."""

    def set(self) -> None: ...

    def clear(self) -> None: ...

    def wait(self, timeout: float) -> object: ...


@dataclass
class Transfer:
    """An exchange in flight."""

    received: list[bytes] | None = None
    """The message from each host, once all have arrived."""
    delays: Sequence[float] = ()
    """How many seconds after the start each of them has arrived."""


class Mesh(ABC):
    """Connections among a fixed list of hosts. No method blocks."""

    is_connected = False
    has_failed = False
    """A mesh that has failed stays so. One whose host is only silent may never fail."""

    @abstractmethod
    def exchange(self, messages: Sequence[bytes]) -> Transfer:
        """Starts sending message j to host j, and receiving one from it, once connected. Calls are matched by order."""

    @abstractmethod
    def close(self) -> None:
        """Abandons the mesh. It is not collective."""


class HostNetwork(ABC):
    """One host's view of the others. It shows only hosts that know the job's secret and have the same settings."""

    name: str
    """Identifies this start of this host."""
    label: str
    """What the user calls the host. It stays the same when the host is started again."""
    listed: Sequence[str]
    """The entries of the user's list of hosts."""
    entry: str
    """This host's entry, or "" while it knows of none."""
    port = 0
    clock: Clock
    news: Signal
    """The signal that is set whenever `statuses()`, a mesh or a transfer has changed."""
    patience_seconds = 1.0
    """How long a host may be silent, beyond its usual delay, before `statuses` leaves it out."""
    is_relayed = False
    """Whether this host reaches some of the others only through a third."""
    num_suspensions = 0
    """How often this host has stood still for more than a moment, as a laptop or a virtual machine may."""
    difference = ""
    """How a host that was turned away differs from this one, with the remedy."""
    refusal = ""
    """Why this host cannot take part, with the remedy, once that is known."""

    @abstractmethod
    def start(self, job: Mapping[str, str], status_type: type, background: Callable[[], None]) -> None:
        """Makes this host known to the others, and runs `background` beside the caller.

        Args:
            job: the values that all hosts must have in common, by the words that name them in a message.
            status_type: a host whose status does not fit it is left out.
        """

    @abstractmethod
    def publish(self, status: Any, *, is_running: bool) -> None:
        """Replaces this host's status, which is plain data. A host that `is_running` never gets a `refusal`."""

    @abstractmethod
    def statuses(self) -> Mapping[str, Any]:
        """Returns the statuses of the other hosts that answer, by name. It is the same object until one changes.

        Those that can be reached without a detour come first.
        """

    @abstractmethod
    def has_departed(self, name: str) -> bool:
        """Returns whether a host that has just stopped answering has said goodbye. Any other may still be running."""

    @abstractmethod
    def connect(self, token: str, names: Sequence[str], *, is_for_model: bool = False) -> Mesh:
        """Starts connecting the hosts, which all pass the same arguments. No token may be used twice.

        Args:
            is_for_model: whether its messages are so long that those of other meshes must be able to overtake them.
        """

    @abstractmethod
    def new_signal(self) -> Signal:
        """Returns a signal for which one thread can wait."""

    @abstractmethod
    def close(self) -> None:
        """Waits until `background` has returned, and leaves the job. It is idempotent."""
