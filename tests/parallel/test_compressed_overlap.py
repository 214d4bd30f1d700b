"""In a script, compressed all-reduce SGD overlaps with `backward()`, which must not change its result."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from test_allreduce_buckets import network, plain_loss, wrap

pytestmark = pytest.mark.real


def train(communicator, event, *, may_overlap):
    """Returns the weights and residuals, and for each step whether a bucket left before its backward pass ended."""
    rank, model, messages, overlaps, saved = communicator.rank, network(), [], [], []
    optimizer = wrap(communicator, model, compression="2bit")
    stats, scaler = optimizer.algorithm.stats, torch.amp.GradScaler("cpu", enabled=event == "loss scaling")
    model[0].weight.register_hook(lambda _: messages.append(stats.messages))

    def backward(batch, factor=1.0):
        with nullcontext() if may_overlap else optimizer.no_sync():
            scaler.scale(factor * plain_loss(model, rank, batch)).backward()

    for step in range(2 if event == "fewer steps" and rank == 0 else 4):
        before, now = stats.messages, event if step == 2 else ""
        if now == "dropped batch":
            backward(9, float("nan") if rank == 0 else 1.0)
        optimizer.zero_grad()
        if event == "accumulation" or now == "second pass" or (now == "second pass on one" and rank == 0):
            backward(8)
        backward(step, float("nan") if now in ("cleaned", "cleared") and rank == 0 else 1.0)
        overlaps.append(messages[-1] > before)
        if event == "clipping":
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        if event == "cleaned":
            for parameter in model.parameters():
                parameter.grad.data.nan_to_num_()
        if now == "cleared" and rank == 0:
            optimizer.zero_grad(set_to_none=False)
        if now == "one element" and rank == 0:
            model[3].weight.grad.data[-1, -1] *= -1
        if now == "saved":
            saved = [each.clone() for each in optimizer.state_dict()["pushreduce"]["own"]["rests"].values()]
        if now == "drain":
            optimizer.finish()
        scaler.step(optimizer, num_samples=1 + rank * (now == "unequal batches"))
        scaler.update()
    if event == "last pass on one" and rank == 0:
        backward(9)
    optimizer.finish()
    residuals = optimizer.state_dict()["pushreduce"]["own"]["rests"].values()
    optimizer.close()
    return [each.detach().clone() for each in (*model.parameters(), *residuals, *saved)], overlaps


@pytest.mark.slow_except(
    "*-none-*",
    "*-fewer steps-*",
    "*-second pass on one-*",
    "*-dropped batch-*",
    "*-one element-*",
    "*-loss scaling-*",
)
@pytest.mark.parametrize(
    ("event", "overlapping_steps"),
    [
        *((each, [1, 2, 3]) for each in ("none", "clipping", "fewer steps", "saved", "last pass on one")),
        *((each, [1, 2]) for each in ("second pass", "second pass on one", "unequal batches", "drain")),
        *((each, [1, 2]) for each in ("dropped batch", "cleaned", "cleared", "one element")),
        *((each, [1]) for each in ("accumulation", "loss scaling")),
    ],
)
def test_overlapping_gives_the_result_of_sending_in_step(ranks, event, overlapping_steps):
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")
    early = ranks.run(lambda communicator: train(communicator, event, may_overlap=True))
    late = ranks.run(lambda communicator: train(communicator, event, may_overlap=False))
    for (tensors, _), (expected, overlaps) in zip(early, late, strict=True):
        torch.testing.assert_close(tensors, expected, rtol=1e-12, atol=1e-15)
        assert not any(overlaps)
    assert [step for step, overlaps in enumerate(early[-1][1]) if overlaps] == overlapping_steps
