"""The user's list of hosts to join, and the job's secret."""

import pytest

from pushreduce.communication.encrypted import addresses
from pushreduce.communication.encrypted.addresses import (
    Address,
    parse_hosts,
    read_secret,
    take_place,
)


@pytest.mark.parametrize("text", ["node0,node1", " Node0, node1,\r\n", "node0 node1", "node0:29600,node1"])
def test_a_list_may_be_typed_in_several_ways(text):
    assert parse_hosts(text) == [Address("node0", 29600), Address("node1", 29600)]


def test_labels_are_the_entries_as_they_are_typed():
    entries = ["10.8.0.2:29601", "[fd00::3]", "[fd00::3]:7", "a.example"]
    assert [each.label for each in parse_hosts(",".join(entries))] == entries


@pytest.mark.parametrize(
    "text", ["", ",", "a:0", "a:70000", "tcp://a", "fd00::3", "a;b", "a,a:29600", "-a", "x" * 10**6]
)
def test_other_text_is_refused_in_one_short_line(text):
    with pytest.raises(ValueError, match=r"^[^\n]{,120}list of hosts to join[^\n]{,170}$"):
        parse_hosts(text)


@pytest.mark.parametrize("saved", ["0123456789abcdef", "\ufeff0123456789abcdef\r\n"])
def test_a_secret_from_a_file_equals_the_typed_one(saved, monkeypatch):
    monkeypatch.setenv("PUSHREDUCE_SECRET", saved)
    assert read_secret() == b"0123456789abcdef"


def test_a_short_secret_is_refused_without_being_shown(monkeypatch):
    monkeypatch.setenv("PUSHREDUCE_SECRET", "hunter2")
    with pytest.raises(ValueError, match="at least 16 characters") as raised:
        read_secret()
    assert "hunter2" not in str(raised.value)


class Ports:
    def __init__(self):
        self.taken = []

    def listen(self, address):
        if address in self.taken and address.port:
            return None
        self.taken.append(address)
        return address.port or 40000


def test_hosts_on_one_machine_take_the_listed_ports_in_turn_and_then_any():
    listed, ports = parse_hosts("localhost:1,localhost:2"), Ports()
    assert [take_place(listed, ports.listen)[1] for _ in range(3)] == [*listed, None]
    assert ports.taken == [Address("127.0.0.1", each) for each in (1, 2, 0)]


@pytest.mark.parametrize(("given", "entry"), [("2", Address("localhost", 2)), ("3", None)])
def test_a_given_port_decides_among_the_entries_of_this_machine(monkeypatch, given, entry):
    monkeypatch.setenv("PUSHREDUCE_PORT", given)
    found = take_place(parse_hosts("localhost:1,localhost:2"), Ports().listen)
    assert found == (Address("127.0.0.1", int(given)), entry)


@pytest.fixture
def behind_router(monkeypatch):
    monkeypatch.setattr(addresses, "resolve", {"node0": "127.0.1.1", "far": "192.0.2.1"}.get)
    monkeypatch.setattr(addresses, "_is_own", lambda ip: ip.startswith("127."))
    monkeypatch.setattr(addresses, "_route_to", lambda _: "192.168.0.5")
    monkeypatch.setattr(addresses.socket, "gethostname", lambda: "Attic")


@pytest.mark.parametrize(
    ("hosts", "given", "port", "entry"),
    [
        ("far:40123", "", 29600, None),
        ("far:40123", " 8888\r", 8888, None),
        ("far,node0:7", "", 7, Address("node0", 7)),
        ("far,attic", "", 29600, Address("attic", 29600)),
    ],
)
def test_a_host_that_the_list_does_not_show_by_its_address_listens_on_all(
    behind_router, monkeypatch, hosts, given, port, entry
):
    monkeypatch.setenv("PUSHREDUCE_PORT", given)
    assert take_place(parse_hosts(hosts), (ports := Ports()).listen) == (Address("192.168.0.5", port), entry)
    assert ports.taken == [Address("::", port)]


@pytest.mark.parametrize(
    ("hosts", "given", "message"),
    [
        ("node1", "", "knows no way to node1"),
        ("far", "http", "set it to a port number"),
        ("far", "7", "7 is taken"),
    ],
)
def test_a_host_that_cannot_listen_says_why(behind_router, monkeypatch, hosts, given, message):
    monkeypatch.setenv("PUSHREDUCE_PORT", given)
    with pytest.raises(ValueError, match=message):
        take_place(parse_hosts(hosts), lambda _: None)
