"""Tests that run side by side must not take each other's ports."""

import socket

import pytest
from ports import reserve_port


def test_linux_gives_a_reserved_port_to_no_other_server():
    reserved = {reserve_port() for _ in range(20)}
    assert len(reserved) == 20
    # Linux draws from about 7,000 ports, so it would hit some of the 20 if they were free.
    for _ in range(5000):
        with socket.create_server(("127.0.0.1", 0)) as other:
            assert other.getsockname()[1] not in reserved


def test_a_reserved_port_refuses_callers_unless_its_server_listens():
    address = "127.0.0.1", reserve_port()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
    with socket.create_server(address) as server, socket.create_connection(address) as caller:
        accepted, peer = server.accept()
        accepted.close()
        assert peer == caller.getsockname()
