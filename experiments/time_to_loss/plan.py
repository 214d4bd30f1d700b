"""The task, the link and the systems of the comparison."""

from __future__ import annotations

from pathlib import Path

from experiments.harness.peers import DiLoCoSettings

HERE = Path(__file__).parent
NUM_HOSTS, ROUND_TRIP_MS = 2, 50
TRANSFER_STEPS = 8.3
"""The steps that a float32 all-reduce lasts. GPT-2's takes 4.16 s at 1 Gbit/s, and its step on a GPU about 0.5 s."""

MODEL, VOCABULARY_SIZE, CONTEXT_LENGTH = "gpt-tiny", 1024, 128
BATCH_SIZE, NUM_VALIDATION_SEQUENCES = 16, 64
"""Both are per host."""
LEARNING_RATE, WARMUP_STEPS = 3e-3, 50
"""The rate stays constant after the warm-up, because a system does not know how many steps it will need."""
EVALUATION_PERIOD = 20


BASELINE, OURS = "ddp", "auto"
TITLES = {
    BASELINE: "DDP",
    "ddp+powersgd": "DDP with the PowerSGD hook",
    "torchft": "torchft's DiLoCo",
    "torchft-streaming": "torchft's Streaming DiLoCo",
    OURS: "pushreduce, `auto`",
}
POWER_SGD_RANK = 16
DILOCO = {
    "torchft": DiLoCoSettings(20, 0.5, 0.5, has_buckets=True),
    "torchft-streaming": DiLoCoSettings(
        20, 0.5, 0.5, num_fragments=4, delay=2, local_share=0.5, has_buckets=True
    ),
}
