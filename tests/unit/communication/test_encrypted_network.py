"""Real gRPC links among hosts in this process, on loopback."""

import os
import select
import socket
import threading
import time
from contextlib import ExitStack, suppress

import psutil
import pytest
from ports import reserve_port

from pushreduce.communication.encrypted import neighbours, network, streams, unproven
from pushreduce.communication.encrypted.network import EncryptedNetwork

SECRET, JOB = "a secret for tests", {"the setting": "a value that nobody may read"}


def until(condition, host):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        host.news.wait(0.05)
        host.news.clear()


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(network, "_SECONDS_TO_LOOK_AROUND", 0.0)
    with ExitStack() as stack:

        def begin(ports, secret=SECRET, job=JOB, is_running=False):
            monkeypatch.setenv("PUSHREDUCE_SECRET", secret)
            host = EncryptedNetwork(",".join(f"localhost:{each}" for each in ports))
            stack.callback(host.close)
            host.patience_seconds = 30.0
            host.publish(host.name, is_running=is_running)
            host.start(job, str, lambda: None)
            return host

        yield begin


@pytest.fixture
def only_outwards(monkeypatch):
    monkeypatch.setattr(neighbours.Neighbours, "try_calling", lambda *_: None)


def mesh_of(hosts, token="token"):
    for host in hosts:
        until(lambda host=host: {each.name for each in hosts} - {host.name} <= host.statuses().keys(), host)
    meshes = [each.connect(token, [each.name for each in hosts]) for each in hosts]
    until(lambda: all(each.is_connected for each in meshes), hosts[0])
    return meshes


def assert_exchange(hosts, meshes, extra=b""):
    ranks = range(len(hosts))
    transfers = [mesh.exchange([bytes([i, j]) + extra for j in ranks]) for i, mesh in enumerate(meshes)]
    until(lambda: all(each.received for each in transfers), hosts[0])
    assert [each.received for each in transfers] == [[bytes([i, j]) + extra for i in ranks] for j in ranks]


def test_hosts_that_only_call_outwards_reach_each_other_through_a_third(start, only_outwards):
    relay, *others = hosts = [start([port]) for port in [reserve_port()] * 3]
    assert_exchange(hosts, mesh_of(hosts), os.urandom(3 << 20))
    assert [list(each.statuses()) for each in others] == [[relay.name, each.name] for each in others[::-1]]
    meshes = mesh_of(others, "without the relay")
    assert_exchange(others, meshes)
    relay.close()
    until(lambda: all(each.has_failed for each in meshes) and not others[0].statuses(), others[0])
    assert others[0].has_departed(relay.name)
    assert not others[0].has_departed(others[1].name)


def test_hosts_that_can_call_each_other_outlast_the_one_that_is_listed(start):
    listed, *others = [start([port]) for port in [reserve_port()] * 3]
    until(lambda: all(len(each._neighbours.heard()) == 2 for each in others), others[0])
    meshes = mesh_of(others)
    listed.close()
    until(lambda: len(others[0].statuses()) == 1, others[0])
    assert_exchange(others, meshes)


def test_a_mesh_fails_on_all_hosts_when_a_link_of_a_detour_is_replaced(start, only_outwards):
    relay, *others = [start([port]) for port in [reserve_port()] * 3]
    meshes = mesh_of(others)
    link = relay._neighbours.link_to(others[0].name)
    streams.event_loop().call_soon_threadsafe(link.has_ended.set)
    until(lambda: all(each.has_failed for each in meshes), others[0])
    assert_exchange(others, mesh_of(others, "again"))


def test_idle_connections_are_bounded_and_keep_no_host_out(start, monkeypatch):
    monkeypatch.setattr(unproven, "MAX_UNPROVEN", 8)
    monkeypatch.setattr(unproven, "_MAX_CONNECTIONS", 40)
    without_time_limit = dict(streams._OPTIONS) | {"grpc.server_handshake_timeout_ms": 600_000}
    monkeypatch.setattr(streams, "_OPTIONS", tuple(without_time_limit.items()))
    hosts = [start([port]) for port in [reserve_port()] * 2]
    meshes = mesh_of(hosts)
    with ExitStack() as stack:
        address = "127.0.0.1", hosts[0].port
        idle = [stack.enter_context(socket.create_connection(address, 60)) for _ in range(100)]
        # gRPC sends nothing before the handshake, so a connection becomes readable only by its end.
        until(lambda: len(select.select(idle, [], [], 0)[0]) >= len(idle) - 8, hosts[0])
        assert_exchange(hosts, meshes)
        hosts.append(start([hosts[0].port]))
        assert_exchange(hosts, mesh_of(hosts, "with a newcomer"))


class MappedPort:
    """Passes connections on to another port, and records their bytes."""

    def __init__(self, inner):
        self._server, self._inner, self.seen = socket.create_server(("127.0.0.1", 0)), inner, []
        self.port = self._server.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                ends = self._server.accept()[0], socket.create_connection(("127.0.0.1", self._inner))
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, target):
        self.seen.append(seen := bytearray())
        with suppress(OSError), source:
            while data := source.recv(1 << 16):
                seen += data
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def close(self):
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()


def test_a_host_behind_a_mapped_port_learns_its_entry_and_nothing_is_readable(start, monkeypatch):
    monkeypatch.setenv("PUSHREDUCE_PORT", str(inner := reserve_port()))
    mapped = MappedPort(inner)
    hosts = [start([mapped.port])]
    monkeypatch.setenv("PUSHREDUCE_PORT", str(reserve_port()))
    hosts.append(start([mapped.port]))
    assert_exchange(hosts, mesh_of(hosts), weights := b"the weights of a model" * 1000)
    until(lambda: hosts[0].entry, hosts[0])
    assert [each.entry for each in hosts] == [f"localhost:{mapped.port}", ""]
    mapped.close()
    seen = b"".join(mapped.seen)
    assert len(seen) > 2 * len(weights)
    assert not any(
        each in seen for each in (weights[:22], b"nobody may", SECRET.encode(), hosts[0].name.encode())
    )


@pytest.mark.slow_except("odd1-*")
@pytest.mark.parametrize(
    ("odd", "message"),
    [
        ({"secret": "another secret for tests"}, "has another secret"),
        ({"job": {"the setting": "\x1b[2J"}}, "trains something else, because the setting is"),
    ],
)
def test_the_odd_one_out_gives_up_and_never_the_others(start, odd, message):
    ports = [reserve_port() for _ in range(3)]
    first, second = start(ports, **odd), start(ports)
    until(lambda: message in second.difference and message in first.difference, second)
    assert second.difference.isprintable()
    assert not first.refusal + second.refusal
    hosts = [second, start(ports)]
    assert_exchange(hosts, mesh_of(hosts))
    until(lambda: message in first.refusal, first)
    assert not any(each.refusal for each in hosts)
    assert not first.statuses()


@pytest.mark.filterwarnings("ignore:.*multi-threaded")
def test_a_forked_process_holds_none_of_the_connections(start):
    hosts = [start([port]) for port in [reserve_port()] * 2]
    meshes = mesh_of(hosts)
    if not (child := os.fork()):
        ends = (end for each in psutil.Process().net_connections() for end in (each.laddr, each.raddr) if end)
        os._exit(any(end.port == hosts[0].port for end in ends))
    assert os.waitpid(child, 0)[1] == 0
    assert_exchange(hosts, meshes)


def test_a_value_that_only_one_host_has_is_no_difference(start):
    port = reserve_port()
    hosts = [start([port]), start([port], job={**JOB, "an argument of a newer torch": "False"})]
    assert_exchange(hosts, mesh_of(hosts))


def test_a_caller_without_a_certificate_gets_no_answer(start):
    import grpc

    from pushreduce.communication.encrypted.certificates import HOST_NAME, certificates_for

    host = start([port := reserve_port()])
    trusting = grpc.ssl_channel_credentials(certificates_for(SECRET.encode()).authority)
    options = [("grpc.ssl_target_name_override", HOST_NAME), ("grpc.enable_http_proxy", 0)]
    hello = neighbours.encode(neighbours.replace(host._neighbours.own, name="0"))
    with grpc.secure_channel(f"127.0.0.1:{port}", trusting, options) as channel:
        call = channel.stream_stream(f"/{streams._SERVICE}/{streams._METHOD}")
        with pytest.raises(grpc.RpcError) as raised:
            next(call(iter([hello]), timeout=30))
    assert raised.value.code() == grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize(
    ("lane", "data"), [("rounds", b"\xc1"), ("control", bytes((1 << 20) + 1))], ids=["bad", "long"]
)
def test_a_host_that_sends_nonsense_is_left_out_and_the_others_go_on(start, lane, data):
    *hosts, bad = [start([port]) for port in [reserve_port()] * 3]
    until(
        lambda: all(bad._neighbours.link_to(each.name) and bad.name in each.statuses() for each in hosts), bad
    )
    for each in hosts:
        streams.event_loop().call_soon_threadsafe(bad._neighbours.link_to(each.name).send, lane, data)
    until(lambda: not any(bad.name in each.statuses() for each in hosts), bad)
    assert_exchange(hosts, mesh_of(hosts))
    assert not any(each.refusal for each in hosts)


def test_a_host_is_found_at_the_second_address_of_its_name(start, monkeypatch):
    first = start([port := reserve_port()])
    monkeypatch.setattr(neighbours.addresses, "resolve_all", lambda _: ["127.0.0.2", "127.0.0.1"])
    monkeypatch.setenv("PUSHREDUCE_PORT", str(reserve_port()))
    hosts = [first, start([port])]
    assert_exchange(hosts, mesh_of(hosts))


def test_a_host_that_is_silent_for_four_seconds_stays(start):
    hosts = [start([port]) for port in [reserve_port()] * 2]
    mesh_of(hosts)

    async def is_kept_after(seconds):
        own = hosts[0]._neighbours
        own.patience_seconds = 1.0
        own._hosts[hosts[1].name].heard_at = time.monotonic() - seconds
        own.beat(has_stood_still=False)
        return bool(own.heard())

    assert [streams.run(is_kept_after(each)) for each in (4.3, 20.0)] == [True, False]
