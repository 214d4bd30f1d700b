"""A script for torchrun that registers pushreduce's communication hook, in the scenarios that its arguments name.

Each scenario trains the same model with plain DDP and with the hook. Every rank saves the results in `rank<N>.pt`.
"""

import copy
import io
import signal
import sys
import threading
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from pushreduce import CompressionState, compression_hook

NUM_STEPS = 8
SMALL_BUCKETS = {"bucket_cap_mb": 0.01}
WITHOUT_HOOK = None


class Model(nn.Module):
    """Has a convolution in channels_last, matrices, a scalar, and a layer in another dtype."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.convolution = nn.Conv2d(8, 16, 3).to(memory_format=torch.channels_last)
        self.hidden = nn.ModuleList(nn.Linear(64, 64) for _ in range(3))
        self.gain = nn.Parameter(torch.tensor(1.0))
        self.head = nn.Linear(64, 16, dtype=torch.float64)

    def forward(self, images):
        values = self.convolution(images).flatten(1)
        for layer in self.hidden:
            values = self.run(layer, values).tanh()
        return self.head(self.gain * values.double())

    def run(self, layer, values):
        return layer(values)


def wrapped(model, bits, **options):
    wrapper = DistributedDataParallel(model, **options)
    if bits is not WITHOUT_HOOK:
        wrapper.state = CompressionState(bits, options.get("process_group"))
        wrapper.register_comm_hook(wrapper.state, compression_hook)
    return wrapper


def losses(wrapper, count=NUM_STEPS, context=nullcontext):
    generator = torch.Generator().manual_seed(dist.get_rank())
    for _ in range(count):
        images = torch.randn(16, 8, 4, 4, generator=generator)
        with context():
            yield (wrapper(images) - images[:, 0].flatten(1)).square().mean()


def flat(tensors):
    return torch.cat([each.detach().to_dense().flatten().double() for each in tensors if each is not None])


def train(wrapper, steps=None):
    optimizer = torch.optim.SGD(wrapper.parameters(), 0.1)
    start = flat(wrapper.parameters())
    for loss in steps or losses(wrapper):
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    gradients = flat(each.grad for each in wrapper.parameters())
    return {"start": start, "end": flat(wrapper.parameters()), "gradients": gradients}


def compared(run, widths=(32, 4)):
    return {bits: run(bits) for bits in (WITHOUT_HOOK, *widths)}


def widths():
    return compared(lambda bits: train(wrapped(Model(), bits, **SMALL_BUCKETS)), ("auto", 32, 16, 8, 4, 3, 2))


def bucket_views():
    return compared(lambda bits: train(wrapped(Model(), bits, gradient_as_bucket_view=True, **SMALL_BUCKETS)))


def under_autocast():
    """Also runs the backward pass under autocast, which must not reach the hook's arithmetic."""

    def run(bits):
        wrapper = wrapped(Model(), bits, **SMALL_BUCKETS)
        return train(wrapper, losses(wrapper, context=lambda: torch.autocast("cpu")))

    return compared(run)


class Checkpointed(Model):
    def run(self, layer, values):
        return checkpoint(layer, values, use_reentrant=True)


def joining():
    """The ranks have unequal numbers of batches, and a backward pass has further passes inside it."""

    def run(bits):
        wrapper = wrapped(Checkpointed(), bits, **SMALL_BUCKETS)
        with wrapper.join():
            result = train(wrapper, losses(wrapper, NUM_STEPS + 3 * dist.get_rank()))
        return {"start": result["start"], "end": flat(wrapper.parameters())}

    return compared(run, ("auto", 32, 4))


def static_graph():
    """DDP marks no bucket of the first pass as the last, and later skips the last one inside a checkpoint's pass."""

    class Unfinished(Checkpointed):
        def forward(self, images):
            values = images.flatten(1)[:, :64].requires_grad_()
            for layer in self.hidden:
                values = self.run(layer, values).tanh()
            return self.head(values.double())

    options = {"static_graph": True, "skip_all_reduce_unused_params": True, **SMALL_BUCKETS}
    return compared(lambda bits: train(wrapped(Unfinished(), bits, **options)))


def skipped_last_bucket():
    def run(bits):
        model = nn.Sequential(Model())
        model.unused = nn.Parameter(torch.ones(64, 64))  # The first parameter is in the last bucket.
        options = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
        return train(wrapped(model, bits, **options, **SMALL_BUCKETS))

    return compared(run)


def sparse():
    class WithEmbedding(Model):
        def __init__(self):
            super().__init__()
            self.embedding = nn.Embedding(50, 16, sparse=True)

        def forward(self, images):
            return super().forward(images) + self.embedding(images[:, 0, 0, 0].abs().mul(10).long())

    return compared(lambda bits: train(wrapped(WithEmbedding(), bits)))


def retrying():
    """An error ends a backward pass after some buckets have left, and the script wraps its model again."""

    def fail(_):
        raise MemoryError

    def run(bits):
        first = wrapped(Model(), bits, **SMALL_BUCKETS)
        start = train(first)["start"]
        with first.module.convolution.weight.register_hook(fail), suppress(MemoryError):
            next(losses(first)).backward()
        second = DistributedDataParallel(first.module, **SMALL_BUCKETS)
        first._remove_autograd_hooks()
        if bits is not WITHOUT_HOOK:
            second.register_comm_hook(first.state, compression_hook)
        return train(second) | {"start": start}

    return compared(run)


def compiled():
    def run(bits):
        torch.compiler.reset()
        return train(torch.compile(wrapped(Model(), bits), backend="aot_eager"))

    return compared(run)


def subgroup():
    """All ranks but the first train together. That one trains alone."""
    groups = [dist.new_group([0]), dist.new_group(range(1, dist.get_world_size()))]
    own = groups[min(dist.get_rank(), 1)]
    return compared(lambda bits: train(wrapped(Model(), bits, process_group=own)))


def without_gloo():
    """The hook connects as it does beside NCCL, which leaves it the tensors in host memory."""
    from pushreduce.communication.torch_distributed import group_averaging

    backends_of = group_averaging.backends_of
    group_averaging.backends_of = lambda group: {"cuda": "nccl"}
    results = compared(lambda bits: train(wrapped(Model(), bits, **SMALL_BUCKETS)), ("auto", 4))
    group_averaging.backends_of = backends_of
    return results


def overflow():
    """The last rank overflows once, in a layer of the last bucket only."""

    def run(bits):
        wrapper = wrapped(Model(), bits, **SMALL_BUCKETS)
        scales = []
        is_last = dist.get_rank() == dist.get_world_size() - 1
        wrapper.module.convolution.weight.register_hook(
            lambda gradient: gradient * torch.inf if is_last and len(scales) == 3 else gradient
        )
        optimizer = torch.optim.SGD(wrapper.parameters(), 0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024)
        start = flat(wrapper.parameters())
        for loss in losses(wrapper):
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())
        return {"start": start, "end": flat(wrapper.parameters()), "scales": scales}

    return compared(run, (32, 16, 8, 4))


def unused_in_turns():
    """Returns how far a layer's summed gradients and mean residual are from DDP's sum. No rank uses it in odd steps."""

    class Alternating(nn.ModuleList):
        def forward(self, step):
            return sum(layer(torch.eye(64)) for layer in self[: 2 - step % 2])

    def run(bits):
        wrapper = wrapped(Alternating(nn.Linear(64, 64, bias=False) for _ in range(2)), bits, **options)
        generator = torch.Generator().manual_seed(dist.get_rank())
        total = torch.zeros(64, 64)
        for step in range(NUM_STEPS):
            wrapper.zero_grad()
            wrapper(step).mul(torch.randn(64, 64, generator=generator)).sum().backward()
            gradient = wrapper.module[1].weight.grad
            assert (gradient is None) == bool(step % 2)
            total += 0 if gradient is None else gradient
        return wrapper, total

    options = {"find_unused_parameters": True}
    _, expected = run(WITHOUT_HOOK)
    wrapper, total = run(8)
    residual = wrapper.state.state_dict()["residuals"][1].clone()
    dist.all_reduce(residual)
    return float((total + residual / dist.get_world_size() - expected).abs().max())


def saving():
    """Returns the gradients of one pass after each way of saving the state. Rank 0's state is also given to all."""
    first = wrapped(Model(), 8, **SMALL_BUCKETS)
    train(first)
    torch.save(first.state.state_dict(), file := io.BytesIO())
    of_rank_0 = [first.state]
    dist.broadcast_object_list(of_rank_0, 0)

    def loaded(state):
        file.seek(0)
        state.load_state_dict(torch.load(file))
        return state

    def after_one_pass(state):
        wrapper = DistributedDataParallel(Model())
        wrapper.register_comm_hook(state, compression_hook)
        return train(wrapper, losses(wrapper, 1))["gradients"]

    running = wrapped(Model(), 8)
    train(running)
    running.state.load_state_dict(of_rank_0[0].state_dict())
    other_model = DistributedDataParallel(nn.Linear(4, 4))
    other_model.register_comm_hook(copy.deepcopy(first.state), compression_hook)
    error = ""
    try:
        other_model(torch.ones(4)).sum().backward()
    except (ValueError, RuntimeError) as raised:
        error = str(raised)
    return {
        "new": after_one_pass(CompressionState(8)),
        "loaded": after_one_pass(loaded(CompressionState(8))),
        "copied": after_one_pass(copy.deepcopy(first).state),
        "residuals after loading rank 0's": flat(running.state.state_dict()["residuals"].values()),
        "error": error,
    }


def in_distributed_checkpoint():
    """Returns the residuals before and after, and whether a checkpoint from before the ranks' own keys opens."""
    wrapper, resumed = wrapped(Model(), 4), CompressionState(4)
    train(wrapper, losses(wrapper, 2))
    dcp.save({"hook": wrapper.state}, checkpoint_id="checkpoint")
    dcp.load({"hook": resumed}, checkpoint_id="checkpoint")
    earlier = {key: wrapper.state.state_dict()[key] for key in ("position", "shapes", "residuals")}
    dcp.save({"hook": earlier}, checkpoint_id="earlier")
    planner = dcp.DefaultLoadPlanner(allow_partial_load=True)
    dcp.load({"hook": CompressionState(4)}, checkpoint_id="earlier", planner=planner)
    return [flat(state.state_dict()["residuals"].values()) for state in (wrapper.state, resumed)]


def resuming_many_buckets():
    """Returns how many residuals come back, where the first pass has several buckets and dtypes."""
    counts = []
    for options in ({"static_graph": True}, {"find_unused_parameters": True}):
        first, second = (wrapped(Model(), 4, **options, **SMALL_BUCKETS) for _ in range(2))
        train(first, losses(first, 3))
        second.state.load_state_dict(saved := first.state.state_dict())
        for loss in losses(second, 1):
            (0 * loss).backward()  # The residuals of zero gradients wait.
        loaded = second.state.state_dict()["residuals"]
        counts.append(
            sum(each.any() and each.equal(loaded[place]) for place, each in saved["residuals"].items())
        )
    return counts


def in_wrappers():
    """Torch's wrapper for float16 is inside one that waits for each bucket's future."""

    def waiting(state, bucket):
        (future := fp16_compress_wrapper(compression_hook)(state, bucket)).wait()
        return future

    def run(bits):
        wrapper = DistributedDataParallel(Model(), find_unused_parameters=True, **SMALL_BUCKETS)
        if bits is not WITHOUT_HOOK:
            wrapper.register_comm_hook(CompressionState(bits), waiting)
        return train(wrapper)

    return compared(run, ("auto", 16, 2))


def calling_in_pass():
    """From the second step on, rank 0 calls another group after its last bucket, and the others before theirs."""
    other = dist.new_group(timeout=timedelta(seconds=60))

    def run(bits):
        wrapper = wrapped(Model(), bits, **SMALL_BUCKETS)
        start = train(wrapper, losses(wrapper, 1))["start"]

        def steps():
            for loss in losses(wrapper):
                if dist.get_rank() > 0:
                    loss.register_hook(lambda _: dist.barrier(other))
                yield loss

        def before_forward(_, arguments):
            if dist.get_rank() == 0:
                arguments[0].requires_grad_().register_hook(lambda _: dist.barrier(other))

        wrapper.module.register_forward_pre_hook(before_forward)
        return train(wrapper, steps()) | {"start": start}

    return compared(run, ("auto", 32, 4))


def joining_with_unused():
    """DDP makes a call of its own after the last bucket, which a rank without batches reaches only after its hook."""

    def run(bits):
        wrapper = wrapped(Model(), bits, find_unused_parameters=True, **SMALL_BUCKETS)
        start = flat(wrapper.parameters())
        with wrapper.join():
            if dist.get_rank() > 0:
                train(wrapper)
        return {"start": start, "end": flat(wrapper.parameters())}

    return compared(run, ("auto", 4))


def on_two_hosts():
    """The last rank has a host of its own, which the hook finds."""
    from pushreduce.communication.torch_distributed import bootstrap

    own_greeting = bootstrap.own_greeting
    host = str(dist.get_rank() == dist.get_world_size() - 1)
    bootstrap.own_greeting = lambda store_host: replace(own_greeting(store_host), machine=host)
    results = compared(lambda bits: train(wrapped(Model(), bits, **SMALL_BUCKETS)), ("auto", 16, 2))
    bootstrap.own_greeting = own_greeting
    return results


def figures():
    wrapper = wrapped(Model(), 4)
    state = wrapper.state
    before = state.current_bits, state.bytes_sent, state.seconds_waited
    train(wrapper)
    bits_per_weight = 8 * state.bytes_sent / NUM_STEPS / len(flat(wrapper.parameters()))
    return before, (state.current_bits, bits_per_weight, state.seconds_waited)


def machinery():
    """Returns what the hook has left in this process."""
    before = signal.getsignal(signal.SIGTERM), sys.excepthook
    wrapper = wrapped(Model(), 4)
    train(wrapper)
    return {
        "has_same_handlers": before == (signal.getsignal(signal.SIGTERM), sys.excepthook),
        "threads": sorted({thread.name for thread in threading.enumerate()}),
        "has_engine": "pushreduce.optimizer.process" in sys.modules,
    }


def failing():
    """Returns the error of rank 0, which takes a step more than the others, in a group with a short timeout."""
    group = dist.new_group()
    wrapper = wrapped(Model(), 4, process_group=group)
    train(wrapper)
    wrapper.state._averager._link.control.timeout = timedelta(seconds=0.1)
    error = ""
    try:
        train(wrapper, losses(wrapper, int(dist.get_rank() == 0)))
    except RuntimeError as raised:
        error = str(raised)
    dist.barrier()
    return error


def unequal_bits():
    try:
        train(wrapped(Model(), 4 if dist.get_rank() == 0 else 8))
    except (ValueError, RuntimeError) as raised:
        return str(raised)


def leaving():
    """The other ranks exit while rank 0 waits for their gradients."""
    wrapper = wrapped(Model(), 4)
    train(wrapper, losses(wrapper, NUM_STEPS + (dist.get_rank() == 0)))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    results = {name: globals()[name]() for name in sys.argv[1:]}
    torch.save(results, f"rank{dist.get_rank()}.pt")
    dist.destroy_process_group()
