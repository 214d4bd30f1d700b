"""Reserves TCP ports for the servers that tests start."""

import socket


def reserve_port() -> int:
    """Returns a port for a server, which Linux assigns to no other IPv4 socket while this process lives.

    The server must set SO_REUSEADDR, as torch's store, gRPC and `socket.create_server` do. This function does not
    use the self-test's, because the compatibility jobs also run with the source of old releases.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    port = holder.getsockname()[1]
    # The socket stays bound without listening. If it were closed, a test that runs beside this one could get the port.
    holder.detach()
    return port
