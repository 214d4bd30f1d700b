"""Scenarios with plain PyTorch loops, written as for DDP or Horovod."""

import copy
import os
import time
import warnings
from contextlib import nullcontext

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import torchmetrics
from sides import RANK, SIZE, assert_same_on_all_ranks, compared, gather, main, only_pushreduce, weights
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import pushreduce
from pushreduce.communication.runtime import backend

INPUTS = torch.randn(96, 6, generator=torch.Generator().manual_seed(1))
TARGETS = (INPUTS[:, :3].sum(1) > 0).long()


def network(*middle):
    torch.manual_seed(RANK)  # all ranks must begin at rank 0's weights
    return nn.Sequential(nn.Linear(6, 8), *middle, nn.Tanh(), nn.Linear(8, 2))


def batch(step, rank=RANK, length=4):
    rows = torch.randint(len(INPUTS), (length,), generator=torch.Generator().manual_seed(100 * step + rank))
    return INPUTS[rows], TARGETS[rows]


def loss_of(model, step, rank=RANK, length=4):
    inputs, targets = batch(step, rank, length)
    return nn.functional.cross_entropy(model(inputs), targets)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)


class Setup:
    """The documented differences from DDP: the wrapper, the owner of `no_sync`, and `consensus()` around evaluation."""

    def __init__(self, side, model, optimizer, **for_ddp):
        if side.is_ddp:
            self.model, self.optimizer = DistributedDataParallel(model, **for_ddp), optimizer
            self.no_sync, self.consensus = self.model.no_sync, nullcontext
        else:
            self.model, self.optimizer = (
                model,
                pushreduce.DistributedOptimizer(optimizer, model, **side.keywords),
            )
            self.no_sync, self.consensus = self.optimizer.no_sync, self.optimizer.consensus

    def weights(self):
        with self.consensus():
            return weights(getattr(self.model, "module", self.model))

    def train(self, steps):
        for step in steps:
            self.optimizer.zero_grad()
            loss_of(self.model, step).backward()
            self.optimizer.step()


def summed(value):
    total = value.detach().clone()
    dist.all_reduce(total)
    return total


@compared
def clipping_logging_evaluation_and_saving(side):
    model = network(nn.BatchNorm1d(8))
    run = Setup(side, model, torch.optim.AdamW(model[2:].parameters(), lr=0.01))
    loader = DataLoader(data := TensorDataset(INPUTS, TARGETS), 8, sampler=DistributedSampler(data))
    scheduler = torch.optim.lr_scheduler.OneCycleLR(run.optimizer, 0.05, total_steps=2 * len(loader))
    accuracy, logged = torchmetrics.Accuracy("multiclass", num_classes=2), []
    for epoch in range(2):
        loader.sampler.set_epoch(epoch)
        for inputs, targets in loader:
            model.zero_grad(set_to_none=epoch == 0)
            loss = nn.functional.cross_entropy(outputs := run.model(inputs), targets)
            logged.append(summed(loss))
            loss.backward()
            if RANK == 0:
                logged.append(model[0].weight.grad.norm())
            logged += [nn.utils.clip_grad_norm_(model.parameters(), 0.2), summed(loss)]
            run.optimizer.step()
            scheduler.step()
            accuracy.update(outputs, targets)
        with run.consensus(), torch.no_grad():
            logged += [accuracy.compute(), run.model.eval()(INPUTS)]
            if RANK == 0:
                safetensors.torch.save_model(model, side.folder / "model.safetensors")
        run.model.train()
    dist.barrier()
    return {"logged": logged, "saved": safetensors.torch.load_file(side.folder / "model.safetensors")}


@compared
def accumulation_with_an_evaluation_in_the_middle(side):
    model = network()
    run, logged = Setup(side, model, sgd(model)), []
    for step in range(6):
        for part in range(3):
            with run.no_sync() if part < 2 and step % 2 else nullcontext():
                loss_of(run.model, 3 * step + part).backward()
            logged.append(model[0].weight.grad.clone())
            if part == 1 and step > 2:
                with run.consensus(), torch.no_grad():
                    logged.append(model(INPUTS))
        nn.utils.clip_grad_value_(model.parameters(), 0.3)
        run.optimizer.step()
        for parameter in model.parameters():
            parameter.grad.data.zero_()
    return {"logged": logged, "weights": run.weights()}


@compared
def an_overflow_on_one_rank(side):
    model = network()
    run, scales = Setup(side, model, sgd(model)), []
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=3)
    for step in range(8):
        run.optimizer.zero_grad()
        scaler.scale(loss_of(run.model, step) * (torch.inf if (step, RANK) == (2, 1) else 1.0)).backward()
        if step % 3:
            scaler.unscale_(run.optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(run.optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    return {"scales": scales, "weights": run.weights()}


@compared
def rank_0_saves_and_all_resume_or_roll_back(side):
    model = network()
    run = Setup(side, model, torch.optim.Adam(model.parameters(), lr=0.01))
    run.train(range(4))
    if RANK == 0:
        torch.save([model.state_dict(), run.optimizer.state_dict()], side.folder / "checkpoint.pt")
    dist.barrier()
    other = network()
    resumed = Setup(side, other, torch.optim.Adam(other.parameters(), lr=0.5))
    run.train(range(4, 7))
    for each, net in ((run, model), (resumed, other)):
        model_state, optimizer_state = torch.load(side.folder / "checkpoint.pt")
        each.optimizer.load_state_dict(optimizer_state)
        net.load_state_dict(model_state)
        each.train(range(7, 10))
    return {"rolled back": run.weights(), "resumed": resumed.weights(), "state": optimizer_state["state"]}


class Unusual(nn.Module):
    """Tied weights, activation checkpointing, a frozen layer, and a buffer that affects training."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.third = nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 6)
        self.last = nn.Linear(6, 2).requires_grad_(False)
        self.tied = nn.Linear(6, 6, bias=False)
        self.tied.weight = self.first.weight
        self.register_buffer("centre", torch.zeros(6))

    def forward(self, inputs):
        hidden = self.tied(self.first(inputs - self.centre).tanh())
        self.centre.lerp_(inputs.mean(0), 0.5)
        for layer in (self.second, self.third):
            hidden = checkpoint(layer, hidden, use_reentrant=True).tanh()
        return self.last(hidden)


@compared
def an_unusual_model(side):
    model = Unusual()
    run = Setup(side, model, sgd(model))
    run.train(range(5))
    if (
        not side.is_ddp and run.optimizer.name == "allreduce"
    ):  # There is one average per step, despite three backward passes.
        assert run.optimizer.algorithm.stats.messages == 5
    safetensors.torch.save_model(model, side.folder / f"{RANK}.safetensors")
    dist.barrier()
    return safetensors.torch.load_file(side.folder / "0.safetensors")


class WithHiddenBuffer(nn.Sequential):
    """A model whose buffer is not saved, and changes without an increase of its version counter."""

    def __init__(self):
        super().__init__(nn.Linear(6, 6), nn.Linear(6, 2))
        self.register_buffer("centre", torch.zeros(6), persistent=False)

    def forward(self, inputs):
        outputs = super().forward(inputs - self.centre)
        self.centre.data.add_(inputs.mean(0))
        return outputs


@compared
def a_buffer_that_changes_unseen(side):
    model = WithHiddenBuffer()
    run = Setup(side, model, sgd(model))
    run.train(range(5))
    return run.weights()


@only_pushreduce
def a_hook_of_the_optimizer_sees_each_ranks_own_buffer(side):
    for after in (False, True):
        read_a_buffer_in_a_hook(side, after)


def read_a_buffer_in_a_hook(side, after):
    model, seen = network(), []
    model.register_buffer("own", torch.zeros(()))
    model.register_forward_hook(lambda module, _, output: (module.own.fill_(RANK), output)[1])
    optimizer = sgd(model)
    register = optimizer.register_step_post_hook if after else optimizer.register_step_pre_hook
    register(lambda *_: seen.append(model.own.item()))
    run = Setup(side, model, optimizer)
    run.train(range(3))
    assert seen == [RANK] * 3
    assert model.own == 0
    run.weights()


def counting_network():
    """Returns a model in which each rank counts in another element. The counts have the same sum on all ranks."""
    model = network()
    model.register_buffer("counts", torch.zeros(SIZE, dtype=torch.int64))
    model.register_buffer("scale", torch.ones(2).to(torch.float8_e4m3fn), persistent=False)
    model.register_forward_hook(lambda module, _, output: (module.counts[RANK].add_(1), output)[1])
    return model


def warnings_about_buffers(caught):
    return [str(each.message) for each in caught if "step() replaces" in str(each.message)]


@only_pushreduce
def a_step_that_replaces_a_ranks_buffer_is_reported(side):
    model = counting_network()
    model.counts.fill_(10**9)
    run = Setup(side, model, sgd(model))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run.train(range(3))
    messages = warnings_about_buffers(caught)
    assert len(messages) == (RANK > 0)
    assert all("(counts)" in each and "_ddp_params_and_buffers_to_ignore" in each for each in messages)
    run.weights()


@only_pushreduce
def both_remedies_give_the_sum_of_a_buffer_without_a_warning(side):
    for is_local in (False, True):
        model = counting_network()
        model._ddp_params_and_buffers_to_ignore = ["counts"] * is_local
        run = Setup(side, model, sgd(model))
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for step in range(3):
                loss_of(model, step).backward()
                if is_local:
                    run.optimizer.step()
                dist.all_reduce(model.counts)
                assert model.counts.tolist() == [1] * SIZE
                model.counts.zero_()
                if not is_local:
                    run.optimizer.step()
        assert not warnings_about_buffers(caught)
        run.weights()


@compared
def a_buffer_changes_unseen_but_keeps_its_sum(side):
    model = network()
    model.register_buffer("order", torch.arange(6.0), persistent=False)
    model.register_forward_pre_hook(lambda module, inputs: inputs[0] * module.order)
    model.register_forward_hook(
        lambda module, _, output: (module.order.data.copy_(module.order.roll(RANK + 1)), output)[1]
    )
    run = Setup(side, model, sgd(model))
    run.train(range(5))
    return run.weights()


@compared
def the_script_averages_running_statistics(side):
    """timm does so after each epoch, which reveals the statistics of all ranks."""
    model = network(nn.BatchNorm1d(8), nn.Tanh(), nn.BatchNorm1d(8, momentum=None))
    run = Setup(side, model, torch.optim.SGD(model.parameters(), lr=0.01))
    for epoch in range(2):
        run.train(range(6 * epoch, 6 * epoch + 6))
        for name, buffer in model.named_buffers():
            if "running" in name:
                dist.all_reduce(buffer)
                buffer.div_(SIZE)
    return run.weights()


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.heads = nn.ModuleList(nn.Linear(6, 2) for _ in range(3))
        self.head = 0

    def forward(self, inputs):
        return self.heads[self.head](inputs)


@compared
def unused_parameters(side):
    model = TwoHeads()
    run = Setup(side, model, sgd(model), find_unused_parameters=True)
    for step in range(6):
        model.head = (step * RANK) % 2
        run.train([step])
    return run.weights()


@compared
def writes_between_steps(side):
    model = network()
    run = Setup(side, model, sgd(model))
    average, logged = copy.deepcopy(model), []
    for step in range(6):
        run.train([step])
        model[0].weight.data.clamp_(-0.3, 0.3)
        model[0].bias.data = model[0].bias.data.clamp(-0.1, 0.1)
        with torch.no_grad():
            for slow, fast in zip(average.parameters(), model.parameters(), strict=True):
                slow.lerp_(fast, 1.0 if step == 0 else 0.5)
            backup = weights(model)
            model.load_state_dict(average.state_dict())
            logged.append(summed(model(INPUTS)))
            if step != 3:
                model.load_state_dict(backup)
    return {"logged": logged, "weights": run.weights()}


@compared
def a_list_of_optimizers(side):
    model = network()
    matrices = [each for each in model.parameters() if each.dim() == 2]
    others = [each for each in model.parameters() if each.dim() < 2]
    optimizers = [torch.optim.RMSprop(matrices, lr=0.01), torch.optim.AdamW(others, lr=0.02)]
    run = Setup(side, model, optimizers)
    for step in range(6):
        model.zero_grad()
        loss_of(run.model, step).backward()
        for optimizer in optimizers if side.is_ddp else [run.optimizer]:
            optimizer.step()
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    return run.weights()


@compared
def collectives_of_torch_distributed(side):
    # Torch 2.10 has only the second name of each pair.
    all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
    reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
    own, results = torch.arange(2.0 * SIZE) + RANK, {}
    for name in ("SUM", "MAX", "MIN", "PRODUCT"):
        for dtype in (torch.float32, torch.int64):
            dist.all_reduce(result := own.to(dtype, copy=True), getattr(dist.ReduceOp, name))
            results[f"{name} {dtype}"] = result
    dist.all_reduce(large := torch.full((100_000,), float(RANK)), async_op=True).wait()
    dist.all_reduce(transposed := (torch.arange(100_000.0) * RANK).view(1000, 100).t())
    dist.reduce(only_at_root := torch.full((100_000,), RANK + 1.0), 0)
    results["large"] = [transposed[:, ::100], only_at_root[:2] if RANK == 0 else None]
    dist.broadcast(broadcast := own.bfloat16(), SIZE - 1)
    dist.reduce(reduced := own.clone(), 1)
    dist.all_gather(gathered := [torch.empty_like(own) for _ in range(SIZE)], own)
    all_gather_single(joined := torch.empty(SIZE * len(own)), own)
    dist.gather(own, at_root := [torch.empty_like(own) for _ in range(SIZE)] if RANK == 0 else None)
    dist.scatter(scattered := torch.empty(2), list(own.split(2)) if RANK == 1 else None, 1)
    reduce_scatter_single(part := torch.empty(2), own)
    dist.all_to_all_single(exchanged := torch.empty_like(own), own)
    dist.broadcast_object_list(objects := [{"from": RANK}, "x" * 1000 * RANK], 1)
    dist.all_reduce(in_group := own.clone(), group=dist.new_group(backend="gloo"))
    tensors = [large, broadcast, gathered, joined, at_root, scattered, part, exchanged, in_group]
    return results | {"tensors": tensors, "objects": objects, "reduced": reduced if RANK == 1 else None}


def on_one_process(model, batches_of_step, steps):
    """Returns the weights after training on all ranks' batches.

    `batches_of_step` returns tuples of (step, rank, length, weight).
    """
    model, optimizer = (model := copy.deepcopy(model)), sgd(model)
    for step in steps:
        optimizer.zero_grad()
        for *which, weight in batches_of_step(step):
            (weight * loss_of(model, *which)).backward()
        optimizer.step()
    return weights(model)


@only_pushreduce
def uneven_work_that_ddp_does_not_allow(side):
    """Ranks differ in their backward passes, in their numbers of samples, or in their numbers of steps."""
    kinds = {
        "passes": lambda step, rank: [(10 * step + k, rank, 4, 1.0) for k in range(1 + rank * (step > 1))],
        "samples": lambda step, rank: [(step, rank, 4 + 3 * rank * (step > 1), 1.0)],
        "steps": lambda step, rank: [(step, rank, 4, 1.0)] * (step < 3 + 2 * rank),
    }
    for kind, batches in kinds.items():

        def of_all(step, kind=kind, batches=batches):
            lists = [own for rank in range(SIZE) if (own := batches(step, rank))]
            total = sum(own[0][2] for own in lists)
            return [(*each[:3], own[0][2] / total) for own in lists for each in own]

        model = network()
        optimizer = pushreduce.DistributedOptimizer(sgd(model), model, "allreduce")
        expected = on_one_process(model, of_all, range(5))
        for step in range(5):
            if own := batches(step, RANK):
                optimizer.zero_grad()
                for *which, _ in own:
                    (8 * loss_of(model, *which)).backward()
                for parameter in model.parameters():
                    parameter.grad.data.div_(8)  # as GradScaler unscales
                optimizer.step(num_samples=own[0][2])
        assert pushreduce.mean(1.0) == 1.0
        optimizer.finish()
        torch.testing.assert_close(weights(model), expected, msg=lambda text, kind=kind: f"{kind}: {text}")
        optimizer.close()


@only_pushreduce
def sync_batchnorm_equals_one_process(side):
    model = nn.SyncBatchNorm.convert_sync_batchnorm(network(nn.BatchNorm1d(8)))
    optimizer = pushreduce.DistributedOptimizer(sgd(model), model, "allreduce")
    reference = network(nn.BatchNorm1d(8))
    reference.load_state_dict(model.state_dict())
    plain = sgd(reference)
    for step in range(4):
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()
        plain.zero_grad()
        inputs, targets = map(torch.cat, zip(*(batch(step, rank) for rank in range(SIZE)), strict=True))
        nn.functional.cross_entropy(reference(inputs), targets).backward()
        plain.step()
    torch.testing.assert_close(weights(model), weights(reference))
    optimizer.close()


@only_pushreduce
def barriers_of_other_libraries(side):
    """Rank 0 runs ahead and waits in another library's barrier, while rank 1's steps need its messages."""
    cases = [("lasgd", {"tau_max": 4}), ("sgp", {"tau": 1})]
    if backend.name() == "mpi":
        cases += [("preduce", {"staleness": 0}), ("parameter-server", {"staleness_bound": 1})]
    other_library = dist.ProcessGroupGloo(dist.FileStore(str(side.folder / "store"), SIZE), RANK, SIZE)
    for name, settings in cases:
        model = network()
        optimizer = pushreduce.DistributedOptimizer(sgd(model), model, name, **settings)
        for step in range(24):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            time.sleep(0.015 * RANK)  # a slower machine
            optimizer.step()
            if step % 8 == 7:
                before = weights(model)
                other_library.barrier().wait()
                torch.testing.assert_close(weights(model), before, rtol=0, atol=0)
        with optimizer.consensus():
            assert_same_on_all_ranks(model)
        optimizer.close()


@only_pushreduce
def horovod_calls_equal_horovods(side):
    if backend.name() != "mpi":  # The reference is Horovod itself.
        return
    import horovod.torch as hvd

    results = []
    for api in (hvd, pushreduce):
        own = (torch.arange(2.0 + RANK) + RANK).requires_grad_()
        outputs = [
            api.allreduce(own[:2], name="mean"),
            api.allreduce(own[:2], name="sum", op=api.Sum),
            api.allgather(own, name="gather"),
            api.broadcast(own[:2], 1, name="broadcast"),
        ]
        results.append([outputs, api.broadcast_object({"epoch": RANK}, 1), api.allgather_object(RANK)])
        # Horovod's backward passes have no names, and would be confused with our averages
        if api is pushreduce:
            (outputs[0].sum() * (1 + RANK) + outputs[2].square().sum()).backward()
            expected = 2 * own.detach()
            expected[:2] += (1 + SIZE) / 2
            torch.testing.assert_close(own.grad, expected)
    torch.testing.assert_close(*results)

    model, saved = network(), network()
    trained = torch.optim.Adam(saved.parameters(), lr=0.3)
    loss_of(saved, 0).backward()
    trained.step()
    optimizer = pushreduce.DistributedOptimizer(torch.optim.Adam(model.parameters()), model, "allreduce")
    if RANK == 0:
        model.load_state_dict(saved.state_dict())
        optimizer.load_state_dict(trained.state_dict())
    pushreduce.broadcast_parameters(model.state_dict(), root_rank=0)
    pushreduce.broadcast_optimizer_state(optimizer, root_rank=0)
    loss_of(model, 1).backward()
    optimizer.synchronize()
    with optimizer.skip_synchronize():
        optimizer.step()
    assert_same_on_all_ranks(model)
    assert gather(float(optimizer.state[model[0].weight]["step"])) == [2.0] * SIZE
    optimizer.close()


@only_pushreduce
def horovods_way_to_roll_back(side):
    assert [os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")] == [
        str(RANK),
        str(RANK),
        str(SIZE),
    ]
    for name in ("lasgd", "pipesgd"):
        model = network()
        optimizer = pushreduce.DistributedOptimizer(sgd(model), model, name)
        for step in range(6):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
            if step == 2:
                saved = pushreduce.broadcast_object([weights(model), optimizer.state_dict()])
        if RANK == 0:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(copy.deepcopy(saved[1]))
        pushreduce.broadcast_parameters(model.state_dict(), root_rank=0)
        pushreduce.broadcast_optimizer_state(optimizer, root_rank=0)
        optimizer.finish()
        torch.testing.assert_close(
            [weights(model), optimizer.state_dict()["state"]], [saved[0], saved[1]["state"]]
        )
        optimizer.close()


@only_pushreduce
def a_ddp_wrapper_is_passive_or_reported(side):
    model = network()
    optimizer = pushreduce.DistributedOptimizer(sgd(model), model, "lasgd")
    loss_of(DistributedDataParallel(model), 0).backward()
    assert not torch.equal(*gather(model[0].weight.grad)[:2])
    optimizer.close()
    wrapped = DistributedDataParallel(network())
    with pytest.warns(UserWarning, match="already wrapped in DistributedDataParallel"):
        pushreduce.DistributedOptimizer(sgd(wrapped), wrapped.module).close()


@only_pushreduce
def a_passive_ddp_wrapper_takes_part_in_join(side):
    """Accelerate's `join_uneven_inputs` uses `Join`."""
    model = network()
    optimizer = pushreduce.DistributedOptimizer(sgd(model), model, "lasgd")
    wrapped = DistributedDataParallel(model)
    with Join([wrapped]):
        for step in range(1 + RANK):
            optimizer.zero_grad()
            loss_of(wrapped, step).backward()
            optimizer.step()
    with optimizer.consensus():
        assert_same_on_all_ranks(model)
    optimizer.close()


@only_pushreduce
def unsupported_calls_are_refused(side):
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.optim import ZeroRedundancyOptimizer
    from torch.distributed.tensor import DTensor, Replicate

    model = network()
    with pytest.raises(ValueError, match="uses ZeroRedundancyOptimizer"):
        pushreduce.DistributedOptimizer(ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD), model)
    mesh = DeviceMesh.from_group(dist.group.WORLD, "cpu")
    model[0].weight = nn.Parameter(DTensor.from_local(model[0].weight.data, mesh, [Replicate()]))
    with pytest.raises(ValueError, match="uses DTensor"):
        pushreduce.DistributedOptimizer(sgd(model), model)
    with pytest.raises(ValueError, match="groups of only some ranks"):
        dist.new_group([0])
    with pytest.raises(
        RuntimeError, match=r"rank 0: dist.barrier\(\) at with_plain_loop.py:\d+; rank 1: dist.all_reduce"
    ):
        dist.all_reduce(torch.ones(1)) if RANK else dist.barrier()


main()
