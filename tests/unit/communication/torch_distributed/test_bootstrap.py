"""Tests how ranks find their store and each other, and which addresses they choose."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import torch.distributed as dist
from ports import reserve_port

from pushreduce.communication.runtime.launch import Launch, StartupError, read_launch
from pushreduce.communication.torch_distributed.bootstrap import (
    Greeting,
    choose_addresses,
    exchange_greetings,
    first_slurm_host,
    is_elastic,
    open_store,
    store_address,
)


def greeting(host="a", route=None, chosen="", nonce="", **interfaces):
    by_address = {"127.0.0.1": "lo"} | {address: name for name, address in interfaces.items()}
    return Greeting(nonce, host, host, by_address, chosen, route)


def test_ranks_of_one_machine_listen_only_on_loopback():
    rank = greeting(route=("10.0.0.1", "10.0.0.1"), chosen="eth0", eth0="10.0.0.1")
    assert choose_addresses([rank, rank]) == ["127.0.0.1"] * 2


def test_the_store_of_one_machine_listens_only_on_loopback(monkeypatch):
    port = reserve_port()
    for name, value in {"MASTER_ADDR": "localhost", "MASTER_PORT": port, "LOCAL_WORLD_SIZE": 2}.items():
        monkeypatch.setenv(name, str(value))
    server, _ = open_store(Launch(2, 2, 0, "WORLD_SIZE"), 60)
    client, _ = open_store(Launch(2, 2, 1, "WORLD_SIZE"), 60)
    server.set("key", "value")
    assert client.get("key") == b"value"
    listening = [each.laddr for each in psutil.Process().net_connections("tcp") if each.status == "LISTEN"]
    assert [address.ip for address in listening if address.port == port] == ["127.0.0.1"]


def test_the_jobs_address_wins_over_the_first_one_of_a_chosen_interface():
    def host(number):
        interfaces = {f"203.0.113.{number}": "eth0", f"10.0.0.{number}": "eth0"}
        return Greeting("", str(number), str(number), interfaces, "eth0", (f"10.0.0.{number}", "10.0.0.1"))

    assert choose_addresses([host(1), host(2)]) == ["10.0.0.1", "10.0.0.2"]


def test_hosts_use_the_vpn_through_which_they_reach_a_first_host_whose_name_is_loopback_there():
    first = greeting("a", ("127.0.0.1", "127.0.1.1"), eth0="192.168.1.5", wg0="10.8.0.1")
    second = greeting("b", ("10.8.0.2", "10.8.0.1"), eth0="192.168.1.5", wg0="10.8.0.2")
    assert choose_addresses([first, first, second]) == ["10.8.0.1", "10.8.0.1", "10.8.0.2"]


def test_the_users_interface_wins_and_a_wrong_one_is_named():
    first = greeting("a", ("10.0.0.1", "10.0.0.1"), "ib0", eth0="10.0.0.1", ib0="10.1.0.1")
    second = greeting("b", ("10.0.0.2", "10.0.0.1"), "ib0", eth0="10.0.0.2", ib0="10.1.0.2")
    assert choose_addresses([first, second]) == ["10.1.0.1", "10.1.0.2"]
    for wrong in ("ib1", "lo"):
        with pytest.raises(StartupError, match=f"GLOO_SOCKET_IFNAME is {wrong} on b, .* one of eth0"):
            choose_addresses([first, greeting("b", second.route, wrong, eth0="10.0.0.2")])


def test_a_first_host_behind_nat_is_told_to_use_a_vpn():
    first = greeting("a", ("127.0.0.1", "127.0.0.1"), eth0="192.168.1.5")
    with pytest.raises(StartupError, match=r"^a has no address .* VPN"):
        choose_addresses([first, greeting("b", ("10.0.0.2", "203.0.113.7"), eth0="10.0.0.2")])


def test_a_restart_in_the_same_store_ignores_the_earlier_ranks():
    store = dist.HashStore()

    def attempt(name, size):
        sent = [greeting(nonce=f"{name} {rank}") for rank in range(size)]
        with ThreadPoolExecutor(size) as pool:
            jobs = [Launch(size, size, rank, "WORLD_SIZE") for rank in range(size)]
            results = list(pool.map(lambda job: exchange_greetings(store, job, sent[job.rank], 60), jobs))
        assert [greetings for _, greetings in results] == [sent] * size
        assert not results[0][0].check(["used"])
        results[0][0].set("used", name)
        assert all(part.get("used") == name.encode() for part, _ in results)

    for name, size in [("first", 3), ("second", 3), ("third", 2)]:
        attempt(name, size)


def test_a_rank_that_never_starts_is_named():
    with pytest.raises(StartupError, match=r"not all 3 ranks .*missing: 1, 2\)"):
        exchange_greetings(dist.HashStore(), Launch(3, 3, 0, "WORLD_SIZE"), greeting(), 0.05)


@pytest.mark.parametrize(
    ("nodes", "first"),
    [("a", "a"), ("a,b", "a"), ("node[01-04,07],gpu1", "node01"), ("r[1,3]n[08-12]-ib,x[1-2]", "r1n08-ib")],
)
def test_the_first_slurm_host(nodes, first):
    assert first_slurm_host(nodes) == first


def test_under_srun_each_step_has_its_own_port_on_the_first_host():
    def address(**more):
        variables = {"SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_NODELIST": "n[3-4]", "SLURM_JOB_ID": "7"} | more
        return store_address(read_launch(variables, on_terminal=False), variables)

    assert address()[0] == "n3"
    assert len({address(), address(SLURM_STEP_ID="1"), address(SLURM_JOB_ID="8")}) == 3
    assert address(MASTER_ADDR="10.0.0.1", MASTER_PORT="1234") == ("10.0.0.1", 1234)
    with pytest.raises(StartupError, match="MASTER_PORT is 'auto'"):
        address(MASTER_PORT="auto")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--nnodes=2:4", True),
        ("--nnodes 1:2 x.py", True),
        ("--nnodes 2", False),
        ("--nnodes=2:2", False),
        ("", False),
    ],
)
def test_an_elastic_torchrun_is_recognised(arguments, expected):
    assert is_elastic(arguments.split()) == expected
