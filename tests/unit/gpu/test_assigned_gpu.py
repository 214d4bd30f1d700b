"""Under `pushreduce run`, each process sees one GPU, whatever its index on the host."""

import os
from types import SimpleNamespace

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from torch import nn

from pushreduce import DistributedOptimizer, patches
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices import assigned_gpu, host_memory
from pushreduce.communication.runtime.launch import AGENT_VARIABLE
from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.fixture
def environment(monkeypatch):
    monkeypatch.setattr(os, "environ", {**os.environ, AGENT_VARIABLE: "{}", "CUDA_VISIBLE_DEVICES": "GPU-b"})
    return os.environ


@pytest.mark.parametrize(("visible", "index"), [("GPU-b", 0), ("0,1", 1), ("", 3), ("-1", 3)])
def test_the_index_of_a_device_is_among_the_visible_ones(environment, visible, index):
    environment["CUDA_VISIBLE_DEVICES"] = visible
    assert assigned_gpu.device_index(3) == index
    del environment[AGENT_VARIABLE]
    assert assigned_gpu.device_index(3) == 3


def test_set_device_takes_this_processs_local_rank_and_no_other(environment, monkeypatch):
    monkeypatch.setattr(patches, "_installed", {})
    monkeypatch.setattr(patches, "_undoers", [])

    def body(communicator, gpu):
        assigned_gpu.accept_local_rank(2)
        for each in (0, 2, "cuda:2", torch.device("cuda", 2)):
            torch.cuda.set_device(each)
        with pytest.raises(RuntimeError, match="invalid device ordinal"):
            torch.cuda.set_device(1)

    run_on_fake_gpus(SimulatedCluster(1), body)


@pytest.mark.parametrize(
    ("assigned", "visible", "per_host", "is_refused"),
    [("01", "00", 2, True), ("01", "01", 2, False), ("00", "00", 2, False), ("01", "00", 1, False)],
    ids=["changed", "kept", "shared on purpose", "two agents on one machine"],
)
def test_only_processes_that_share_a_gpu_by_accident_are_refused(
    environment, monkeypatch, assigned, visible, per_host, is_refused
):
    def body(communicator, gpu):
        def assigned_to_rank():
            environment["CUDA_VISIBLE_DEVICES"] = visible[gpu.scheduler.running]
            return assigned[gpu.scheduler.running]

        def properties(_):
            return SimpleNamespace(uuid=visible[gpu.scheduler.running])

        monkeypatch.setattr(assigned_gpu, "_assigned", assigned_to_rank)
        monkeypatch.setattr(torch.cuda, "get_device_properties", properties)
        model = nn.Linear(2, 2).to(CUDA)
        plain = torch.optim.SGD(model.parameters())
        try:
            DistributedOptimizer(plain, model, "allreduce", communicator=communicator).finish()
        except UsageError as error:
            return str(error)
        return ""

    messages = run_on_fake_gpus(SimulatedCluster(2, ranks_per_host=per_host), body)
    if is_refused:
        assert all("CUDA_VISIBLE_DEVICES from '1' to '0'" in each for each in messages)
    else:
        assert messages == ["", ""]


@pytest.mark.parametrize(("given", "used"), [({}, "lo"), ({"NCCL_SOCKET_IFNAME": "eth1"}, "eth1")])
def test_nccl_within_a_host_stays_on_loopback_by_default(environment, given, used):
    environment.pop("NCCL_SOCKET_IFNAME", None)
    environment.update(given)
    host_memory.nccl_among(0, 2, torch.distributed.HashStore(), CUDA)
    assert environment["NCCL_SOCKET_IFNAME"] == used


def test_accelerate_gives_ddp_the_gpu_and_keeps_the_processs_index():
    from pushreduce.integrations.accelerate import _wrap_on_own_gpu

    accelerator = SimpleNamespace(device=CUDA, state=SimpleNamespace(local_process_index=1))
    assert _wrap_on_own_gpu(lambda self: self.state.local_process_index, accelerator) == CUDA.index
    assert accelerator.state.local_process_index == 1
