"""The formats in which `Communicator.average_compressed_async` can send values."""

from __future__ import annotations

import re

import torch

from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat
from pushreduce.compression.formats.quantised import Quantised
from pushreduce.compression.formats.top_k import TopK


def format_named(name: str, *, counts_senders: bool = False) -> WireFormat:
    """Returns the format for a value of the `compression` setting, such as bfloat16, 2bit:hadamard or topk:0.03.

    Args:
        counts_senders: see `WireFormat`. It applies only to top-k.

    Raises:
        ValueError: if there is no such format.
    """
    if name in ("bfloat16", "float16"):
        return HalfPrecision(getattr(torch, name))
    if match := re.fullmatch(r"([12348])bit(:hadamard)?", name):
        return Quantised(int(match[1]), is_rotated=bool(match[2]))
    if name.startswith("topk:"):
        return TopK(float(name.removeprefix("topk:")), counts_senders=counts_senders)
    raise ValueError(
        f"{name!r} is not a wire format: use bfloat16, float16, 2bit, 2bit:hadamard, topk:0.03 or similar"
    )
