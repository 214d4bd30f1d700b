"""The connections of the gloo groups that a script under `--ddp` has made.

A rank that waits inside gloo sees neither an interruption nor another rank at the exit barrier. Ending the connections
makes that wait fail at once, as it does under torchrun when a process exits.
"""

from __future__ import annotations

import socket
from contextlib import suppress

from pushreduce.communication.runtime.sockets import borrowed, open_sockets

names: set[str] = set()
"""The sockets' names, as `open_sockets` gives them."""


def hang_up() -> None:
    """Ends the connections, after they have delivered what was sent. Any thread may call it."""
    if not names:
        return
    for name, descriptor in open_sockets().items():
        if name in names:
            with suppress(OSError), borrowed(descriptor) as connection:  # It may be closed, or a listener.
                connection.getpeername()
                connection.shutdown(socket.SHUT_RDWR)
