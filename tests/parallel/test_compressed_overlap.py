"""In a script, compressed all-reduce SGD overlaps with `backward()`, which returns with the mean as under DDP."""

from __future__ import annotations

import pytest
import torch
from test_allreduce_buckets import network, plain_loss, wrap
from torch.nn.utils import parameters_to_vector

pytestmark = pytest.mark.real


def gradient_of(model):
    return parameters_to_vector(parameter.grad for parameter in model.parameters())


def exact_gradient(model, ranks_and_batches):
    reference = network()
    reference.load_state_dict(model.state_dict())
    for rank, batch in ranks_and_batches:
        plain_loss(reference, rank, batch).backward()
    return gradient_of(reference)


def residuals_of(optimizer):
    residuals = optimizer.algorithm.state_dict()["rests"]
    parameters = enumerate(optimizer.algorithm.model.parameters())
    return torch.cat([residuals.get(index, torch.zeros_like(each)).flatten() for index, each in parameters])


@pytest.mark.slow_except("*4bit*")
@pytest.mark.parametrize("compression", ["4bit", "4bit:factored", "8bit", "auto"])
def test_backward_returns_the_same_mean_on_all_ranks(ranks, compression):
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")

    def body(communicator):
        model, messages, seen = network(), [], []
        optimizer = wrap(communicator, model, compression=compression)
        stats = optimizer.algorithm.stats
        model[0].weight.register_hook(lambda _: messages.append(stats.messages))
        for step in range(3):
            optimizer.zero_grad()
            before = stats.messages
            plain_loss(model, communicator.rank, step).backward()
            assert messages[-1] > before, "a bucket leaves before the pass ends"
            exact = exact_gradient(model, [(rank, step) for rank in range(ranks.size)]) / ranks.size
            assert gradient_of(model).dist(exact) < 0.3 * exact.norm()
            seen += gradient_of(model).tolist()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
            assert gradient_of(model).norm() <= 1e-3
            optimizer.step()
        assert (optimizer.algorithm.bit_chooser is not None) == (compression == "auto")
        optimizer.finish()
        optimizer.close()
        return seen + parameters_to_vector(model.parameters()).tolist()

    first, *others = ranks.run(body)
    assert all(other == first for other in others)


def test_passes_that_accumulate_without_no_sync_lose_nothing(ranks):
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")

    def body(communicator):
        optimizer = wrap(communicator, model := network(), compression="2bit")
        unsent = 0.0
        for step in range(2):
            optimizer.zero_grad()
            batches = [(communicator.rank, 3 * step + number) for number in range(3)]
            for batch in batches:
                plain_loss(model, *batch).backward()
            unsent += exact_gradient(model, batches) - gradient_of(model)
            optimizer.step()
        optimizer.finish()
        lost = unsent - residuals_of(optimizer)
        optimizer.close()
        return lost

    assert sum(ranks.run(body)).abs().max() < 1e-12


@pytest.mark.parametrize("case", ["unused on other ranks", "cancelling"])
def test_a_second_pass_gives_the_mean_of_both(ranks, case):
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")
    generator = torch.Generator().manual_seed(0)
    gradients = torch.randn(2, ranks.size, 2, 64, 64, generator=generator)  # [pass, rank, parameter]
    if case == "cancelling":
        gradients[1] *= 0.3
        gradients[1, 0] -= gradients[0, 0]
    else:
        gradients[:, 1:, 1] = gradients[1, 0, 1] = 0

    def body(communicator):
        model = torch.nn.ParameterList(torch.zeros(64, 64) for _ in range(2))
        optimizer = wrap(communicator, model, compression="4bit:factored")
        for own in gradients[:, communicator.rank]:
            pairs = zip(model, own, strict=True)
            sum((weight * gradient).sum() for weight, gradient in pairs if gradient.any()).backward()
        mean = model[1].grad.clone()
        optimizer.step()
        optimizer.finish()
        optimizer.close()
        return mean

    expected = gradients.sum(0).mean(0)[1]
    assert ranks.run(body)[0].dist(expected) < 0.3 * expected.norm()


@pytest.mark.slow_except("*second pass on one*", "*fewer steps*", "*overflow*")
@pytest.mark.parametrize(
    "event", ["second pass on one", "unequal batches", "fewer steps", "drain", "overflow", "dropped batch"]
)
def test_an_irregular_step_leaves_equal_weights_near_the_uncompressed_ones(ranks, event):
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")

    def train(communicator, compression):
        rank, model = communicator.rank, network()
        optimizer = wrap(communicator, model, compression=compression)
        scaler = torch.amp.GradScaler("cpu", enabled=event == "overflow")
        for step in range(2 if event == "fewer steps" and rank == 0 else 4):
            now = event if step == 2 else ""
            factor = float("nan") if rank == 0 else 1.0
            if now == "dropped batch":
                (factor * plain_loss(model, rank, 9)).backward()
            optimizer.zero_grad()
            if now == "second pass on one" and rank == 0:
                plain_loss(model, rank, 8).backward()
            scaler.scale((factor if now == "overflow" else 1.0) * plain_loss(model, rank, step)).backward()
            if now == "drain":
                optimizer.finish()
            scaler.step(optimizer, num_samples=1 + rank * (now == "unequal batches"))
            scaler.update()
        optimizer.finish()
        optimizer.close()
        return (
            parameters_to_vector(model.parameters()) - parameters_to_vector(network().parameters())
        ).detach()

    first, *others = ranks.run(lambda communicator: train(communicator, "8bit"))
    exact = ranks.run(lambda communicator: train(communicator, "none"))[0]
    assert all(torch.equal(other, first) for other in others)
    assert first.dist(exact) < 0.02 * exact.norm()
