"""The device mesh of a host's ranks. Unlike a slice of a two-dimensional mesh, its size may differ between hosts."""

from __future__ import annotations

from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from pushreduce import torch_private
from pushreduce.algorithms.base.group import group_of
from pushreduce.communication.interface.agreement import AgreedError, agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator, HostGroup
from pushreduce.communication.runtime.devices.host_memory import open_store
from pushreduce.communication.runtime.devices.nccl import HOST_GROUP
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds

_BACKENDS = {"cpu": "gloo", "cuda": "cpu:gloo,cuda:nccl"}


def new_host_mesh(communicator: Communicator, device_type: str) -> DeviceMesh:
    """Returns a one-dimensional mesh of this host's ranks. It is collective.

    Torch needs a default process group for a mesh. If there is none, that of the host's ranks becomes the default.

    Raises:
        ValueError: On all ranks, if the ranks of a host cannot form a group on such devices.
    """
    hosts = build_on_all(communicator, lambda: group_of(communicator).split_by_host(communicator))
    host = hosts.host
    own = hosts.host_of_rank[communicator.rank]

    def check() -> str:
        if not communicator.is_real:
            raise ValueError("FSDP needs a process for each rank, which a simulation lacks: remove --fsdp")
        if device_type not in _BACKENDS:
            raise ValueError(f'a host cannot shard over devices of type {device_type!r}: use "cuda" or "cpu"')
        return device_type

    if len(set(agree(communicator, check))) > 1:
        raise AgreedError("some ranks ask for a mesh of GPUs and others for one of CPUs: use one kind on all")
    if device_type == "cuda":
        agree(communicator, lambda: _check_gpus(host))
    store = build_on_all(communicator, lambda: open_store(host))
    backend = _BACKENDS[device_type]
    if not dist.is_initialized():
        dist.init_process_group(backend, store=store, rank=host.rank, world_size=host.size)
    ranks = [rank for rank, host in enumerate(hosts.host_of_rank) if host == own]
    if dist.get_world_size() != communicator.size:
        ranks = list(range(host.size))
    # Only this limit ends the wait of a rank that makes one of torch's collective calls alone.
    timeout = timedelta(seconds=time_limit_seconds()) or timedelta(days=365)
    group = torch_private.new_group_with_store(ranks, backend, store, HOST_GROUP, timeout)
    return DeviceMesh.from_group(group, device_type)


def _check_gpus(host: HostGroup) -> None:
    if obstacle := host.obstacle_to_averages(torch.device("cuda", torch.cuda.current_device()), 0):
        raise ValueError(f"a host cannot shard the model, because {obstacle}")
