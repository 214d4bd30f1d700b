"""Lets every simulated host apply FSDP2 over a mesh of one rank, on a CPU or on its fake GPU."""

from contextlib import contextmanager

import torch
import torch.distributed as dist
from fake_device import CUDA
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from pushreduce.algorithms.worker.sharding import shards
from pushreduce.communication.runtime.devices.nccl import HOST_GROUP


@contextmanager
def mesh_of_one_rank():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield DeviceMesh.from_group(dist.new_group([0], group_desc=HOST_GROUP), "cpu")
    finally:
        dist.destroy_process_group()


class Weights(nn.ParameterList):
    def forward(self):
        raise AssertionError("the tests set the gradients")


def sharded(tensors, mesh, gpu):
    """Returns a list of sharded parameters. Torch takes the fake GPU for a CPU, so the shards move there afterwards."""
    model = fully_shard(Weights(tensors), mesh=mesh)
    for each in model if gpu else ():
        each._local_tensor = shards.local_part(each).to(CUDA)
    return model


def like(parameter, values):
    """Returns the values as a gradient of the parameter."""
    values = values.to(shards.local_part(parameter).device)
    if not isinstance(parameter, DTensor):
        return values
    with torch.no_grad():
        return DTensor.from_local(values, parameter.device_mesh, parameter.placements)
