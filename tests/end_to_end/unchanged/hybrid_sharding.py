"""A program for torchrun on four ranks, which trains with FSDP2 in several ways and saves each one's weights.

With the argument `bits`, it calls `compress_gradients` itself.
"""

import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch import nn
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.checkpoint import checkpoint as recomputed

BITS = int(sys.argv[1]) if sys.argv[1:] else None
dist.init_process_group("gloo")
RANK = dist.get_rank()
HYBRID = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
FLAT = init_device_mesh("cpu", (4,), mesh_dim_names=("replicate",))


class Model(nn.Module):
    def __init__(self, habit):
        super().__init__()
        self.habit = habit
        # An odd number of rows gives one shard padding.
        self.layers = nn.ModuleList([nn.Linear(96, 161), nn.Linear(161, 96), nn.Linear(96, 96)])
        self.scale = nn.Parameter(torch.ones(96))

    def forward(self, inputs, step):
        first, second, last = self.layers
        if self.habit in ("recomputed", "re-entrant"):
            hidden = recomputed(first, inputs.requires_grad_(), use_reentrant=self.habit == "re-entrant")
        else:
            hidden = first(inputs)
        hidden = second(hidden.tanh()) * self.scale
        for _ in range({"twice": 2, "unused": step % 2}.get(self.habit, 1)):
            hidden = last(hidden.tanh())
        return hidden


def build(habit):
    torch.manual_seed(0)
    model = Model(habit)
    types = {"bfloat16": (torch.bfloat16, torch.float32), "reduced in bfloat16": (torch.bfloat16, None)}
    types["float16"] = torch.float16, None
    policy = MixedPrecisionPolicy(*types.get(habit, ()))
    model.layers[1].bias.requires_grad_(habit != "frozen")
    for module in (*model.layers, model):
        if habit == "called early" and module is model:
            compress(model)
        if habit == "compiled" and module is not model:
            module.compile(backend="aot_eager")
        if habit == "replicate":
            replicate(module, mesh=FLAT)
        else:
            fully_shard(module, mesh=HYBRID, mp_policy=policy)
        if habit == "divide factor":
            module.set_gradient_divide_factor(3.0)
            module.set_force_sum_reduction_for_comms(True)
    if habit == "own hook":  # That module is the last to be reduced.
        model.layers[0].set_all_reduce_hook(lambda mean: mean.mul_(0.5))
    if habit != "called early":
        compress(model)
    return model


def compress(model):
    if BITS:
        import pushreduce

        pushreduce.compress_gradients(model, BITS)


def weights_of(model):
    return torch.cat([each.full_tensor().detach().flatten() for each in model.parameters()])


def train(habit):
    model = build(habit)
    start = weights_of(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    generator = torch.Generator().manual_seed(RANK)
    for step in range(6):
        optimizer.zero_grad(set_to_none=habit != "zeroed")
        for is_last in (False, True) if "accumulated" in habit else (True,):
            model.set_requires_gradient_sync(is_last or habit != "accumulated on each rank")
            if habit == "accumulated on each host":
                model.set_requires_all_reduce(is_last)
            inputs = torch.randn(64, 96, generator=generator)
            (model(inputs, step).float() - inputs.detach()).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if habit == "resumed" and step == 2:
            checkpoint.save(model.state_dict(), checkpoint_id="checkpoint")
            model = build(habit)
            checkpoint.load(model.state_dict(), checkpoint_id="checkpoint")
            optimizer = torch.optim.SGD(model.parameters(), 0.5)
    return weights_of(model) - start


def collectives(group):
    """Returns the results of calls that are large enough to go round a ring."""
    size = dist.get_world_size(group)
    own = torch.arange(size * 20_000.0) % 7 + RANK
    results = []
    for operation in ("SUM", "AVG", "MAX", "MIN", "PRODUCT"):
        results.append(torch.empty(20_000))
        dist.reduce_scatter_tensor(results[-1], own, getattr(dist.ReduceOp, operation), group)
    results.append(torch.empty(size * len(own)))
    dist.all_gather_into_tensor(results[-1], own, group)
    return torch.cat(results)


HABITS = (
    "plain, replicate, bfloat16, reduced in bfloat16, divide factor, accumulated, accumulated on each rank, "
    "accumulated on each host, zeroed, unused, frozen, twice, recomputed, re-entrant, compiled, resumed, "
    "float16, own hook, called early"
).split(", ")
three = dist.new_group([0, 2, 3])
results = {
    "changes": {habit: train(habit) for habit in HABITS},
    "calls": [collectives(group) for group in ([None] if RANK == 1 else [None, three])],
    "groups": [type(HYBRID.get_group(name)) is dist.ProcessGroup for name in ("replicate", "shard")],
}
torch.save(results, f"results-{RANK}.pt")
dist.destroy_process_group()
