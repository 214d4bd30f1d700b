"""The factored format against an independent reading of its bytes, and the properties that training relies on."""

import random

import numpy as np
import pytest
import scipy.linalg
import torch

from pushreduce.compression.formats.factored import Factored
from pushreduce.compression.formats.quantised import Quantised

ROWS, COLUMNS = 128, 384


def encoded(wire_format, matrix):
    payload = torch.empty(wire_format.num_bytes(matrix.numel()), dtype=torch.uint8)
    wire_format.encode(matrix.flatten(), payload)
    return payload


def received(matrix, bits=3, wire_format=None):
    wire_format = wire_format or Factored(bits, [tuple(matrix.shape)], is_gathered=True)
    out = torch.empty(matrix.numel(), dtype=matrix.dtype)
    wire_format.decode(encoded(wire_format, matrix), out)
    return out.view_as(matrix)


def gradient(seed=0):
    """Returns a matrix with two strong directions, and rows and columns of very different sizes."""
    generator = torch.Generator().manual_seed(seed)

    def normal(*shape):
        return torch.randn(shape, generator=generator)

    noise = normal(ROWS, COLUMNS) * normal(ROWS, 1).exp() * normal(1, COLUMNS).exp()
    return 10 * normal(ROWS, 2) @ normal(2, COLUMNS) + noise, noise


def read_by_hand(payload, rank):
    """Decodes one matrix in 2 bits with NumPy in float64."""
    data = payload.numpy().tobytes()
    position = 0

    def take(dtype, *shape):
        nonlocal position
        array = np.frombuffer(data, dtype, int(np.prod(shape)), position).reshape(shape)
        position += array.nbytes
        return array

    def scales(*shape):  # The 8-bit type is the upper byte of a float16.
        return (take(np.uint8, *shape).astype(np.uint16) << 8).view(np.float16).astype(float)

    *units, unit_of_scales = take(np.float32, rank + 1).astype(float)
    directions = take(np.int8, rank, ROWS).T * np.array(units) @ take(np.int8, rank, COLUMNS)
    scale = scales(ROWS, 1) * scales(1, COLUMNS) * unit_of_scales / 2**15
    position += -position % 8
    codes = take(np.uint8, ROWS * COLUMNS // 4, 1) >> np.array([0, 2, 4, 6]) & 3
    generator = random.Random(0)
    signs = np.array([2 * generator.getrandbits(1) - 1 for _ in range(32)])
    rest = ((2.0 * codes.reshape(-1, 32) - 3) @ scipy.linalg.hadamard(32) * signs).reshape(-1, 256)
    return directions + scale * (rest * take(np.float32, len(rest), 1)).reshape(ROWS, COLUMNS)


def test_decoding_equals_an_independent_reading_of_the_bytes():
    matrix = gradient()[0].double()
    payload = encoded(Factored(2, [(ROWS, COLUMNS)], is_gathered=True), matrix)
    np.testing.assert_allclose(
        received(matrix, bits=2), read_by_hand(payload, rank=3), rtol=1e-12, atol=1e-12
    )


@pytest.mark.parametrize(("bits", "error"), [(4, 0.14), (3, 0.23), (2, 0.4)])
def test_the_error_is_a_share_of_what_the_directions_leave(bits, error):
    matrix, noise = gradient()
    assert torch.dist(received(matrix, bits), matrix) < error * noise.norm()
    plain = received(matrix, wire_format=Quantised(bits, rotation_size=256))
    assert torch.dist(plain, matrix) > 1.5 * torch.dist(received(matrix, bits), matrix)


def test_a_small_row_is_as_faithful_as_a_large_one():
    matrix = torch.randn(ROWS, 64, generator=torch.Generator().manual_seed(0))
    matrix[::2] *= 1e-4
    assert ((received(matrix) - matrix).norm(dim=1) / matrix.norm(dim=1)).max() < 0.35


@pytest.mark.parametrize("factor", [2.0**-50, 2.0**40])
def test_the_size_of_the_values_does_not_matter(factor):
    matrix, noise = gradient()
    assert torch.dist(received(matrix * factor) / factor, matrix) < 0.23 * noise.norm()


@pytest.mark.parametrize("bits", [4, 3, 2])
def test_zeros_arrive_as_zeros(bits):
    matrix, noise = gradient()
    matrix[5] = matrix[:, 7] = 0
    assert torch.dist(received(matrix, bits), matrix) < 0.45 * noise.norm()
    matrix[:40] *= torch.rand(40, COLUMNS, generator=torch.Generator().manual_seed(0)) < 0.5
    assert not received(matrix, bits)[matrix == 0].any()
    assert not received(torch.zeros(ROWS, COLUMNS), bits).any()


@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_a_value_that_is_not_finite_stays_so(value):
    matrix = gradient()[0]
    matrix[3, 4] = value
    assert not received(matrix)[3, 4].isfinite()


def test_the_precision_of_products_does_not_change_the_decoded_bits():
    wire_format = Factored(3, [(ROWS, COLUMNS)], is_gathered=True)
    payload = encoded(wire_format, gradient()[0])
    usual, coarse = torch.empty(2, ROWS * COLUMNS)
    wire_format.decode(payload, usual)
    torch.set_float32_matmul_precision("medium")
    try:
        wire_format.decode(payload, coarse)
    finally:
        torch.set_float32_matmul_precision("highest")
    assert coarse.equal(usual)
