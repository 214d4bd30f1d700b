"""The costs of the setting `compression`, which the algorithms' cost models share. It needs no torch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from pushreduce.communication.simulated.cluster.encoding import FLOAT32, Codec, Encoding
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant, factor_bytes
from pushreduce.communication.simulated.cluster.work import Work
from pushreduce.compression.setting import SIXTEEN_BITS, Compression, compression_named

EncodedProgram = Callable[[ClusterModel, Sequence[int], Seconds, Encoding], Timeline]
"""A `Program` that also takes the encoding of its messages."""

_LOW_RANK_OPERATIONS = 5
"""The operations per parameter in `projection.py`. Most of them serve all matrices of one shape at once."""


def encoding_of(compression: str, parameter_bytes: Sequence[int]) -> Encoding:
    """Returns the encoding for a value of the setting. For low rank, each parameter counts as a square matrix."""
    chosen = compression_named(compression)
    if chosen.is_none:
        return FLOAT32
    if chosen.rank is not None:
        num_bytes = sum(
            min(num_bytes, 2 * factor_bytes(num_bytes, chosen.rank)) for num_bytes in parameter_bytes
        )
        return Encoding(num_bytes / sum(parameter_bytes))
    return Encoding(chosen.bits_per_value / 32, _codec_of(chosen))


def compressible(
    name: str,
    options: str,
    program: EncodedProgram,
    *,
    demand: float,
    work: Work,
    added_passes: float,
    only: Sequence[str] | None = None,
    sends_buckets: bool = False,
) -> Variant:
    """Returns an uncompressed variant that has `with_compression`. The first arguments are those of `Variant`.

    Args:
        added_passes: the passes over memory that error feedback adds to `work` in any format.
        only: the formats that the algorithm accepts, if it does not accept all.
        sends_buckets: whether the algorithm uses `GradientBuckets`, which alone has the factored formats.
    """

    def variant(compression: str) -> Variant:
        def encoded(model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds) -> Timeline:
            return program(model, parameter_bytes, compute, encoding_of(compression, parameter_bytes))

        return Variant(name, options, encoded, demand, work=work, compression=compression)

    def with_compression(compression: str) -> Variant | None:
        if only is not None and compression not in only:
            return None
        chosen = compression_named(compression)
        if chosen.is_auto:
            raise ValueError(
                "--compression auto chooses by timing real steps, which a plan cannot: give formats such as bfloat16, "
                "8bit and 4bit:factored instead, or use pushreduce simulate"
            )
        if chosen.is_factored and not sends_buckets:
            return None
        more = replace(work, passes=work.passes + added_passes)
        if (rank := chosen.rank) is not None:
            # Two products give the factors, and two of twice the rank give the residual and the mean.
            more = replace(
                more,
                product_ranks=(*work.product_ranks, rank, rank, 2 * rank, 2 * rank),
                operations_per_parameter=work.operations_per_parameter + _LOW_RANK_OPERATIONS,
            )
        return replace(
            variant(compression),
            name=f"{name}, {compression}",
            options=f"{options} --compression {compression}",
            work=more,
        )

    return replace(variant("none"), with_compression=with_compression)


def with_own_compression(plain: Variant, compression: Compression) -> Variant:
    """Returns a `compressible` variant with the compression that its name and its options already state."""
    if compression.is_none:
        return plain
    compressed = plain.compressed(compression.name)
    return replace(compressed, name=plain.name, options=plain.options, with_compression=None)


def in_bfloat16(plain: Variant) -> Variant:
    """Returns the form of a `compressible` variant that every plan lists."""
    return replace(plain.compressed("bfloat16"), demand=plain.demand + 1.0)


def _codec_of(compression: Compression) -> Codec:
    if compression.is_sparse:
        return "top_k"
    if compression.name in SIXTEEN_BITS:
        return "half_precision"
    return "rotated" if compression.name.endswith(":hadamard") or compression.is_factored else "quantised"
