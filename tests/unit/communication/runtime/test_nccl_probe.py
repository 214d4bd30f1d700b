"""NCCL is used only if it works on all ranks, and only inside the VPN. The ranks are threads, and NCCL is a mock."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from pushreduce.communication.runtime.devices import host_memory, nccl, nccl_probe
from pushreduce.communication.torch_distributed.groups import Groups

RANKS = range(3)


@pytest.mark.slow_except("job-*", "host-hang-*", "host-error-*", "auto-shared-*")
@pytest.mark.parametrize(
    ("fault", "note"),
    [
        ("", None),
        ("hang", "NCCL did not answer within 0.2 s"),
        ("error", "no route"),
        ("sum", "NCCL gave a wrong result on rank 1"),
        ("version", "NCCL refuses mixed versions"),
        (
            "shared",
            "two ranks share a GPU, which NCCL refuses: start one rank per GPU, and in a script call "
            "torch.cuda.set_device(pushreduce.local_rank())",
        ),
    ],
)
@pytest.mark.parametrize("caller", ["job", "host", "auto"])
def test_all_ranks_fall_back_if_nccl_fails_on_one(fault, note, caller, monkeypatch):
    notes, created, own = [], [], threading.local()

    class Nccl:
        Options = SimpleNamespace

        def __init__(self, store, rank, size, options):
            self.fault, self.aborted = fault if rank == 1 else "", threading.Event()
            self.abort = self.aborted.set
            created.append(self)

        def allreduce(self, values):
            if self.fault == "error":
                raise RuntimeError("no route")
            values.mul_(1 if self.fault == "sum" else len(RANKS))
            return SimpleNamespace(wait=self.aborted.wait if self.fault == "hang" else lambda: None)

        def broadcast(self, values, root):
            return SimpleNamespace(wait=values.zero_)

    def properties(device):
        return SimpleNamespace(uuid=0 if fault == "shared" else own.rank)

    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(dist, "ProcessGroupNCCL", Nccl, raising=False)
    for name in ("set_device", "Stream", "stream"):
        monkeypatch.setattr(torch.cuda, name, nullcontext)
    monkeypatch.setattr(torch.cuda, "get_device_properties", properties)
    monkeypatch.setattr(nccl, "version", lambda: f"2.{own.rank if fault == 'version' else 0}")
    monkeypatch.setattr(nccl, "announce_fallback", lambda route, problem: notes.append(problem))
    monkeypatch.setattr(nccl_probe, "_SECONDS_TO_ANSWER", 0.2 if fault == "hang" else 60)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    gpu, barrier = SimpleNamespace(type="cuda"), threading.Barrier(len(RANKS), timeout=60)
    monkeypatch.setattr(host_memory, "open_store", lambda _: store.clone())
    monkeypatch.setattr(host_memory.shutdown, "before_shut_down", lambda _: None)
    monkeypatch.setattr(torch, "full", lambda *each, device, full=torch.full, **more: full(*each, **more))

    def open_group(rank):
        """Returns None if the rank does without NCCL."""
        own.rank = rank
        host = host_memory.HostMemory(rank, len(RANKS), barrier=barrier.wait, allgather=None)
        if caller == "job":
            return Groups(dist.PrefixStore("job", store), rank, "127.0.0.1").nccl("x", RANKS, gpu)
        if caller == "auto":
            obstacle = host.obstacle_to_averages(gpu, 0)
            notes.extend([obstacle] if obstacle and rank == 0 else [])
            return None if obstacle else "nccl"
        devices = host.on_devices(SimpleNamespace(device=gpu))
        if isinstance(devices._group, Nccl):
            return devices._group
        devices.sum_in_place(values := torch.ones(2))
        assert values.tolist() == [len(RANKS)] * 2
        return None

    with ThreadPoolExecutor(len(RANKS)) as pool:
        groups = list(pool.map(open_group, RANKS, timeout=100))
    assert [note in each.replace("local rank", "rank") for each in notes] == ([True] if fault else [])
    assert [each is None for each in groups] == [bool(fault)] * len(RANKS)
    assert all(each.aborted.wait(60) for each in created if each not in groups)


SOCKETS = {"NCCL_NET": "Socket", "NCCL_IB_DISABLE": "1"}


@pytest.mark.parametrize(
    ("variables", "other_has_tunnel", "expected"),
    [
        ({"NCCL_SOCKET_IFNAME": "=wg0"}, False, SOCKETS),
        ({"NCCL_SOCKET_IFNAME": "zt"}, False, SOCKETS),
        ({"NCCL_SOCKET_IFNAME": "=eth0"}, True, SOCKETS),
        ({"UCX_NET_DEVICES": "wg0"}, False, SOCKETS | {"NCCL_SOCKET_IFNAME": "=wg0"}),
        ({"NCCL_SOCKET_IFNAME": "=eth0"}, False, {}),
        ({"NCCL_SOCKET_IFNAME": "^lo,wg0"}, False, {}),
        ({"NCCL_SOCKET_IFNAME": "=wg0", "NCCL_IB_DISABLE": "0"}, False, {}),
        ({}, False, {}),
    ],
)
def test_a_tunnel_keeps_nccl_off_infiniband(variables, other_has_tunnel, expected, monkeypatch, tmp_path):
    for name, kind in {"eth0": 1, "wg0": 65534, "zt0": 1}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "type").write_text(f"{kind}\n")
    (tmp_path / "zt0" / "tun_flags").touch()
    with monkeypatch.context() as patch:
        patch.setattr(nccl, "_INTERFACES", tmp_path)
        patch.setattr(os, "environ", dict(variables))
        assert nccl.stay_in_vpn(lambda own: [own, other_has_tunnel], ()) == expected
        assert os.environ == variables | expected
