"""The job's connections send keepalive probes, and other sockets are left as they are."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import psutil
import torch.distributed as dist

from pushreduce.communication.runtime.health import keepalive
from pushreduce.communication.torch_distributed.groups import Groups

LOOPBACK = "127.0.0.1"


def idle_seconds(descriptor):
    """Returns the time before a socket's first probe, or 0 if it sends none."""
    with socket.socket(fileno=os.dup(descriptor)) as each:
        is_on = each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return is_on and each.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)


def test_the_connections_of_gloo_and_the_store_send_probes():
    with socket.create_server((LOOPBACK, 0)) as of_script:
        before = set(psutil.Process().net_connections("tcp"))
        server = dist.TCPStore(LOOPBACK, 0, is_master=True, wait_for_workers=False)

        def connect(rank):
            store = dist.PrefixStore("job", dist.TCPStore(LOOPBACK, server.port))
            return Groups(store, rank, LOOPBACK).gloo("x", [0, 1])

        with ThreadPoolExecutor(2) as pool:
            _groups = list(pool.map(connect, [0, 1], timeout=100))
        opened = set(psutil.Process().net_connections("tcp")) - before
        assert len(opened) >= 8
        probed = {each.laddr.port for each in opened if idle_seconds(each.fd) == 30}
        assert all(each.laddr.port in probed or each.raddr.port in probed for each in opened)
        assert idle_seconds(of_script.fileno()) == 0


def test_later_connections_inherit_the_probes_and_no_socket_stops_blocking():
    try:
        with keepalive.for_new_sockets(opens_listener=True):
            server = socket.create_server((LOOPBACK, 0))
            socket.setdefaulttimeout(60)
    finally:
        socket.setdefaulttimeout(None)
    assert os.get_blocking(server.fileno())
    with server, socket.create_connection(server.getsockname()), server.accept()[0] as accepted:
        assert idle_seconds(accepted.fileno()) == 30
