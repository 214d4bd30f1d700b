"""The device mesh of a host's ranks. Unlike a slice of a two-dimensional mesh, its size may differ between hosts."""

from __future__ import annotations

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from pushreduce import torch_private
from pushreduce.algorithms.base.group import group_of
from pushreduce.communication.interface.agreement import AgreedError, agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.devices.host_memory import open_store
from pushreduce.engine.sharding import HOST_GROUP

_BACKENDS = {"cpu": "gloo", "cuda": "cpu:gloo,cuda:nccl"}


def new_host_mesh(communicator: Communicator, device_type: str) -> DeviceMesh:
    """Returns a one-dimensional mesh of this host's ranks. It is collective.

    Torch needs a default process group for a mesh. If there is none, that of the host's ranks becomes the default.

    Raises:
        ValueError: On all ranks, if the ranks of a host cannot form a group on such devices.
    """
    hosts = build_on_all(communicator, lambda: group_of(communicator).split_by_host(communicator))
    host, own = hosts.host, hosts.host_of_rank[communicator.rank]

    def check() -> str:
        if not communicator.is_real:
            raise ValueError("FSDP needs a process for each rank, which a simulation lacks: remove --fsdp")
        if device_type not in _BACKENDS:
            raise ValueError(f'a host cannot shard over devices of type {device_type!r}: use "cuda" or "cpu"')
        return device_type

    if len(set(agree(communicator, check))) > 1:
        raise AgreedError("some ranks ask for a mesh of GPUs and others for one of CPUs: use one kind on all")
    store, backend = build_on_all(communicator, lambda: open_store(host)), _BACKENDS[device_type]
    if not dist.is_initialized():
        dist.init_process_group(backend, store=store, rank=host.rank, world_size=host.size)
    ranks = [rank for rank, each in enumerate(hosts.host_of_rank) if each == own]
    if dist.get_world_size() != communicator.size:
        ranks = list(range(host.size))
    group = torch_private.new_group_with_store(ranks, backend, store, HOST_GROUP)
    return DeviceMesh.from_group(group, device_type)
