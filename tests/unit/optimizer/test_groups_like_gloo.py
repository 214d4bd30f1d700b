"""The parts of a script's process groups that can be checked without a launcher."""

import os
from datetime import timedelta
from functools import partial

import psutil
import pytest
import torch
import torch.distributed as dist

from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.mpi.startup import mpi_settings
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.torch_distributed.communicator import TIME_LIMIT_VARIABLE
from pushreduce.optimizer.collectives import tensors
from pushreduce.run.ddp import time_limits, torch_group

SMALLEST = 2.0**-24


@pytest.mark.parametrize("num_ranks", [2, 3])
@pytest.mark.parametrize("largest", [1.0, 60000.0])
def test_a_large_float16_sum_keeps_its_smallest_and_largest_values(num_ranks, largest):
    def body(communicator):
        values = torch.zeros(1 << 17, dtype=torch.float16)
        if communicator.rank == 0:
            values[:2] = torch.tensor([SMALLEST, largest])
        return tensors.reduce(coordinator_of(communicator), "sum", values, "sum")[:3].tolist()

    for total in SimulatedCluster(num_ranks).run(body):
        assert total == pytest.approx([SMALLEST, largest, 0.0], rel=1e-3, abs=0)


def test_the_longest_timeout_counts_unless_the_user_has_set_a_limit(monkeypatch):
    monkeypatch.setattr(os, "environ", {mpi_settings.TIME_LIMIT_VARIABLE: "5"})
    monkeypatch.setattr(time_limits, "_lengthened", set())
    monkeypatch.setattr(time_limits, "settings_made", {})
    for hours in (1, 3, 2):
        time_limits.allow_waits_of(timedelta(hours=hours))
    assert os.environ == {TIME_LIMIT_VARIABLE: "10800", mpi_settings.TIME_LIMIT_VARIABLE: "5"}


def test_a_scripts_gloo_group_listens_on_the_jobs_address_and_not_the_interfaces_first(monkeypatch):
    def listening():
        return {each.laddr for each in psutil.Process().net_connections("tcp") if each.status == "LISTEN"}

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    create = partial(torch_group._create_gloo, "127.0.0.2", dist.ProcessGroupGloo.__init__)
    monkeypatch.setattr(dist.ProcessGroupGloo, "__init__", lambda *words, **named: create(*words, **named))
    before = listening()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert {address.ip for address in listening() - before} == {"127.0.0.2"}
    finally:
        dist.destroy_process_group()
