"""The values of the setting `compression` and the sizes of their messages. It imports no torch or NumPy."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from math import prod

from pushreduce.settings.section import SettingsError

SIXTEEN_BITS = ("bfloat16", "float16")
_ABBREVIATIONS = {"bf16": "bfloat16", "fp16": "float16"}
_FORMS = (
    "none, bfloat16, float16, 8bit, 4bit, 3bit, 2bit, 1bit (add :hadamard to rotate the values first), topk:FRACTION "
    "with a fraction between 0 and 1, such as topk:0.03, auto or 3bit:factored for all-reduce, or lowrank:RANK with a "
    "rank of 1 or more, such as lowrank:4"
)
# These repeat the sizes in `formats`, which needs torch. A test compares the two.
_SCALE_BITS = 32
_BLOCK = 256
_SPARSE_BLOCK = 4096
_BITS_PER_KEPT_VALUE = 16
_BITS_OF_FACTORS = 0.5
"""The typical bits per value that a factored format spends on its directions and scales."""
WIDTHS = (32, 16, 8, 4, 3, 2)
"""The numbers of bits in which gradients can travel, in descending order."""


@dataclass(frozen=True)
class Compression:
    """One value of the setting. `compression_named` creates it."""

    name: str = "none"
    """The standard spelling."""
    bits_per_value: float = 32.0
    """The size of a value in a long message, including scales and indices. For low rank, see `share_of`."""
    rank: int | None = None
    """The rank of low-rank compression."""
    width: int | None = None
    """The bits of a format that sends one message for each bucket and host. See `compression_of_width`."""

    @property
    def is_none(self) -> bool:
        return self.name == "none"

    @property
    def is_auto(self) -> bool:
        """Whether a `BitChooser` picks the format. The sizes are then those of float32, which is the largest."""
        return self.name == "auto"

    @property
    def is_factored(self) -> bool:
        """Whether matrices are sent as leading directions, scales and a rounded rest."""
        return self.name.endswith(":factored")

    @property
    def is_sparse(self) -> bool:
        """Whether every worker sends its message to all others. Otherwise the traffic is that of an all-reduce."""
        return self.name.startswith("topk")

    def share_of(self, shapes: Sequence[Sequence[int]]) -> float:
        """Returns the size of one message for parameters of these shapes, relative to float32."""
        if self.rank is None:
            return self.bits_per_value / 32
        return sum(num_factor_elements(self.rank, shape) for shape in shapes) / sum(map(prod, shapes))


def compression_named(text: str) -> Compression:
    """Returns the compression that `text` names. Case does not matter, and "2 bit" and "2-bit" mean "2bit".

    Raises:
        SettingsError: if it names none. The message lists the valid forms.
    """
    word = re.sub(r"\s*:\s*", ":", str(text).strip().lower())
    if word in ("none", "full", "float32"):
        return Compression()
    if word == "auto":
        return Compression(word)
    if match := re.fullmatch(r"([8432])[-_ ]?bits?:factored", word):
        return compression_of_width(int(match[1]))
    word = _ABBREVIATIONS.get(word, word)
    if word in SIXTEEN_BITS:
        return Compression(word, 16.0)
    if match := re.fullmatch(r"([84321])[-_ ]?bits?(:hadamard)?", word):
        return Compression(f"{match[1]}bit{match[2] or ''}", int(match[1]) + _SCALE_BITS / _BLOCK)
    if (match := re.fullmatch(r"low[-_ ]?rank:([0-9]{1,9})", word)) and (rank := int(match[1])) > 0:
        return Compression(f"lowrank:{rank}", rank=rank)
    match = re.fullmatch(r"top[-_ ]?k:([0-9]*\.?[0-9]+(e-[0-9]+)?)", word)
    if match and 0.0 < (fraction := float(match[1])) < 1.0:
        num_kept = 2 * max(1, round(fraction * _SPARSE_BLOCK / 2))
        return Compression(
            f"topk:{fraction}", (num_kept * _BITS_PER_KEPT_VALUE + _SCALE_BITS) / _SPARSE_BLOCK
        )
    raise SettingsError(f"--compression is {text!r}: give {_FORMS}")


@cache
def compression_of_width(bits: int) -> Compression:
    """Returns the format for gradients that has one of the `WIDTHS`. Only the factored ones keep residuals."""
    if bits == 32:
        return Compression()
    if bits == 16:
        return Compression("bfloat16", bits, width=bits)
    return Compression(f"{bits}bit:factored", bits + _BITS_OF_FACTORS, width=bits)


def num_factor_elements(rank: int, shape: Sequence[int]) -> int:
    """Returns the number of elements in a parameter's two low-rank factors, capped at the parameter's own size."""
    return min(prod(shape), rank * (prod(shape[:1]) + prod(shape[1:])))
