"""Tests the buckets of all-reduce SGD: their overlap with `backward()`, their memory, and their compression."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import pushreduce
from pushreduce import DistributedOptimizer
from pushreduce.algorithms.allreduce import oracle
from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.oracles import global_view
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.bucket_layout import split_into_buckets

WIDTH, MEGABYTE = 64, 1 << 20
FORMATS = ["bfloat16", "float16", "8bit", "4bit", "2bit:hadamard", "1bit", "topk:0.1", "lowrank:2"]


def network() -> nn.Sequential:
    """Returns five layers of 33 KB, which make three buckets."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, dtype=torch.float64) for _ in range(5)))


def inputs(rank: int, step: int) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng([rank, step]).standard_normal((3, WIDTH))).requires_grad_()


def plain_loss(model, rank, step):
    return model(inputs(rank, step)).square().mean()


def wrap(communicator, model, **settings):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return DistributedOptimizer(optimizer, model, "allreduce", communicator=communicator, **settings)


def assert_holds_mean(model, loss, size, step, scale=1.0):
    reference = network()
    reference.load_state_dict(model.state_dict())
    for rank in range(size):
        (scale * loss(reference, rank, step) / size).backward()
    torch.testing.assert_close(*([each.grad for each in net.parameters()] for net in (model, reference)))


def test_buckets_are_few_and_begin_with_the_last_parameters():
    assert split_into_buckets([4, 400, 40]) == [[0, 1, 2]]
    buckets = split_into_buckets([150 * MEGABYTE, *[2 * MEGABYTE] * 30])
    assert buckets == [[29, 30], list(range(16, 29)), list(range(3, 16)), [1, 2], [0]]


def test_tapering_buckets_end_with_small_ones():
    sizes = [len(bucket) for bucket in split_into_buckets([MEGABYTE] * 66, tapers=True)]
    assert sizes == [3, 17, 17, 15, 7, 7]


@pytest.mark.real
def test_a_step_overlaps_and_all_reduces_nothing_but_its_buckets(ranks, monkeypatch):
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")

    def body(communicator):
        model, names, in_last_layer = network(), [], []
        optimizer, average_async = wrap(communicator, model), communicator.average_async
        monkeypatch.setattr(
            communicator, "average_async", lambda *a, **k: names.append(a[1]) or average_async(*a, **k)
        )
        model[0].weight.register_hook(lambda _: in_last_layer.append(len(names)))
        plain_loss(model, communicator.rank, 0).backward()
        assert_holds_mean(model, plain_loss, communicator.size, 0)
        optimizer.step()
        optimizer.finish()
        optimizer.close()
        # `finish()` also drains the algorithms that earlier tests have left in this process.
        own_counters = f"tally.{optimizer.algorithm.number}"
        own = [name for name in names if name == own_counters or not name.startswith("tally.")]
        return in_last_layer, [name.split(".")[0] for name in own]

    assert ranks.run(body) == [([2], [*["gradients"] * 3, "drift"])] * ranks.size


@pytest.mark.real
def test_a_gradient_that_grows_after_its_bucket_has_left_is_sent_again(ranks):
    """Only rank 0 uses the last layer in two re-entrant checkpoints."""

    def loss(model, rank, step):
        hidden = model[:4](inputs(rank, step))
        for _ in range(2 if rank == 0 else 1):
            hidden = checkpoint(model[4], hidden, use_reentrant=True)
        return hidden.square().mean()

    def body(communicator):
        optimizer, messages = wrap(communicator, model := network()), []
        for step in range(4):
            optimizer.zero_grad()
            loss(model, communicator.rank, step).backward()
            assert_holds_mean(model, loss, communicator.size, step)
            optimizer.step()
            messages.append(optimizer.algorithm.stats.messages)
        optimizer.close()
        return messages

    assert ranks.size == 1 or ranks.run(body) == [[6, 12, 15, 18]] * ranks.size


@pytest.mark.real
@pytest.mark.parametrize("then", ["retry", "finish", "stop"])
def test_a_backward_pass_that_fails_halfway_leaves_no_trace(ranks, then):
    def fail(_):
        raise MemoryError

    def body(communicator):
        optimizer = wrap(communicator, model := network())
        if communicator.rank == 0:
            with model[0].weight.register_hook(fail), pytest.raises(MemoryError):
                plain_loss(model, 7, 7).backward()
            optimizer.zero_grad()
        if then == "finish":
            optimizer.finish()
        if then != "stop" or communicator.rank > 0:
            plain_loss(model, 0 if then == "stop" else communicator.rank, 0).backward()
            if then != "stop":
                assert_holds_mean(model, plain_loss, communicator.size, 0)
            optimizer.step()
        optimizer.finish()
        optimizer.close()
        return model[4].weight.detach().clone()

    reference, sources = network(), range(min(1, ranks.size - 1) if then == "stop" else ranks.size)
    expected = reference[4].weight.detach().clone()
    for rank in sources:
        expected -= (
            0.1 * torch.autograd.grad(plain_loss(reference, rank, 0), reference[4].weight)[0] / len(sources)
        )
    torch.testing.assert_close(ranks.run(body), [expected] * ranks.size)


@pytest.mark.real
def test_a_later_hook_of_the_script_changes_what_is_sent(ranks):
    def halve(parameter):
        parameter.grad.data.mul_(0.5)

    def body(communicator):
        optimizer = wrap(communicator, model := network())
        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(halve)
        plain_loss(model, communicator.rank, 0).backward()
        assert_holds_mean(model, plain_loss, communicator.size, 0, scale=0.5)
        optimizer.step()
        optimizer.close()

    ranks.run(body)


@pytest.mark.real
@pytest.mark.parametrize(("set_to_none", "num_buffers"), [(True, 1), (False, 2)])
def test_buffers_are_reused_unless_the_script_keeps_a_gradient(ranks, set_to_none, num_buffers):
    if ranks.size == 1:
        pytest.skip("one rank fills no bucket")

    def body(communicator):
        optimizer, addresses, kept = wrap(communicator, model := network()), set(), []
        for step in range(7):
            optimizer.zero_grad(set_to_none=set_to_none or step >= 4)
            plain_loss(model, communicator.rank, step).backward()
            optimizer.step()
            if step < 4:
                addresses.add(model[0].weight.grad.data_ptr())
            else:
                kept.append((model[0].weight.grad, model[0].weight.grad.clone()))
        optimizer.close()
        return len(addresses), all(torch.equal(*pair) for pair in kept)

    assert ranks.run(body) == [(num_buffers, True)] * ranks.size


@pytest.mark.parametrize("num_elements", [1, 200, 30_000])
@pytest.mark.real
def test_a_small_collective_needs_a_single_exchange(ranks, monkeypatch, num_elements):
    def body(communicator):
        pushreduce.mean(0.0, communicator=communicator)
        with monkeypatch.context() as patch:
            for second_exchange in ("allgather", "average_async") if communicator.size > 1 else ():
                patch.setattr(communicator, second_exchange, None)
            own = torch.full((num_elements,), float(communicator.rank))
            return pushreduce.mean(own, communicator=communicator).unique().tolist()

    assert ranks.run(body) == [[(ranks.size - 1) / 2]] * ranks.size


def random_gradient(rank: int, step: int, x: np.ndarray) -> np.ndarray:
    return np.random.default_rng([rank, step]).standard_normal(len(x)) + 0.1 * x


def vector(model) -> np.ndarray:
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy().copy()


def backward_with(model, gradient: np.ndarray, unused=None) -> None:
    model.zero_grad()
    parts = torch.from_numpy(gradient).split([each.numel() for each in model.parameters()])
    pairs = zip(model.parameters(), parts, strict=True)
    sum((each.flatten() * part).sum() for each, part in pairs if each is not unused).backward()


def build(communicator, model, compression, **more):
    optimizer, settings = (
        torch.optim.SGD(model.parameters(), lr=0.1),
        AllReduceSettings(compression=compression),
    )
    return build_algorithm("allreduce", model, optimizer, communicator, settings, seed=3, **more)


@pytest.mark.slow_except("4bit-True", "bfloat16-False")
@pytest.mark.parametrize("drop_in", [False, True])
@pytest.mark.parametrize("compression", FORMATS)
def test_a_compressed_run_equals_the_oracle(compression, drop_in):
    """Batches differ in step 1, all ranks finish after step 2, and rank 0 then runs out of data first."""

    def body(communicator):
        model, events, rank = network(), [], communicator.rank
        algorithm = build(communicator, model, compression, drop_in=drop_in, recorder=events.append)
        for step in range(4 + min(rank, 1)):
            backward_with(model, random_gradient(rank, step, vector(model)))
            algorithm.step(2 + rank * (step == 1))
            if step == 2:
                algorithm.finish()
        algorithm.finish()
        return vector(model), events, algorithm.stats.bytes_sent

    results = SimulatedCluster(3).run(body)
    traces, settings = [events for _, events, _ in results], AllReduceSettings(compression=compression)
    expected = oracle.replay(vector(network()), traces, random_gradient, global_view.SGD(), settings, seed=3)
    for x, _, num_bytes in results:
        np.testing.assert_allclose(x, expected[0], rtol=1e-9, atol=1e-11)
        assert np.array_equal(x, results[0][0])
        assert num_bytes < 0.3 * 5 * x.nbytes


def test_the_trace_names_a_factored_format_and_the_oracle_refuses_it():
    def body(communicator):
        model, events = network().float(), []
        algorithm = build(communicator, model, "4bit:factored", recorder=events.append)
        algorithm.finish()  # The first round then has no gradients.
        model(inputs(communicator.rank, 0).float()).square().mean().backward()
        algorithm.step(1)
        algorithm.finish()
        return events

    traces = SimulatedCluster(2).run(body)
    assert [event.get("compression") for event in traces[0]] == [None, "4bit:factored", None]
    settings = AllReduceSettings(compression="4bit:factored")
    with pytest.raises(ValueError, match=r"the replay cannot follow .* 4bit:factored"):
        oracle.replay(vector(network()), traces, random_gradient, global_view.SGD(), settings, seed=3)


@pytest.mark.parametrize("compression", ["auto", "3bit:factored"])
def test_only_all_reduce_takes_auto_and_the_factored_formats(compression):
    AllReduceSettings(compression=compression).check()
    with pytest.raises(ValueError, match=f"{compression} works only with all-reduce"):
        LocalSGDSettings(compression=compression).check()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_without_a_residual_the_error_of_rounding_is_forgotten(ranks, dtype):
    """bfloat16 rounds 1 + 2^-9 to 1. A residual would make a later mean larger."""
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")

    def body(communicator):
        model = nn.ParameterList([torch.zeros(512, dtype=dtype)])
        optimizer = wrap(communicator, model, compression="bfloat16", without_residual=True)
        means = set()
        for _ in range(6):
            optimizer.zero_grad()
            (model[0] * (1 + 2**-9)).sum().backward()
            if communicator.can_wait_in_backward:  # The mean is then there before the step, as under DDP.
                means.update(model[0].grad.tolist())
            optimizer.step()
            means.update(model[0].grad.tolist())
        optimizer.finish()
        bytes_sent = optimizer.algorithm.stats.bytes_sent
        optimizer.close()
        return means, bytes_sent

    assert ranks.run(body) == [({1.0}, 6 * 512 * 2)] * ranks.size


@pytest.mark.parametrize("compression", ["1bit", "2bit:hadamard", "lowrank:2"])
def test_nothing_is_lost_through_an_unused_parameter_or_a_checkpoint(compression):
    """The layers end inside blocks, so the zeros of the unused one are quantised together with other values."""

    def body(communicator):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(10, 10, bias=False, dtype=torch.float64) for _ in range(3)))
        algorithm, total = build(communicator, model, compression), vector(model)
        for step in range(4):
            gradient = np.random.default_rng([communicator.rank, step]).standard_normal(300)
            gradient[100:200] *= step != 1
            backward_with(model, gradient, unused=model[1].weight if step == 1 else None)
            algorithm.step(1)
            total -= 0.1 * gradient
            if step == 2:
                state = copy.deepcopy(algorithm.state_dict())
                algorithm.close()
                algorithm = build(communicator, model, compression, drop_in=True)
                algorithm.load_state_dict(state)
        residuals = algorithm.state_dict()["rests"]
        return vector(model) - 0.1 * np.concatenate([residuals[i].flatten() for i in range(3)]) - total

    np.testing.assert_allclose(sum(SimulatedCluster(2).run(body)), 0.0, atol=1e-13)


@pytest.mark.parametrize("drop_in", [False, True])
@pytest.mark.parametrize(
    ("before", "after"), [("bfloat16", "none"), ("lowrank:1", "none"), ("2bit", "lowrank:1")]
)
def test_a_run_resumes_in_another_format_without_losing_a_residual(ranks, before, after, drop_in):
    """The bias has no low-rank residual. The weight is unused after the first resume, so it waits for the second."""

    def body(communicator):
        torch.manual_seed(0)
        model = nn.Conv2d(4, 6, 2, dtype=torch.float64).to(memory_format=torch.channels_last)
        start, state, total = copy.deepcopy(model), None, [0.0, 0.0]
        for step, compression in enumerate([before, after, "none"]):
            if drop_in:
                trainer = wrap(communicator, model, compression=compression)
            else:
                trainer = build(communicator, model, compression)
            if state is not None:
                trainer.load_state_dict(state)
            random, loss = np.random.default_rng([communicator.rank, step]), 0.0
            for index, parameter in list(enumerate(model.parameters()))[step == 1 :]:
                gradient = torch.from_numpy(random.standard_normal(parameter.shape))
                loss = loss + (parameter * gradient).sum()
                total[index] = total[index] + gradient
            model.zero_grad()
            loss.backward()
            trainer.step(num_samples=1)
            trainer.finish()
            state = copy.deepcopy(trainer.state_dict())
            trainer.close()
        assert not (state["pushreduce"]["own"] if drop_in else state)["rests"]
        changes = zip(start.parameters(), model.parameters(), total, strict=True)
        return torch.cat([(old - new - 0.1 * each).flatten() for old, new, each in changes]).detach().numpy()

    np.testing.assert_allclose(sum(ranks.run(body)), 0.0, atol=1e-13)


@pytest.mark.parametrize("compression", ["2bit", "topk:0.1", "lowrank:2"])
def test_an_overflow_in_one_bucket_resets_all_residuals(compression):
    def body(communicator):
        algorithm = build(communicator, model := network(), compression, skip_non_finite=True)
        before = vector(model)
        gradient = 1e20 * random_gradient(communicator.rank, 0, before)
        gradient[0] = np.inf if communicator.rank else 0.0
        backward_with(model, gradient)
        algorithm.step(1)
        assert np.array_equal(vector(model), before)
        assert not any(each.any() for each in algorithm.state_dict()["rests"].values())
        backward_with(model, random_gradient(communicator.rank, 1, before))
        algorithm.step(1)
        assert 0 < abs(vector(model) - before).max() < 1

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"compression": torch.float16}, "compression must be a string"),
        ({"compression": "4bit", "without_residual": True}, "needs a 16-bit format"),
        ({"compression": "5bit"}, "^compression is '5bit': give none, bfloat16"),
    ],
)
def test_a_wrong_compression_is_explained_with_keywords(settings, message):
    with pytest.raises(ValueError, match=message):
        SimulatedCluster(1).run(lambda communicator: wrap(communicator, network(), **settings))
