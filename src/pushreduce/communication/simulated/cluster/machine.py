"""The speed of a rank's device, from which the planner charges each algorithm's own arithmetic (`work.py`)."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields

PRODUCT_RANK = 8
"""The rank of the factors at which a low-rank product is measured. With fewer columns, memory limits its speed."""


@dataclass(frozen=True)
class Machine:
    """The costs of arithmetic on one rank. With the defaults, arithmetic takes no time.

    Raises:
        ValueError: if a figure is out of range.
    """

    memory_seconds_per_byte: float = 0.0
    """The time to read or write a byte in an element-wise operation on tensors that do not fit a cache."""
    product_seconds_per_byte: float = 0.0
    """The time of a product of a matrix with a factor of rank `PRODUCT_RANK`, per byte of the matrix."""
    operation_seconds: float = 0.0
    """The time to start an operation on a tensor, however small it is."""
    network_seconds_per_byte: float = 0.0
    """The time that the computation loses for each byte that its rank sends, and receives, in the background."""
    background_share: float = 0.0
    """The share of a background thread's arithmetic that the computation loses. It is 0 if a core is spare."""
    half_precision_seconds_per_byte: float = 0.0
    """The time to encode a byte of float32 in 16 bits, with its residual, and to decode it again."""
    quantised_seconds_per_byte: float = 0.0
    """The time to encode and decode a byte of float32 in 1 to 8 bits."""
    rotated_seconds_per_byte: float = 0.0
    """The time to encode and decode a byte of float32 in 1 to 8 bits with a Hadamard rotation."""
    top_k_seconds_per_byte: float = 0.0
    """The time to encode and decode a byte of float32 with top-k."""
    flop_seconds: float = 0.0
    """The time of one floating-point operation in a product of large float32 matrices."""

    def __post_init__(self) -> None:
        for item in fields(self):
            if not 0.0 <= (value := getattr(self, item.name)) < math.inf:
                raise ValueError(f"machine.{item.name} is {value}: it must be at least 0 and finite")
        if self.background_share > 1.0:
            raise ValueError(
                f"machine.background_share is {self.background_share}: give a number from 0 to 1"
            )


_GPU_SECONDS_PER_BYTE = 1 / 700e9
TYPICAL_MACHINES = {
    # These are estimates for a GPU whose memory moves 700 GB/s, and that has 20 TFLOP/s in float32. The formats'
    # figures count their passes over memory.
    "gpu": Machine(
        memory_seconds_per_byte=_GPU_SECONDS_PER_BYTE,
        product_seconds_per_byte=2 * _GPU_SECONDS_PER_BYTE,
        operation_seconds=10e-6,
        background_share=1.0,
        half_precision_seconds_per_byte=6 * _GPU_SECONDS_PER_BYTE,
        quantised_seconds_per_byte=20 * _GPU_SECONDS_PER_BYTE,
        rotated_seconds_per_byte=30 * _GPU_SECONDS_PER_BYTE,
        top_k_seconds_per_byte=30 * _GPU_SECONDS_PER_BYTE,
        flop_seconds=1 / 20e12,
    ),
    # These are rounded results of `pushreduce calibrate` on two hosts with one AMD EPYC core each, at 1 Gbit/s.
    "cpu": Machine(
        memory_seconds_per_byte=0.026e-9,
        product_seconds_per_byte=0.14e-9,
        operation_seconds=2e-6,
        network_seconds_per_byte=1.4e-9,
        background_share=1.0,
        half_precision_seconds_per_byte=0.5e-9,
        quantised_seconds_per_byte=1.5e-9,
        rotated_seconds_per_byte=2.7e-9,
        top_k_seconds_per_byte=3.3e-9,
        flop_seconds=1 / 50e9,
    ),
}
"""The figures that `device: gpu` and `device: cpu` stand for in a cluster file."""
