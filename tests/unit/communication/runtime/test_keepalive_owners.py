"""Keepalive leaves alone the sockets that a script opens while a library is connecting."""

import socket

import pytest

from pushreduce.communication.runtime.health import keepalive

LOOPBACK = "127.0.0.1"


def sends_probes(*sockets):
    """Closes the sockets, and returns whether each had keepalive. A descriptor stands for a library's socket."""
    found = []
    for each in sockets:
        with socket.socket(fileno=each) if isinstance(each, int) else each as opened:
            found.append(bool(opened.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)))
    return found


@pytest.mark.parametrize("peers", [(), (LOOPBACK,)])
def test_only_the_librarys_sockets_change(peers):
    with keepalive.for_new_sockets(opens_listener=True, peers=peers):
        listener = socket.create_server((LOOPBACK, 0)).detach()
        server = socket.create_server((LOOPBACK, 0))
        of_script = server, socket.create_connection(server.getsockname()), server.accept()[0]
        outgoing = socket.create_connection(server.getsockname()).detach()
    assert sends_probes(listener, outgoing, *of_script) == [True, bool(peers), False, False, False]


def test_the_stores_port_at_another_address_does_not_count():
    with socket.create_server((LOOPBACK, 0)) as store:
        port = store.getsockname()[1]
        with socket.create_server(("127.0.0.2", port)) as other:
            clients = [socket.create_connection(each.getsockname()) for each in (store, other)]
            keepalive.for_server(LOOPBACK, port)
            assert sends_probes(*clients) == [True, False]
