"""The factored format against an independent reading of its bytes, and the properties that training relies on.

Each test runs with the definition, and with the kernels where they can: on a GPU, or under TRITON_INTERPRET=1.
"""

import os
import random
from itertools import pairwise

import numpy as np
import pytest
import scipy.linalg
import torch

from pushreduce.compression.error_feedback import views_of
from pushreduce.compression.factored import layout
from pushreduce.compression.factored.codec import DefinedCodec, difference_on

IS_INTERPRETED = os.environ.get("TRITON_INTERPRET") == "1"
DEVICE = torch.device("cuda" if torch.cuda.is_available() and not IS_INTERPRETED else "cpu")
HAS_KERNELS = IS_INTERPRETED or DEVICE.type == "cuda"
ROWS, COLUMNS = 128, 384
WIDTHS = [8, 4, 3, 2]
needs_kernels = pytest.mark.skipif(
    not HAS_KERNELS, reason="test_factored_kernels.py runs it in the interpreter"
)


def kernel_codec(pieces, bits):
    from pushreduce.compression.factored.launches import KernelCodec

    return KernelCodec(pieces, bits, DEVICE)


@pytest.fixture(params=["definition", *["kernels"] * HAS_KERNELS])
def new_codec(request):
    return DefinedCodec if request.param == "definition" else kernel_codec


class Sender:
    """Encodes gradients with the layout of some tensors, and keeps their residual."""

    def __init__(self, new_codec, tensors, bits):
        self.tensors, self.bits = tensors, bits
        length = sum(tensor.numel() for tensor in tensors)
        self.pieces = layout.pieces_of(layout.spans_of(tensors), 0, length)
        self.codec = new_codec(self.pieces, bits)
        self.residual = torch.zeros(length, device=DEVICE)

    def encode(self, *gradients):
        bucket = torch.empty(len(self.residual), dtype=gradients[0].dtype)
        for view, gradient in zip(views_of(bucket, self.tensors), gradients, strict=True):
            view.copy_(gradient)
        message = torch.full((self.codec.num_bytes,), 77, dtype=torch.uint8, device=DEVICE)
        self.codec.encode(on_device := bucket.to(DEVICE, copy=True), self.residual, message)
        torch.testing.assert_close(on_device.cpu(), bucket, rtol=0, atol=0, equal_nan=True)
        return message

    def send(self, *gradients):
        """Returns what arrives of the first gradient."""
        out = torch.full_like(self.residual, torch.nan)
        self.codec.decode(self.encode(*gradients)[None], 1.0, out)
        return views_of(out.cpu(), self.tensors)[0]

    @property
    def errors(self):
        return views_of(self.residual.cpu().clone(), self.tensors)[0]


def received(new_codec, matrix, bits=3):
    return Sender(new_codec, [matrix], bits).send(matrix)


def gradient(seed=0):
    """Returns a matrix with two strong directions, and rows and columns of very different sizes."""
    generator = torch.Generator().manual_seed(seed)

    def normal(*shape):
        return torch.randn(shape, generator=generator)

    noise = normal(ROWS, COLUMNS) * normal(ROWS, 1).exp() * normal(1, COLUMNS).exp()
    return 10 * normal(ROWS, 2) @ normal(2, COLUMNS) + noise, noise


def read_by_hand(message, bits, rank):
    """Decodes one matrix with NumPy in float64."""
    data = message.cpu().numpy().tobytes()
    position = 0

    def take(dtype, *shape):
        nonlocal position
        array = np.frombuffer(data, dtype, int(np.prod(shape)), position).reshape(shape)
        position += array.nbytes + -array.nbytes % 16
        return array

    units = take(np.float32, rank).astype(float)
    steps = (take(np.uint16, ROWS, COLUMNS // 128, 1).astype(np.uint32) << 16).view(np.float32).astype(float)
    directions = take(np.int8, rank, ROWS).T * units @ take(np.int8, rank, COLUMNS)
    exponents, quarters = np.divmod(take(np.uint8, COLUMNS).astype(int), 4)
    scales = 2.0 ** (exponents - 30) * (1 + quarters / 4) * (exponents + quarters > 0)
    if bits == 8:
        codes = take(np.uint8, ROWS, COLUMNS).astype(int)
    else:
        planes = take(np.uint8, bits, ROWS, COLUMNS // 8).astype(int)
        words = sum(plane << 8 * number for number, plane in enumerate(planes))
        codes = words[..., None] >> bits * np.arange(8) & 2**bits - 1
    codes = codes.reshape(ROWS, -1, 128)
    generator = random.Random(0)
    signs = np.array([2 * generator.getrandbits(1) - 1 for _ in range(layout.GROUP)])
    odd = (2.0 * codes + 1 - 2**bits).reshape(-1, layout.GROUP)
    rotated = (odd @ scipy.linalg.hadamard(layout.GROUP) * signs).reshape(codes.shape)
    rest = (np.where(steps < 0, 2.0 * codes - 2**bits, rotated) * abs(steps)).reshape(ROWS, COLUMNS)
    return np.where(((steps < 0) & (codes == 0)).reshape(ROWS, COLUMNS), 0.0, directions + scales * rest)


@pytest.mark.parametrize("bits", WIDTHS)
def test_decoding_equals_an_independent_reading_of_the_bytes(new_codec, bits):
    matrix = gradient()[0]
    matrix[5] = matrix[:, 7] = matrix[20:30, 200] = 0
    sender = Sender(new_codec, [matrix], bits)
    message, out = sender.encode(matrix), torch.empty_like(sender.residual)
    sender.codec.decode(message[None], 1.0, out)
    np.testing.assert_array_equal(
        out.cpu().view_as(matrix), read_by_hand(message, bits, 3 * (bits < 8)).astype(np.float32)
    )


@pytest.mark.parametrize(("bits", "error"), [(8, 0.01), (4, 0.14), (3, 0.23), (2, 0.4)])
def test_the_error_is_a_share_of_what_the_directions_leave_and_stays_in_the_residual(new_codec, bits, error):
    matrix, noise = gradient()
    sender = Sender(new_codec, [matrix], bits)
    first = sender.send(matrix)
    assert torch.dist(first, matrix) < error * (noise if bits < 8 else matrix).norm()
    torch.testing.assert_close(first + sender.send(matrix) + sender.errors, 2 * matrix, atol=1e-4, rtol=1e-5)


@pytest.mark.parametrize(("bits", "error"), [(8, 0.015), (3, 0.35)])
def test_a_small_row_or_column_is_as_faithful_as_a_large_one(new_codec, bits, error):
    for dim in (0, 1):
        matrix = torch.randn(ROWS, 128, generator=torch.Generator().manual_seed(0))
        matrix.movedim(1 - dim, 0)[::2] *= 1e-4
        errors = received(new_codec, matrix, bits) - matrix
        assert (errors.norm(dim=dim) / matrix.norm(dim=dim)).max() < error


@pytest.mark.parametrize("factor", [1e-18, 1e22, 1e30])
def test_the_size_of_the_values_does_not_matter(new_codec, factor):
    matrix, noise = gradient()
    assert torch.dist(received(new_codec, matrix * factor) / factor, matrix) < 0.23 * noise.norm()


@pytest.mark.parametrize("bits", WIDTHS)
def test_zeros_arrive_as_zeros_and_their_residuals_wait(new_codec, bits):
    matrix, noise = gradient()
    sender = Sender(new_codec, [matrix], bits)
    sender.send(matrix)
    errors = sender.errors
    matrix[5] = matrix[:, 7] = 0
    matrix[:40] *= torch.rand(40, COLUMNS, generator=torch.Generator().manual_seed(0)) < 0.5
    arrived = sender.send(matrix)
    assert not arrived[matrix == 0].any()
    assert torch.dist(arrived, matrix) < 0.75 * noise.norm()
    assert sender.errors[matrix == 0].equal(errors[matrix == 0])
    errors = sender.errors
    assert not sender.send(torch.zeros_like(matrix)).any()
    assert sender.errors.equal(errors)


@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_a_value_that_is_not_finite_stays_so_and_spoils_no_other(new_codec, value):
    matrix, noise = gradient()
    spoiled = matrix.clone()
    spoiled[3, 4] = matrix[3, 4] * 0 + value
    sender = Sender(new_codec, [matrix], 3)
    arrived = sender.send(spoiled)
    assert arrived.isfinite().equal(spoiled.isfinite())
    assert (arrived - matrix).nan_to_num().norm() < 0.25 * noise.norm()
    assert sender.residual.isfinite().all()


@pytest.mark.parametrize("bits", WIDTHS)
def test_the_errors_of_a_spike_do_not_return_even_after_a_zero_gradient(new_codec, bits):
    matrix = gradient()[1]
    sender = Sender(new_codec, [matrix], bits)
    sender.send(1e4 * gradient(1)[1])
    assert not sender.send(torch.zeros_like(matrix)).any()
    assert sender.send(matrix).norm() < 1.5 * matrix.norm()


def test_the_precision_of_products_does_not_change_the_decoded_bits():
    matrix = gradient()[0]
    sender = Sender(DefinedCodec, [matrix], 8)
    message = sender.encode(matrix)[None]
    usual, coarse = torch.empty(2, ROWS * COLUMNS, device=DEVICE)
    sender.codec.decode(message, 1.0, usual)
    torch.set_float32_matmul_precision("medium")
    try:
        sender.codec.decode(message, 1.0, coarse)
    finally:
        torch.set_float32_matmul_precision("highest")
    assert coarse.equal(usual)


def odd_tensors(generator, dtype=torch.float32):
    shapes = [(33, 130), (7,), (), (300, 16), (0, 5), (41, 8, 3, 3), (1, 70, 50), (5000,), (4, 257)]
    tensors = [torch.randn(shape, generator=generator).to(dtype) for shape in shapes]
    tensors[5] = tensors[5].contiguous(memory_format=torch.channels_last)
    tensors[6] = tensors[6].transpose(1, 2)
    tensors[0][3] = tensors[3][:, 2] = tensors[5][7, 1] = 0
    return tensors


@needs_kernels
@pytest.mark.parametrize(
    ("bits", "dtype"), [(8, torch.float32), (4, torch.float16), (3, torch.float64), (2, torch.float32)]
)
def test_the_kernels_decode_the_bits_of_the_definition_on_odd_shapes_and_strides(bits, dtype):
    generator = torch.Generator().manual_seed(bits)
    senders = [
        Sender(new, odd_tensors(generator), bits) for new in (kernel_codec, DefinedCodec, kernel_codec)
    ]
    gradients = [odd_tensors(generator, dtype) for _ in senders]
    gradients[1] = gradients[0]
    gradients[2][0][4, 129] = gradients[2][1][0] = torch.inf
    messages = torch.stack([sender.encode(*each) for sender, each in zip(senders, gradients, strict=True)])
    assert senders[0].residual.norm().item() == pytest.approx(senders[1].residual.norm().item(), rel=0.05)
    fused = torch.empty_like(senders[0].residual, dtype=dtype)
    defined = torch.empty_like(fused, device="cpu")
    senders[0].codec.decode(messages, 1 / 3, fused)
    senders[1].codec.decode(messages.cpu(), 1 / 3, defined)
    assert (~defined.isfinite()).sum() == 2
    assert fused.cpu().nan_to_num().view(torch.uint8).equal(defined.nan_to_num().view(torch.uint8))


@needs_kernels
def test_the_kernels_pass_the_check_of_their_first_use():
    for dtype in [torch.float32] if IS_INTERPRETED else [torch.float32, torch.bfloat16, torch.float16]:
        assert difference_on(DEVICE, dtype) == ""


@pytest.mark.parametrize("count", [1, 2, 3, 8, 50])
def test_the_pieces_of_all_parts_cover_a_bucket_once(count):
    tensors = [*odd_tensors(torch.Generator()), torch.empty(5000, 1000, device="meta")]
    spans, length = layout.spans_of(tensors), sum(tensor.numel() for tensor in tensors)
    cuts = layout.cuts_of(spans, 0, length, count)
    pieces = [piece for ends in pairwise(cuts) for piece in layout.pieces_of(spans, *ends)]
    assert [piece.start for piece in pieces] + [length] == [0] + [piece.stop for piece in pieces]
    assert np.diff(cuts).max() < length / count + 33_000
    assert layout.record_offsets(pieces, 4)[-1] < 4.6 / 8 * length
