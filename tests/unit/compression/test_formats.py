"""The wire formats against plain NumPy definitions."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from pushreduce.algorithms.oracles.compressed import decoded
from pushreduce.communication.interface import wire_format
from pushreduce.compression.formats import format_named, quantised

QUANTISED = [f"{bits}bit{rotation}" for bits in (8, 4, 3, 2, 1) for rotation in ("", ":hadamard")]
NAMES = ["bfloat16", "float16", *QUANTISED, "topk:0.03"]


def normal(num_elements, dtype=torch.float64):
    return torch.randn(num_elements, generator=torch.Generator().manual_seed(0), dtype=dtype)


def received(name, values):
    form = format_named(name)
    payload = torch.empty(form.num_bytes(len(values)), dtype=torch.uint8)
    before, out = values.clone(), torch.full_like(values, 7.0)
    form.encode(values, payload)
    torch.testing.assert_close(values, before, rtol=0, atol=0, equal_nan=True)
    form.decode(payload, out)
    added = torch.ones_like(values)
    form.decode(payload, added, alpha=-0.5)
    torch.testing.assert_close(added, 1 - out / 2, equal_nan=True)
    errors, same_payload = values.clone(), torch.empty_like(payload)
    form.encode_and_leave_errors(errors, same_payload, None)
    form.leave_errors(payload, before, None)
    assert torch.equal(same_payload, payload)
    torch.testing.assert_close(errors.nan_to_num(0, 0, 0), before.nan_to_num(0, 0, 0), rtol=0, atol=0)
    return out


def rotation():
    """Sylvester's matrix with the format's signs, normalised."""
    matrix = np.ones((1, 1))
    for _ in range(8):
        matrix = np.block([[matrix, matrix], [matrix, -matrix]])
    signs = quantised.rotate(torch.eye(256, dtype=torch.float64))[:, 0].numpy().copy()
    assert 100 < (signs == 1).sum() == 256 - (signs == -1).sum() < 156
    return matrix * signs / 16


@pytest.mark.parametrize("name", QUANTISED)
def test_quantisation_takes_the_nearest_levels_and_the_best_scale(name, monkeypatch):
    monkeypatch.setattr(wire_format, "_CPU_TILE_ELEMENTS", 512)
    bits, values = int(name[0]), normal(1500) ** 3 + 1e-6
    basis = rotation() if "hadamard" in name else np.eye(256)
    expected = []
    for block in np.pad(values.numpy(), (0, 36)).reshape(-1, 256):
        block = basis @ block
        if bits >= 4:
            grid = np.linspace(-1, 1, 2**bits - 1) * abs(block).max()
        else:
            grid = (
                (np.arange(2**bits) - (2**bits - 1) / 2) * (0.75 if bits == 3 else 1.25) * abs(block).mean()
            )
        ties_as_ours = np.where(block == 0, 1e-9 if bits in (2, 3) else -1e-9, block)
        nearest = grid[abs(ties_as_ours[:, None] - grid).argmin(1)]
        expected.append(basis.T @ nearest * (nearest @ block) / (nearest @ nearest))
    np.testing.assert_allclose(received(name, values), np.concatenate(expected)[:1500], rtol=1e-6, atol=1e-12)


def test_top_k_sends_the_largest_values_of_each_block():
    values = normal(2 * 4096 + 50)
    result = received("topk:0.03125", values)
    for block, sent in zip(values.split(4096), result.split(4096), strict=True):
        largest, step = block.abs().argsort(descending=True)[:128], block.abs().max() / 7
        expected = torch.zeros_like(block).index_copy_(0, largest, (block[largest] / step).round() * step)
        torch.testing.assert_close(sent, expected, rtol=1e-6, atol=0)


@pytest.mark.parametrize(
    ("name", "bits"),
    [
        ("float16", 16),
        ("8bit", 8.125),
        ("2bit:hadamard", 2.125),
        ("3bit", 3.125),
        ("1bit", 1.125),
        ("topk:0.25", 4.008),
    ],
)
def test_the_bits_are_packed(name, bits):
    assert 8 * format_named(name).num_bytes(1 << 20) / (1 << 20) == pytest.approx(bits, abs=1e-3)


@pytest.mark.parametrize("name", [name for name in NAMES if name != "float16"])
def test_the_error_is_smaller_than_the_values_whatever_they_are(name):
    """Otherwise the residual of error feedback could grow without bound."""
    spike = torch.zeros(4096).index_fill_(0, torch.tensor(9), 5.0)
    gaussian = normal(4096, torch.float32)
    for values in (
        gaussian,
        gaussian**5,
        spike,
        torch.ones(300),
        gaussian * 1e-30,
        gaussian * 1e30,
        gaussian[:1],
    ):
        assert (received(name, values) - values).double().norm() < values.double().norm()
    assert not received(name, torch.zeros(300)).any()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("share", [0.002, 0.5, 0.98])
def test_zeros_arrive_as_zeros_and_the_other_values_as_in_the_oracle(name, share):
    is_zero = torch.rand(5000, generator=torch.Generator().manual_seed(1)) < share
    values = normal(5000).masked_fill(is_zero, 0.0)
    result = received(name, values)
    assert not result[is_zero].any()
    assert (result - values).norm() < (0.5 if name[0] in "2348" else 0.95) * values.norm()
    np.testing.assert_allclose(result, decoded(values.numpy(), name), rtol=1e-9)


def test_a_rotation_spreads_outliers():
    values = normal(1 << 14) ** 3 + 1e-6
    plain, rotated = (
        (received(name, values) - values).norm() / values.norm() for name in ("2bit", "2bit:hadamard")
    )
    assert rotated < 0.35 < 0.55 < plain


def test_a_cpu_that_multiplies_matrices_in_bfloat16_decodes_the_same_values(monkeypatch):
    form, exact = format_named("8bit:hadamard"), normal(1024, torch.float32)
    payload, out = torch.empty(form.num_bytes(1024), dtype=torch.uint8), torch.empty(1024)
    form.encode(exact, payload)
    form.decode(payload, exact)

    def as_with_amx(first, second, *, out, bmm=torch.bmm):
        return bmm(first, second.bfloat16().float() if second.dtype == torch.float32 else second, out=out)

    monkeypatch.setattr(torch, "bmm", as_with_amx)
    monkeypatch.setattr(torch.backends.mkldnn, "matmul", SimpleNamespace(fp32_precision="bf16"))
    form.decode(payload, out)
    assert torch.equal(out, exact)


@pytest.mark.parametrize("bad", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("name", NAMES)
def test_a_value_that_is_not_finite_arrives_as_one(name, bad):
    """All ranks can then skip the step."""
    values = normal(2 * 4096, torch.float32).index_fill_(0, torch.tensor(77), bad)
    result = received(name, values)
    assert not result[77].isfinite()
    assert result[4096:].isfinite().all()


@pytest.mark.parametrize("name", ["5bit", "topk:0", "topk:1.5", "topk:nan", "topk:", "float32"])
def test_an_unknown_format_is_refused(name):
    with pytest.raises(ValueError, match=r"format|fraction|float"):
        format_named(name)
