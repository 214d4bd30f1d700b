"""The user's list of hosts to join, and the job's secret."""

import pytest

from pushreduce.communication.torch_distributed.live import addresses
from pushreduce.communication.torch_distributed.live.addresses import (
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


def test_hosts_on_one_machine_take_the_listed_ports_in_turn_and_then_any():
    with addresses.listen_at(Address("127.0.0.1", 0)) as a, addresses.listen_at(Address("127.0.0.1", 0)) as b:
        listed = [Address("localhost", each.getsockname()[1]) for each in (a, b)]
    listeners, entries = zip(*(take_place(listed) for _ in range(3)), strict=True)
    assert entries == (*listed, None)
    assert {each.getsockname()[0] for each in listeners} == {"127.0.0.1"}
    for each in listeners:
        each.close()


def test_a_name_that_only_leads_to_loopback_is_refused(monkeypatch):
    monkeypatch.setattr(addresses, "resolve", {"node0": "127.0.1.1"}.get)
    with pytest.raises(ValueError, match=r"node0 stands for 127\.0\.1\.1 here.*list IP addresses"):
        take_place(parse_hosts("node0"))
    with pytest.raises(ValueError, match="knows no way to node1"):
        take_place(parse_hosts("node1"))
