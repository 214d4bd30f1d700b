"""Scripts with a sharded model. The arguments name the functions to run, and every rank checks its own results."""

import copy
import io
import sys
import warnings
from collections import Counter
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard

import pushreduce
from pushreduce import DistributedOptimizer

pushreduce.init(worker="host")
RANK, MESH = pushreduce.rank(), pushreduce.host_mesh("cpu")
IS_ON_FIRST_HOST = 0 in dist.get_process_group_ranks(MESH.get_group())
torch.set_default_dtype(torch.float64)
STREAMING = {
    "local_steps": 4,
    "num_fragments": 2,
    "staleness": 2,
    "compression": "4bit:hadamard",
    "outer": "whitened",
}
SETTINGS = {
    "lasgd": ("lasgd", {}),
    "lasgd 2bit": ("lasgd", {"compression": "2bit"}),
    "lasgd elastic": ("lasgd", {"elastic_alpha": 0.5, "elastic_beta": 0.5}),
    "streaming": ("localsgd", STREAMING),
    "slowmo": ("localsgd", {"local_steps": 3, "outer": "slowmo"}),
    "isoloco": ("localsgd", {"local_steps": 3, "outer": "isoloco", "compression": "lowrank:2"}),
    "sparseloco": ("localsgd", {"local_steps": 2, "outer": "sparseloco", "compression": "topk:0.2"}),
}


class Model(nn.Module):
    """Its shards are uneven, and those of `gate` are empty on all ranks but one. It has tied and frozen weights."""

    def __init__(self):
        super().__init__()
        self.embedding, self.output = nn.Embedding(37, 24), nn.Linear(24, 37, bias=False)
        self.layers = nn.ModuleList([nn.Linear(24, 67), nn.Linear(67, 71), nn.Linear(71, 24)])
        self.norm, self.gate = nn.BatchNorm1d(24), nn.Linear(24, 1)
        self.output.weight = self.embedding.weight
        self.layers[0].weight.requires_grad_(False)

    def forward(self, tokens):
        x = self.embedding(tokens)
        for layer in self.layers:
            x = layer(x).tanh()
        return self.output(self.norm(x) * self.gate(x).sigmoid())


def new_model(is_sharded=True, seed=0, **options):
    torch.manual_seed(seed)
    model = Model()
    for each in [*model.layers, model] if is_sharded else []:
        fully_shard(each, **{"mesh": MESH, **options})
    return model


def plain_optimizer(model, kind=torch.optim.AdamW):
    matrices = [each for each in model.parameters() if each.dim() > 1]
    return kind(
        [{"params": matrices}, {"params": [each for each in model.parameters() if each.dim() == 1]}], lr=0.01
    )


def wrap(model, name="lasgd", *, kind=torch.optim.AdamW, plain=None, **options):
    algorithm, settings = SETTINGS.get(name, (name.removeprefix("chosen "), {}))
    plain = plain or plain_optimizer(model, kind)
    worker = "process" if algorithm == "allreduce" else "host"
    return DistributedOptimizer(plain, model, algorithm, worker=worker, **settings, **options)


def loss_at(model, step):
    tokens = torch.randint(37, (8,), generator=torch.Generator().manual_seed(100 * step + RANK))
    return nn.functional.cross_entropy(model(tokens), (tokens + 1) % 37)


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_at(model, step).backward()
        optimizer.step(num_samples=8)


def weights_of(model):
    state = model.state_dict()
    return {
        name: (each.full_tensor() if isinstance(each, DTensor) else each).clone()
        for name, each in state.items()
    }


def distance(first, second):
    return max(float((first[name] - second[name]).abs().max()) for name in first)


def end(model, optimizer):
    with optimizer.consensus():
        weights = weights_of(model)
    optimizer.close()
    return weights


def compare(name, **options):
    results = []
    for is_sharded in (False, True):
        model = new_model(is_sharded)
        optimizer = wrap(model, name, **options)
        train(model, optimizer, range(5))
        with optimizer.consensus(), torch.no_grad():
            loss = loss_at(model.eval(), 0)  # The root keeps its gathered weights afterwards.
        train(model.train(), optimizer, range(5, 11))
        results.append(end(model, optimizer) | {"loss": loss})
        results.append((optimizer.global_samples, optimizer.algorithm.stats.bytes_sent))
    found = distance(results[0], results[2])
    if RANK == 0:
        print(f"{name} {options}: largest difference {found:.1e}, samples and bytes {results[3]}")
    assert found < 1e-9
    assert results[1] == results[3]


def the_default_is_synchronous():
    changes = []
    for is_sharded, name in ((False, "allreduce"), (True, "allreduce"), (True, "auto")):
        model = new_model(is_sharded)
        optimizer = DistributedOptimizer(plain_optimizer(model), model, name, max_grad_norm=0.1)
        train(model, optimizer, range(4))
        assert (optimizer.name, optimizer.global_samples) == ("allreduce", 4 * 8 * pushreduce.size())
        changes.append({name: each for name, each in end(model, optimizer).items() if "running" not in name})
    assert distance(changes[0], changes[1]) < 1e-9
    assert distance(changes[0], changes[2]) < 0.01  # A busy machine may make it round.
    resumes_exactly(["allreduce"])


def hosts_average_whatever_the_script_calls():
    def gradient(loss_of, **settings):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(96, 96), nn.Linear(96, 96))
        for each in (*model, model):
            fully_shard(each, mesh=MESH)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters()), model, "allreduce", **settings)
        loss_of(model, torch.randn(8, 96, generator=torch.Generator().manual_seed(RANK))).backward()
        own = torch.cat([each.grad.full_tensor().flatten() for each in model.parameters()])
        optimizer.step(num_samples=8)
        optimizer.close()
        assert len(set(pushreduce.allgather_object(own.sum().item()))) == 1
        return own

    def whole(model, inputs):
        return model(inputs).square().sum()

    def held_back(model, inputs):
        model.set_requires_all_reduce(False)
        whole(model, inputs[:4]).backward()
        model.set_requires_all_reduce(True)
        return whole(model, inputs[4:])

    exact = gradient(whole)
    torch.testing.assert_close(gradient(held_back), exact)
    torch.testing.assert_close(gradient(lambda model, x: model[1](model[0](x)).square().sum()), exact)
    assert 0.01 < (gradient(whole, compression="4bit:factored") - exact).norm() / exact.norm() < 0.2


def a_prepared_loop_takes_one_machines_steps():
    inputs = torch.randn(44, 16, generator=torch.Generator().manual_seed(0))
    results = []
    for is_sharded in False, True:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16))
        loader = torch.utils.data.DataLoader(inputs, 12)
        if is_sharded:
            fully_shard(model, mesh=MESH)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        if is_sharded:
            optimizer = DistributedOptimizer(optimizer, model, "allreduce")
            loader = optimizer.prepare(loader)
        for batch in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(batch), batch).backward()
            optimizer.step()
        results.append(end(model, optimizer) if is_sharded else weights_of(model))
    assert distance(*results) < 1e-9, distance(*results)


def equals_unsharded():
    compare("lasgd 2bit", max_grad_norm=0.1)
    compare("streaming")


def equals_unsharded_in_all_settings():
    for name in SETTINGS:
        compare(name)
    compare("lasgd", kind=lambda groups, lr: torch.optim.SGD(groups, lr, momentum=0.9, nesterov=True))


def a_step_moves_only_the_weights_that_it_sends():
    def elements_moved_by_step(name, **options):
        model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4)))
        optimizer = wrap(
            fully_shard(model, mesh=MESH), name, plain=torch.optim.SGD(model.parameters()), **options
        )
        shards, moved = optimizer._worker.sharded.shards, []

        def counted(only=None, pairs=shards._pairs):
            for shard, place in pairs(only):
                moved[-1] += shard.numel() * MESH.size()
                yield shard, place

        with mock.patch.object(shards, "_pairs", counted):
            for _ in range(13):
                moved.append(0)
                model(torch.ones(8)).sum().backward()
                optimizer.step()
        end(model, optimizer)
        return moved[1:]  # The first step compares the shards with the whole model.

    # A fragment of 64 weights is fetched to be sent. A step later, it is fetched again, changed and put back.
    streaming = {"local_steps": 12, "num_fragments": 4, "staleness": 1, "outer": "whitened"}
    assert elements_moved_by_step("localsgd", **streaming) == [0, 64, 128] * 4
    assert elements_moved_by_step("localsgd", local_steps=12) == [0] * 10 + [2 * 256, 0]


def a_bad_gradient_on_one_shard_is_an_error_before_it_is_sent():
    optimizer = wrap(model := new_model())
    loss_at(model, 0).backward()
    if RANK == 1:
        model.layers[1].weight.grad.to_local().fill_(torch.nan)
    optimizer.step()


def other_placements():
    def by_columns(parameter):
        return Shard(1) if parameter.shape[1:] == (24,) else None

    results = []
    for options in ({}, {"shard_placement_fn": by_columns, "reshard_after_forward": False}):
        model = new_model(**options)
        train(model, optimizer := wrap(model), range(4))
        results.append(end(model, optimizer))
    assert distance(*results) < 1e-9


def resumes_exactly(names=("streaming",)):
    for name in names:
        model, file = new_model(), io.BytesIO()
        train(model, optimizer := wrap(model, name), range(7))
        optimizer.finish()
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
        train(model, optimizer, range(7, 12))
        expected = end(model, optimizer)
        for loads_first in (False, True):
            model = new_model()
            saved = torch.load(io.BytesIO(file.getvalue()))
            plain = plain_optimizer(model)
            if loads_first:
                model.load_state_dict(saved["model"])
                plain.load_state_dict(saved["optimizer"])
            optimizer = wrap(model, name, plain=plain)
            if not loads_first:
                optimizer.load_state_dict(saved["optimizer"])
                model.load_state_dict(saved["model"])
            train(model, optimizer, range(7, 12))
            assert distance(end(model, optimizer), expected) == 0, (name, loads_first)
            assert optimizer.global_samples == 12 * 8 * pushreduce.size()


def resumes_exactly_in_all_settings():
    resumes_exactly([*SETTINGS, "chosen streaming"])


def distributed_checkpoint_per_host():
    host = f"host{min(dist.get_process_group_ranks(MESH.get_group()))}"
    model = new_model()
    train(model, optimizer := wrap(model, "slowmo"), range(6))
    with optimizer.consensus():
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
        dcp.save(state, checkpoint_id=host, process_group=MESH.get_group())
    train(model, optimizer, range(6, 12))
    expected = end(model, optimizer)
    optimizer = wrap(model := new_model(), "slowmo")
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id=host, process_group=MESH.get_group())
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    train(model, optimizer, range(6, 12))
    found = end(model, optimizer)
    assert distance({name: found[name] for name, _ in model.named_parameters()}, expected) < 1e-9


def distributed_checkpoint_of_the_first_host():
    """The other host has another number of ranks."""
    model = new_model()
    train(model, optimizer := wrap(model, "slowmo"), range(6))
    with optimizer.consensus():
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
        if IS_ON_FIRST_HOST:
            dcp.save(state, checkpoint_id="first", process_group=MESH.get_group())
    expected = end(model, optimizer)
    optimizer = wrap(model := new_model(), "slowmo")
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id="first", process_group=MESH.get_group())
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    optimizer.finish()
    assert all(each.any() for each in optimizer.algorithm.common_state().values())
    assert optimizer.global_samples == 6 * 8 * pushreduce.size()
    found = end(model, optimizer)
    assert distance({name: found[name] for name, _ in model.named_parameters()}, expected) == 0


def distributed_checkpoint_of_plain_states():
    train(model := new_model(), optimizer := wrap(model, "slowmo"), range(6))
    with optimizer.consensus():
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        if IS_ON_FIRST_HOST:
            dcp.save(state, checkpoint_id="plain", process_group=MESH.get_group())
    expected = optimizer.state[model.output.weight]["exp_avg"].full_tensor()
    end(model, optimizer)
    optimizer = wrap(model := new_model(), "slowmo")
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    dcp.load(state, checkpoint_id="plain", process_group=MESH.get_group())
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    optimizer.finish()
    found = optimizer.state[model.output.weight]["exp_avg"].full_tensor()
    assert torch.equal(found, expected) == IS_ON_FIRST_HOST
    train(model, optimizer, range(2))
    end(model, optimizer)


def loaded_weights_replace_those_in_flight():
    for in_consensus in (False, True):
        model = new_model()
        optimizer, first = wrap(model, "streaming"), copy.deepcopy(model.state_dict())
        expected = weights_of(model)
        train(model, optimizer, range(5))
        if in_consensus:
            with optimizer.consensus():
                model.load_state_dict(first)
        else:
            model.load_state_dict(first)
        assert distance(end(model, optimizer), expected) == 0


def hosts_start_from_the_first():
    torch.manual_seed(0 if IS_ON_FIRST_HOST else 1)
    model = fully_shard(nn.Linear(3, 5), mesh=MESH)
    optimizer = wrap(model)
    torch.manual_seed(0)
    assert distance(weights_of(model), nn.Linear(3, 5).state_dict()) == 0
    optimizer.finish()
    optimizer.close()


def skips_a_bad_gradient_on_the_whole_host():
    results = []
    for is_poisoned in (True, False):
        model = new_model()
        optimizer = wrap(model, skip_non_finite=True)
        train(model, optimizer, range(3))
        optimizer.finish()
        if is_poisoned:
            loss_at(model.eval(), 3).backward()
            model.gate.bias.grad.to_local().fill_(torch.nan)  # Only one rank of each host has this element.
            optimizer.step(num_samples=8)
        results.append(end(model, optimizer))
    assert distance(*results) < 1e-12


def hosts_take_different_numbers_of_steps():
    """A call between the forward and the backward pass then drains the algorithm."""
    results = []
    for is_sharded in (False, True):
        model = new_model(is_sharded)
        optimizer = wrap(model, "localsgd", local_steps=2, outer="nesterov")
        train(model, optimizer, range(5 if IS_ON_FIRST_HOST else 2))
        optimizer.zero_grad()
        if IS_ON_FIRST_HOST:
            loss = loss_at(model, 9)
            pushreduce.mean(1.0)
        else:
            pushreduce.mean(1.0)
            loss = loss_at(model, 9)
        loss.backward()
        optimizer.step(num_samples=8)
        results.append(end(model, optimizer))
    if RANK == 0:
        print(f"unequal steps: largest difference {distance(*results):.1e}")
    assert distance(*results) < 1e-9


def waiting_hosts_assist_the_others():
    """The hosts have started different numbers of rounds when they meet in the script's own calls."""
    streaming = {**STREAMING, "pace": "own"}
    for name, options in (("lasgd", {"tau_max": 3}), ("localsgd", streaming)):
        optimizer = wrap(model := new_model(), name, **options)
        for step in range(16):
            for _ in range(
                1 if (step < 8) == IS_ON_FIRST_HOST else 4
            ):  # The extra passes make a host slower.
                loss_at(model, step).backward()
            train(model, optimizer, [step])
            if step % 3 == 0:
                pushreduce.mean(1.0)
        checksums = pushreduce.allgather_object(float(end(model, optimizer)["embedding.weight"].sum()))
        assert max(checksums) - min(checksums) < 1e-9
        assert optimizer.global_samples == 16 * 8 * pushreduce.size()


def a_late_mean_survives_the_next_step():
    """A leader that assists a slower host must bring that round's change into the shards."""
    model = new_model()
    optimizer = wrap(model, kind=torch.optim.SGD)
    train(model, optimizer, range(2))
    optimizer.finish()
    before, inner = weights_of(model), optimizer.algorithm._inner
    if inner is not None:
        with inner._deferred.collecting(
            inner.parameters, weights := torch.zeros(inner.parameters.num_elements)
        ):
            weights.add_(1)
    optimizer.zero_grad()
    optimizer.step()
    assert torch.allclose(end(model, optimizer)["gate.weight"], before["gate.weight"] + 1)


def sampler_uses_every_sample_once():
    for name, options in (("lasgd", {}), ("auto", {"pace": "own"})):
        model = new_model()
        optimizer, used = wrap(model, name, **options), []
        sampler = pushreduce.SharedBatchSampler(range(203), 6, optimizer)
        for _ in range(3):
            for tokens in torch.utils.data.DataLoader(torch.arange(203), batch_sampler=sampler):
                optimizer.zero_grad()
                model.eval()(tokens % 37).square().mean().backward()
                optimizer.step(num_samples=len(tokens))
                used += tokens.tolist()
        end(model, optimizer)
        counts = Counter(each for own in pushreduce.allgather_object(used) for each in own)
        assert counts == dict.fromkeys(range(203), 3)
        assert optimizer.global_samples == 3 * 203


def refusals():
    def refused(message, model, *arguments, **options):
        with pytest.raises(ValueError, match=message) as caught:
            wrap(model, *arguments, **options)
        assert "\n" not in str(caught.value)

    class OwnAdam(torch.optim.Adam):
        pass

    refused(
        "sgp cannot train a model that FSDP shards: choose allreduce, lasgd, localsgd or streaming",
        new_model(),
        "sgp",
    )
    refused("whole gradients", new_model(), "localsgd", allreduce_warmup_steps=2)
    refused("OwnAdam may keep its own copy", new_model(), kind=OwnAdam)
    refused("frozen parameter 'layers.0.weight' differs", new_model(seed=RANK))
    everyone = DeviceMesh.from_group(dist.group.WORLD, "cpu")
    refused("not sharded over the mesh of its host", new_model(mesh=everyone))
    partly = new_model(is_sharded=False)
    fully_shard(partly.layers[1], mesh=MESH)
    refused("'embedding.weight' is not sharded", partly)
    early = torch.optim.SGD((model := nn.Linear(2, 2)).parameters())
    with pytest.raises(ValueError, match="create it after fully_shard"):
        DistributedOptimizer(early, fully_shard(model, mesh=MESH))

    optimizer = wrap(model := new_model())
    refused("beside another DistributedOptimizer", nn.Linear(2, 2))
    with pytest.raises(ValueError, match="cannot share an average"), optimizer.consensus([torch.ones(1)]):
        pass
    model.layers[0].weight.requires_grad_()
    with pytest.raises(ValueError, match="have been unfrozen"):
        optimizer.step()
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(loss_at(model, 0)).backward()
    with pytest.raises(ValueError, match="GradScaler is not supported"):
        scaler.step(optimizer)
    end(model, optimizer)


def trainers_are_refused():
    from accelerate import Accelerator

    optimizer = wrap(model := new_model())
    with pytest.raises(ValueError, match="cannot train a sharded model"):
        Accelerator(cpu=True).prepare(optimizer)
    end(model, optimizer)


def unequal_batches_are_reported():
    optimizer = wrap(model := new_model())
    loss_at(model, 0).backward()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        optimizer.step(num_samples=8 + 4 * RANK)
    assert any("equal weights" in str(each.message) for each in caught) or RANK > 0
    end(model, optimizer)


def buffers_keep_what_consensus_writes():
    optimizer = wrap(model := new_model())
    train(model, optimizer, range(3))
    own = model.norm.running_var.clone()
    with optimizer.consensus():
        model.norm.running_mean.fill_(7)
    assert model.norm.running_mean.unique().tolist() == [7]
    assert torch.equal(model.norm.running_var, own)
    end(model, optimizer)


def a_partial_load_keeps_all_hosts_steps():
    results = []
    for is_sharded in (False, True):
        optimizer = wrap(model := new_model(is_sharded), "localsgd", local_steps=50)
        gate = copy.deepcopy(model.gate.state_dict())
        train(model, optimizer, range(5))
        model.gate.load_state_dict(gate)
        results.append(end(model, optimizer)["layers.1.weight"])
    torch.testing.assert_close(*results, rtol=0, atol=1e-12)


def writes_and_direct_steps_are_reported():
    optimizer = wrap(model := new_model(), "slowmo")
    train(model, optimizer, range(2))
    with pytest.raises(ValueError, match=r"step.. was called directly"):
        optimizer.wrapped.step()
    with torch.no_grad():
        next(model.parameters()).add_(1)
    with pytest.warns(UserWarning, match="repeat it inside consensus"):
        end(model, optimizer)


def wrong_states_are_refused():
    optimizer = wrap(model := new_model())
    torch.save(model.state_dict(), f"rank{RANK}.pt")
    pushreduce.barrier()
    if RANK == 1:
        with pytest.raises(ValueError, match=r"holds shard 0 of 2 of '.*', but this rank has shard 1 of 2"):
            model.load_state_dict(torch.load("rank0.pt"))
    model.load_state_dict(new_model(seed=int(IS_ON_FIRST_HOST)).state_dict())
    with pytest.raises(ValueError, match=r"'layers\.0\.weight' differs between ranks"):
        optimizer.finish()


def autos_own_drain_is_not_seen():
    model = new_model()
    optimizer = DistributedOptimizer(plain_optimizer(model), model, "streaming")
    first = optimizer.algorithm
    optimizer._automatic.chosen = optimizer._automatic.chosen._replace(settings={})  # It must choose anew.
    for step in range(10):
        model.layers[1].requires_grad_(step not in range(3, 8))
        train(model, optimizer, [step])
        if IS_ON_FIRST_HOST:
            model.layers[2].bias.detach().mul_(0.999)
    assert optimizer.algorithm is not first
    train(model, optimizer, range(1))
    end(model, optimizer)


def one_rank_skips_a_backward_pass():
    optimizer = wrap(model := new_model())
    if RANK == 1:
        loss_at(model, 0)
    train(model, optimizer, range(2))


def one_rank_gathers_alone():
    optimizer = wrap(model := new_model())
    with optimizer.consensus():
        if RANK == 0:
            weights_of(model)


def one_rank_evaluates_alone():
    optimizer = wrap(model := new_model())
    train(model, optimizer, range(2))
    with optimizer.consensus():
        if RANK == 0:
            loss_at(model, 0)


def one_rank_evaluates_before_a_barrier():
    optimizer = wrap(model := new_model())
    optimizer.finish()
    if RANK == 0:
        loss_at(model, 0)
    dist.barrier()


def one_rank_evaluates_at_the_end():
    optimizer = wrap(model := new_model())
    optimizer.finish()
    if RANK == 0:
        loss_at(model, 0)


def one_rank_has_another_batch():
    optimizer = wrap(model := new_model())
    train(model, optimizer, range(3 if RANK == 1 else 2))
    optimizer.finish()


for scenario in sys.argv[1:]:
    globals()[scenario]()
    if RANK == 0:
        print(f"passed: {scenario}", flush=True)
