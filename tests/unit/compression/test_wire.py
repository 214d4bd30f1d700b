"""Tests that a payload is decoded from CPU memory exactly as it was encoded, on any device."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from pushreduce.compression.wire import Wire

WEIGHT, SHARE = 0.75, 1 / 3
PLACES = [
    "cpu",
    "staged",  # The GPU code path, as far as it runs without a GPU.
    pytest.param("cuda", marks=pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU")),
]


def numerator(device: str, dtype: torch.dtype) -> torch.Tensor:
    values = torch.randn(1001, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    values[-1] = WEIGHT
    return values.to(device, dtype)


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("name", ["full", "bfloat16", "float16"])
def test_a_receiver_reads_the_values_that_the_sender_subtracts(name, dtype, place):
    device = "cuda" if place == "cuda" else "cpu"
    x = numerator(device, dtype)
    wire = Wire(name, x)
    if place == "staged":
        wire._pinned = torch.empty(len(x), dtype=wire.dtype)
    memory, other = (np.zeros(len(x) * wire.num_bytes_per_element, np.uint8) for _ in range(2))
    sent = wire.encode(x, SHARE, memory).clone()
    wire.encode(-x, SHARE, other)  # A later call must not affect the staged message.
    received = wire.decode(memory, SHARE * WEIGHT, "from a test")
    assert sent.device == received.device == x.device
    assert torch.equal(received, sent)
    assert torch.equal(received, (x * SHARE).to(wire.dtype))


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_receiver_refuses_non_finite_values(value):
    x = numerator("cpu", torch.float32)
    x[3] = value
    wire = Wire("full", x)
    memory = np.zeros(len(x) * 4, np.uint8)
    wire.encode(x, SHARE, memory)
    with pytest.raises(FloatingPointError, match="from a test are not finite"):
        wire.decode(memory, SHARE * WEIGHT, "from a test")


def test_a_receiver_refuses_values_of_another_weight():
    x = numerator("cpu", torch.float32)
    wire = Wire("full", x)
    memory = np.zeros(len(x) * 4, np.uint8)
    wire.encode(x, SHARE, memory)
    with pytest.raises(RuntimeError, match="torn, lost or applied twice"):
        wire.decode(memory, WEIGHT, "from a test")
