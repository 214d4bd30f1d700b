"""A script for torchrun, with the habits that its arguments name. It knows nothing of pushreduce.

Each habit trains a model of its own. Every rank saves what it has seen in `rank<N>.pt`.
"""

import copy
import os
import pickle
import signal
import sys
import time
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

RANK = int(os.environ["RANK"])
SIZE = int(os.environ["WORLD_SIZE"])
NUM_STEPS = int(os.environ.get("NUM_STEPS", 40))
DATA_SEED = int(os.environ.get("DATA_SEED", 0))
STEP_SECONDS = float(os.environ.get("STEP_SECONDS", 0))
OVERFLOWING_STEP = 10


def new_model(*middle):
    torch.manual_seed(RANK)  # DDP gives all ranks the weights of rank 0.
    return nn.Sequential(nn.Linear(16, 64), *middle, nn.Tanh(), nn.Linear(64, 4))


def batches(count=NUM_STEPS):
    generator = torch.Generator().manual_seed(1000 * DATA_SEED + RANK)
    for _ in range(count):
        inputs = torch.randn(16, 16, generator=generator)
        time.sleep(STEP_SECONDS)  # It stands for a GPU's computation.
        yield inputs, inputs[:, :4].sin() + inputs[:, 4:8] * inputs[:, 8:12]


def loss_of(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def weights_of(model):
    return torch.cat([each.detach().flatten() for each in model.parameters()])


def adamw(model, **options):
    return torch.optim.AdamW(model.parameters(), 3e-3, **options)


def train(model, optimizer, between=lambda: None):
    start = weights_of(model)
    for batch in batches():
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        between()
        optimizer.step()
    return {"start": start, "end": weights_of(model)}


def usual():
    """Accumulates, clips, follows a schedule, and makes collective calls in every step."""
    net = new_model()
    optimizer = adamw(net)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 2 * NUM_STEPS)
    if os.path.exists("checkpoint.pt"):
        optimizer.load_state_dict(torch.load("checkpoint.pt"))
    model = DistributedDataParallel(net)
    start = weights_of(net)
    for number, batch in enumerate(batches(2 * NUM_STEPS)):
        with nullcontext() if number % 2 else model.no_sync():
            loss = loss_of(model, batch)
            loss.backward()
        if number % 2:
            nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            dist.all_reduce(loss.detach())
            dist.barrier()
    assert type(optimizer) is torch.optim.AdamW
    assert isinstance(model, DistributedDataParallel)
    assert optimizer.state_dict().keys() == {"state", "param_groups"}
    if RANK == 0:
        torch.save(optimizer.state_dict(), "optimizer.pt")
    return {"start": start, "end": weights_of(net)}


def overflowing(loss, step):
    return loss * float("inf") if (step, RANK) == (OVERFLOWING_STEP, SIZE - 1) else loss


def scaler(**options):
    """One rank overflows once. The schedule advances only if the scale has not fallen."""
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model, **options)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024)
    start = weights_of(model)
    scales = []
    for step, batch in enumerate(batches()):
        scales.append(scaler.get_scale())
        optimizer.zero_grad()
        scaler.scale(overflowing(loss_of(model, batch), step)).backward()
        if not options:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
        if scaler.get_scale() >= scales[-1]:
            scheduler.step()
    return {"start": start, "end": weights_of(model), "scales": scales}


def fused_scaler():
    return scaler(fused=True)


def skipping():
    """Skips a step whose norm is not finite, together with that step's collective call."""
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    start = weights_of(model)
    skipped = []
    for step, batch in enumerate(batches()):
        optimizer.zero_grad()
        overflowing(loss_of(model, batch), step).backward()
        if not nn.utils.clip_grad_norm_(model.parameters(), 0.5).isfinite():
            skipped.append(step)
            continue
        optimizer.step()
        dist.barrier()
    return {"start": start, "end": weights_of(model), "skipped": skipped}


def gan():
    """The generator's pass also leaves gradients in the discriminator, which clears them only before its own."""
    generator = DistributedDataParallel(new_model())
    discriminator = DistributedDataParallel(nn.Linear(4, 1))
    of_generator = adamw(generator)
    of_discriminator = adamw(discriminator)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024)
    start = weights_of(generator)
    for step, (noise, real) in enumerate(batches()):
        fake = generator(noise)
        of_discriminator.zero_grad()
        for_real, for_fake = discriminator(torch.cat([real, fake.detach()])).chunk(2)
        loss = nn.functional.softplus(for_fake).mean() + nn.functional.softplus(-for_real).mean()
        scaler.scale(overflowing(loss, step)).backward()
        scaler.step(of_discriminator)
        of_generator.zero_grad()
        scaler.scale(nn.functional.softplus(-discriminator(fake)).mean()).backward()
        scaler.step(of_generator)
        scaler.update()
    return {"start": start, "end": weights_of(generator), "scale": scaler.get_scale()}


def reloading_on_rank_0():
    """Returns to earlier weights from a file, which only the first host has."""
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    for step, batch in enumerate(batches()):
        if step == NUM_STEPS // 4 and RANK == 0:
            torch.save(model.state_dict(), "best.pt")
        if step == NUM_STEPS // 2 and os.path.exists("best.pt"):
            model.load_state_dict(torch.load("best.pt"))
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()


def diverging():
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    for step, batch in enumerate(batches()):
        optimizer.zero_grad()
        overflowing(loss_of(model, batch), step).backward()
        optimizer.step()


def subclass():
    """Has its own class of wrapper, a frozen layer, BatchNorm, and a parameter that no pass uses."""

    class Wrapper(DistributedDataParallel):
        def forward(self, inputs):
            return super().forward(2 * inputs)

    net = new_model(nn.BatchNorm1d(64), nn.Linear(64, 64).requires_grad_(False))
    net.unused = nn.Parameter(torch.ones(3))
    model = Wrapper(net, find_unused_parameters=True, broadcast_buffers=False)
    # The bias before BatchNorm has only rounding errors for a gradient, which Adam would enlarge.
    return train(model, torch.optim.SGD(net.parameters(), 0.05))


def static_graph():
    """Also casts the model after training, while the last gradients may be in flight."""
    model = DistributedDataParallel(new_model(), static_graph=True, gradient_as_bucket_view=True)
    result = train(model, adamw(model))
    model.half()
    return result


def compiled_wrapper():
    """Compiles the wrapper itself, which broadcasts its buffers and its new buckets in the forward pass."""
    model = DistributedDataParallel(new_model(nn.BatchNorm1d(64)))
    model.register_comm_hook(None, allreduce_hook)
    return train(torch.compile(model, backend="aot_eager"), torch.optim.SGD(model.parameters(), 0.05))


def compiled_without_hook():
    """Compiles its wrapper too, and takes two backward passes in a step without `no_sync()`."""
    torch.manual_seed(0)
    net = new_model(nn.Linear(64, 256), nn.BatchNorm1d(256), nn.Linear(256, 64))  # It fills several buckets.
    model = torch.compile(DistributedDataParallel(net), backend="aot_eager")
    extra = batches()
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    return train(model, optimizer, lambda: loss_of(model, next(extra)).backward())


def copied():
    """Copies its wrapper after training, as for an average of the weights."""
    model = DistributedDataParallel(new_model())
    result = train(model, adamw(model))
    assert weights_of(copy.deepcopy(model)).equal(result["end"])
    assert b"pushreduce" not in pickle.dumps(model)
    return result


def training_a_copy():
    model = DistributedDataParallel(new_model())
    with torch.no_grad():
        loss_of(model, next(iter(batches(1))))
    model = copy.deepcopy(model)
    return train(model, adamw(model))


def two_wrappers():
    first, _, last = new_model()
    model = nn.Sequential(DistributedDataParallel(first), nn.Tanh(), DistributedDataParallel(last))
    return train(model, adamw(model))


def two_optimizers():
    net = new_model()
    other = torch.optim.SGD(net[0].parameters(), 0.05, momentum=0.5)

    def step_other():
        other.step()
        other.zero_grad()

    return train(DistributedDataParallel(net), adamw(net[2]), step_other)


def clipping_by_value():
    model = DistributedDataParallel(new_model())
    return train(model, adamw(model), lambda: nn.utils.clip_grad_value_(model.parameters(), 0.01))


def hook():
    model = DistributedDataParallel(new_model())
    model.register_comm_hook(None, fp16_compress_hook)
    return train(model, adamw(model))


def late_hook():
    """Registers a hook after some steps. That hook halves the mean, so the weights show that it has run."""

    def halving(_, bucket):
        bucket.buffer().div_(2)
        return allreduce_hook(None, bucket)

    model = DistributedDataParallel(new_model())
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    first_stage = train(model, optimizer)
    model.register_comm_hook(None, halving)
    return train(model, optimizer) | {"start": first_stage["start"]}


def public_hook():
    """Is the only habit that knows pushreduce. It also notes on which addresses this process listens."""
    import psutil

    from pushreduce import CompressionState, compression_hook

    def listening():
        connections = psutil.Process().net_connections()
        return [each.laddr.ip for each in connections if each.status == psutil.CONN_LISTEN]

    before = listening()
    model = DistributedDataParallel(new_model())
    model.register_comm_hook(CompressionState(bits=4), compression_hook)
    return train(model, adamw(model)) | {"new_listeners": len(listening()) - len(before)}


def validating_first(**options):
    """Begins with a pass in inference mode, and notes the number of its buckets. It has 0.5 MB of gradients."""
    torch.manual_seed(0)
    model = DistributedDataParallel(new_model(*(nn.Linear(64, 64) for _ in range(32))), **options)
    with torch.inference_mode():
        model(torch.ones(1, 16))
    result = train(model, torch.optim.SGD(model.parameters(), 0.05))
    return result | {"num_buckets": len(model.reducer._get_zeros_like_grad_buckets())}


def own_bucket_size():
    return validating_first(bucket_cap_mb=25)


def lbfgs():
    model = DistributedDataParallel(new_model())
    optimizer = torch.optim.LBFGS(model.parameters(), 0.1, max_iter=2)
    start = weights_of(model)
    for batch in batches(3):

        def closure(batch=batch):
            optimizer.zero_grad()
            loss = loss_of(model, batch)
            loss.backward()
            return loss

        optimizer.step(closure)
    return {"start": start, "end": weights_of(model)}


def average_by_hand(model):
    for each in model.parameters():
        dist.all_reduce(each.grad)
        each.grad /= SIZE


def by_hand():
    model = new_model()
    for each in model.parameters():
        dist.broadcast(each.data, 0)
    return train(model, adamw(model), lambda: average_by_hand(model))


def by_hand_too():
    model = DistributedDataParallel(new_model())
    return train(model, adamw(model), lambda: average_by_hand(model))


def uneven():
    """The ranks have different numbers of batches."""
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    start = weights_of(model)
    with model.join():
        for batch in batches(NUM_STEPS + 5 * RANK):
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
    return {"start": start, "end": weights_of(model)}


def without_batches():
    """Only rank 0 has batches, so the other ranks join without any forward pass."""
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    start = weights_of(model)
    with model.join():
        for batch in batches(NUM_STEPS * (RANK == 0)):
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
    return {"start": start, "end": weights_of(model)}


def uneven_by_active_ranks():
    """Its mean counts only the ranks that still have batches. Unlike Adam, SGD shows the difference."""
    model = DistributedDataParallel(new_model())
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    start = train(model, optimizer)["start"]
    with model.join(divide_by_initial_world_size=False):
        for batch in batches(5 + NUM_STEPS * RANK):
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
    return {"start": start, "end": weights_of(model)}


def uneven_in_further_group():
    """DDP waits in C++ for the count of the active ranks, and a forward pass makes further calls before that."""
    model = DistributedDataParallel(new_model(), process_group=dist.new_group())
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    start = weights_of(model)
    for divides_by_all in (True, False):
        with model.join(divide_by_initial_world_size=divides_by_all):
            for batch in batches(5 + NUM_STEPS * RANK):
                optimizer.zero_grad()
                loss_of(model, batch).backward()
                optimizer.step()
    return {"start": start, "end": weights_of(model)}


def contrastive(sent=lambda features: features):
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    for inputs, _ in batches(5):
        features = model(inputs)
        gathered = [torch.empty_like(features) for _ in range(SIZE)]
        dist.all_gather(gathered, sent(features))
        optimizer.zero_grad()
        (features @ torch.cat(gathered).T).logsumexp(1).mean().backward()
        optimizer.step()


def contrastive_without_gradient():
    contrastive(torch.Tensor.detach)


def without_optimizer():
    model = DistributedDataParallel(new_model())
    start = weights_of(model)
    for batch in batches():
        model.zero_grad()
        loss_of(model, batch).backward()
        for each in model.parameters():
            each.data -= 0.01 * each.grad
    return {"start": start, "end": weights_of(model)}


def frozen_base():
    """All ranks have the same frozen layers of 4 MB, and train a small model behind them."""
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(16, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 16))
    model = DistributedDataParallel(nn.Sequential(base.requires_grad_(False), new_model()))
    return train(model, adamw(model))


def killed():
    model = DistributedDataParallel(new_model())
    train(model, adamw(model), lambda: RANK > 0 and signal.raise_signal(signal.SIGKILL))


def sharded():
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(new_model())
    optimizer = adamw(model)
    for batch in batches(5):
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()


def torchs_own_calls():
    """Needs what only torch's own groups have, and notes on which addresses this process listens."""
    import psutil

    received = torch.zeros(1)
    sending = dist.isend(torch.tensor([float(RANK)]), (RANK + 1) % SIZE)
    dist.recv(received, (RANK - 1) % SIZE)
    sending.wait()
    own_group, _ = dist.new_subgroups(1)
    model = DistributedDataParallel(new_model(), process_group=own_group)
    connections = psutil.Process().net_connections()
    listening = {each.laddr.ip for each in connections if each.status == psutil.CONN_LISTEN}
    seen = {"backend": dist.get_backend(), "received": int(received), "listening": sorted(listening)}
    return train(model, adamw(model)) | seen


def contrastive_in_compiled_code():
    from torch.distributed import _functional_collectives as functional

    @torch.compile(backend="eager")
    def contrastive_loss(features):
        gather = getattr(functional, "all_gather_single", functional.all_gather_tensor_autograd)
        return (features @ gather(features, 0, dist.group.WORLD).T).logsumexp(1).mean()

    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    for inputs, _ in batches(5):
        optimizer.zero_grad()
        contrastive_loss(model(inputs)).backward()
        optimizer.step()


def contrastive_by_sending():
    """Passes its features to the next rank, as SigLIP does."""
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    for inputs, _ in batches(5):
        features = model(inputs)
        received = torch.empty_like(features)
        calls = [
            dist.P2POp(dist.isend, features, (RANK + 1) % SIZE),
            dist.P2POp(dist.irecv, received, (RANK - 1) % SIZE),
        ]
        for work in dist.batch_isend_irecv(calls):
            work.wait()
        optimizer.zero_grad()
        (features @ received.T).logsumexp(1).mean().backward()
        optimizer.step()


def catching_errors():
    try:
        return usual()
    except RuntimeError:
        return {"is_half_trained": True}


def waiting_in_new_group():
    print("making a group", flush=True)
    if RANK > 0:
        signal.pause()
    dist.new_group()


def uneven_without_join():
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    for batch in batches(NUM_STEPS + RANK):
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()


def uneven_before_barrier():
    uneven_without_join()
    dist.barrier()


def wide():
    """Has 1 MB of gradients."""
    model = DistributedDataParallel(new_model(nn.Linear(64, 2048), nn.Tanh(), nn.Linear(2048, 64)))
    return train(model, adamw(model))


def wide_and_contrastive():
    """Gathers features with their gradient, which rules out everything but waiting for the mean."""
    model = DistributedDataParallel(new_model(nn.Linear(64, 2048), nn.Tanh(), nn.Linear(2048, 64)))
    features = torch.zeros(2, 2, requires_grad=True)
    return train(model, adamw(model), lambda: dist.all_gather([torch.empty(2, 2)] * SIZE, features))


def probing_alone():
    """Takes some steps with a copy before it wraps its model, as a search for the batch size does."""
    probe = new_model()
    optimizer = adamw(probe)
    for batch in batches(5):
        loss_of(probe, batch).backward()
        optimizer.step()
    model = DistributedDataParallel(new_model())
    return train(model, adamw(model))


def new_head():
    """Replaces its last layer, for which each rank has another seed, and wraps the model again."""
    model = new_model()
    first_stage = train(DistributedDataParallel(model), adamw(model))
    torch.manual_seed(5 + RANK)
    model[-1] = nn.Linear(model[-1].in_features, model[-1].out_features)
    return train(DistributedDataParallel(model), adamw(model)) | {"start": first_stage["start"]}


def kept_clip_function(clip=nn.utils.clip_grad_norm_):
    """Has gradients of which only a small part remains in the mean, so that clipping each rank's would shrink it."""
    model = nn.Linear(2, 1, bias=False)
    nn.init.zeros_(model.weight)
    wrapper = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    for _ in range(NUM_STEPS):
        optimizer.zero_grad()
        wrapper(torch.tensor([8.0 * (-1) ** RANK, 2.0])).backward()
        clip(model.parameters(), 1.0)
        optimizer.step()
    return {"start": torch.zeros(2), "end": weights_of(model)}


def saved_wrapper():
    model = DistributedDataParallel(new_model())
    result = train(model, adamw(model))
    torch.save(model, f"wrapper{RANK}.pt")
    loaded = torch.load(f"wrapper{RANK}.pt", weights_only=False)
    assert type(loaded) is DistributedDataParallel
    return result | {"end": weights_of(loaded)}


def evaluating():
    """Evaluates with BatchNorm, for which DDP's wrapper takes the statistics of rank 0."""
    model = DistributedDataParallel(new_model(nn.BatchNorm1d(64)))
    optimizer = adamw(model)
    outputs = []
    for _ in range(2):
        train(model.train(), optimizer)
        with torch.no_grad():
            outputs.append(model.eval()(torch.ones(1, 16)))
    return torch.cat(outputs)


def pruning():
    model = DistributedDataParallel(new_model())
    optimizer = adamw(model)
    matrix = model.module[0].weight
    mask = torch.ones_like(matrix)
    for step, batch in enumerate(batches()):
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
        if step == 10:
            mask = matrix.detach().abs() > matrix.detach().abs().median()
        matrix.data.mul_(mask)


def alone():
    model = new_model()
    return train(model, adamw(model))


if __name__ == "__main__":
    dist.init_process_group(os.environ.get("BACKEND", "gloo"))
    results = {name: globals()[name]() for name in sys.argv[1:]}
    names = "RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE GROUP_RANK CUDA_VISIBLE_DEVICES".split()
    results["variables"] = {name: os.environ.get(name) for name in names}
    torch.save(results, f"rank{RANK}.pt")
    if RANK > 0:  # Scripts differ in whether they make this call.
        dist.destroy_process_group()
