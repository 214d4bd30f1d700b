"""Tests that arithmetic which works in pieces or in place equals the plain formulas, without large temporaries."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.pipesgd.delay_compensation import Damping
from pushreduce.communication.interface import flat
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.compression.wire import Wire

LENGTH, PIECE = 10_007, 1000


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(flat, "_PIECE_ELEMENTS", PIECE)


def normal(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def largest_allocation(function) -> int:
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as run:
        function()
    return max(event.self_cpu_memory_usage for event in run.events())


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
@pytest.mark.parametrize("divisor", [1.0, 2 / 3, 1.7])
def test_a_step_is_added_as_the_formula_says(dtype, divisor):
    parameters = FlatParameters([nn.Parameter(normal(LENGTH).to(dtype))])
    x, after = normal(LENGTH + 1, seed=1).to(parameters.payload_dtype), parameters.buffers[0]
    expected = torch.cat([x[:-1] - (x[:-1] / divisor).to(dtype) + after, x[-1:]])
    parameters.add_step_to(x, divisor=divisor)
    assert torch.equal(x, expected)


@pytest.mark.parametrize("divisor", [1.0, 0.5])
def test_a_step_does_not_hide_an_infinite_numerator(divisor):
    parameters, x = FlatParameters([nn.Parameter(normal(LENGTH))]), normal(LENGTH)
    x[-3] = torch.inf
    parameters.add_step_to(x, divisor=divisor)
    assert (~x.isfinite()).nonzero().tolist() == [[LENGTH - 3]]


@pytest.mark.parametrize("name", ["full", "bfloat16", "float16"])
def test_a_sender_keeps_what_its_receivers_do_not_get(name):
    x = normal(LENGTH)
    wire = Wire(name, x)
    memory, sent = np.zeros(LENGTH * wire.num_bytes_per_element, np.uint8), (x * 0.3).to(wire.dtype)
    kept = x - 2 * sent
    wire.move_shares(x, 0.3, 2, memory)
    assert torch.equal(wire.view(memory), sent)
    assert torch.equal(x, kept)


@pytest.mark.parametrize("place", [0, LENGTH - 1])
def test_a_non_finite_value_is_found_in_any_piece(place):
    values = normal(LENGTH).bfloat16()
    totals = [Wire("bfloat16", values.float()).total, lambda each: sum_of([each])]
    assert all(total(values).isfinite() for total in totals)
    values[place] = torch.nan
    assert not any(total(values).isfinite() for total in totals)


def test_mixed_dtypes_make_no_temporary_copy_of_the_model():
    parameters, x = FlatParameters([nn.Parameter(normal(LENGTH).bfloat16())]), normal(LENGTH)
    wire, memory = Wire("float16", x), np.zeros(2 * LENGTH, np.uint8)

    def step():
        sum_of(parameters.buffers)
        parameters.add_step_to(x, divisor=0.75)
        wire.move_shares(x, 0.5, 1, memory)
        wire.total(wire.view(memory))
        parameters.add_(x)
        parameters.add_to(x)
        parameters.copy_from(x, divisor=0.75)

    assert largest_allocation(lambda: x.add_(parameters.buffers[0])) >= 4 * LENGTH
    assert largest_allocation(step) < 2 * LENGTH


def test_damping_does_not_depend_on_the_memory_format():
    results = []
    for memory_format in (torch.contiguous_format, torch.channels_last):  # Only the first is damped in place.
        weight = nn.Parameter(normal(16, 4, 3, 3).to(memory_format=memory_format))
        damping = Damping(FlatParameters([weight]), rank=2, share=0.1, seed=0)
        damping.before_update()
        undamped = weight.data.add_(normal(16, 4, 3, 3, seed=1)).clone()
        damping.after_update()
        assert torch.linalg.matrix_rank((weight.data - undamped).flatten(1), atol=1e-4) == 2
        results.append(weight.data)
    torch.testing.assert_close(*results)
