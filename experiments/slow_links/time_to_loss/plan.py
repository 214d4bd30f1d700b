"""The task, the link and the systems of the comparison."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from experiments.harness.peers import DiLoCoSettings

HERE = Path(__file__).parent
NUM_HOSTS, ROUND_TRIP_MS = 2, 50
TRANSFER_STEPS = 8.3
"""The steps that a float32 all-reduce lasts. GPT-2's takes 4.16 s at 1 Gbit/s, and its step on a GPU about 0.5 s."""

MODEL, VOCABULARY_SIZE, CONTEXT_LENGTH = "gpt-tiny", 1024, 128
BATCH_SIZE = 16
"""It is that of one host. All lengths below count its batches, so they do not depend on gradient accumulation."""
NUM_VALIDATION_SEQUENCES, EVALUATION_BATCHES = 64, 20
TARGET_LOSS, MAX_BATCHES = 4.0, 2000
FIRST_RATE, WARMUP_BATCHES = 3e-3, 50
"""The rate stays constant after the warm-up, because a system does not know how many steps it will need."""
TUNING_SEED, SEEDS = 0, (1, 2, 3)

POWER_SGD_RANK = 16
_DILOCO = DiLoCoSettings(20, 0.5, 0.5, has_buckets=True)
DILOCO = {
    "diloco": _DILOCO,
    "streaming": _DILOCO._replace(num_fragments=4, delay=2, local_share=0.5),
    "delayed": _DILOCO._replace(num_fragments=4, delay=4, local_share=0.5),
    "frequent": _DILOCO._replace(period=10, num_fragments=2, delay=4, local_share=0.5),
}


class Setting(NamedTuple):
    system: str
    variant: str = ""
    """DDP's hook, or a key of `DILOCO`."""
    accumulation: int = 1
    rate: float = FIRST_RATE


ALONE, WHITENED_ALONE, DDP, TORCHFT, OURS = "alone", "alone-whitened", "ddp", "torchft", "pushreduce"
ON_ONE_MACHINE = (ALONE, WHITENED_ALONE)
WHITENED = {"local_steps": 4, "outer": "whitened", "outer_lr": 0.8, "outer_momentum": 0.5}
"""The whitened outer step is also a better optimizer, so one machine gets it too, without delay or compression."""
TITLES = {
    ALONE: "One machine",
    WHITENED_ALONE: "One machine, whitened",
    DDP: "DDP",
    TORCHFT: "torchft",
    OURS: "pushreduce, whitened",
}
VARIANT_TITLES = {"powersgd": "PowerSGD hook", "fp16": "fp16 hook"} | {
    name: f"Streaming DiLoCo (period {each.period}, delay {each.delay})"
    if each.delay
    else f"DiLoCo (period {each.period})"
    for name, each in DILOCO.items()
}
CANDIDATES = {
    ALONE: [Setting(ALONE)],
    WHITENED_ALONE: [Setting(WHITENED_ALONE)],
    DDP: [*(Setting(DDP, "powersgd", count) for count in (2, 1, 4)), Setting(DDP, "fp16", 4)],
    TORCHFT: [Setting(TORCHFT, name) for name in ("frequent", "diloco", "streaming", "delayed")],
    OURS: [Setting(OURS)],
}
"""The settings among which `tune.py` chooses. It begins with the first."""
