"""Reserves TCP ports for the servers that tests start."""

import socket


def reserve_port() -> int:
    """Returns a port that a server can listen on, and that Linux gives to nobody else while this process lives.

    The server must set SO_REUSEADDR, as torch's store, gRPC and `socket.create_server` do.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    port = holder.getsockname()[1]
    # The socket stays bound without listening. If it were closed, a test that runs beside this one could get the port.
    holder.detach()
    return port
