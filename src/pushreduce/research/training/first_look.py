"""What a run shows before it trains: the data and the loss of a pretrained model, and the forecast of `--dry-run`."""

from __future__ import annotations

import logging
import math
import resource
import sys
from contextlib import suppress

import torch
from tqdm import tqdm

from pushreduce.research.training.evaluate import EvaluationStoppedError, score_together
from pushreduce.research.training.loop import TrainingLoop

logger = logging.getLogger(__name__)

_NUM_TRIAL_STEPS = 9
"""One warms up, and the others cover two periods of `streaming`'s usual choice."""


def show_pretrained(loop: TrainingLoop) -> None:
    """Shows what a pretrained model is about to learn, and its validation loss. It is collective."""
    workload = loop.workload
    is_first = loop.communicator.rank == 0
    if not workload.is_pretrained or loop.resumed_from_samples:
        return
    for line in workload.preview() if is_first else ():
        logger.info("%s", line)
    held = loop.rank_model
    if loop.divided_order is not None:
        workload.validation_shares = loop.divided_order.validation_shares()
    with suppress(EvaluationStoppedError), loop.account.during("evaluation"):  # The loop sees the signal too.
        measured = score_together(
            held.module, workload, loop.communicator, lambda: loop.stop_signal() is not None, held.own_passes
        )
        # Checkpoints and the summary store it as JSON.
        if math.isfinite(loss := measured["validation_loss"]):
            loop.validation_loss_before = loss
        if is_first:
            shown = (f"{metric.title} {metric.show(measured[metric.name])}" for metric in workload.metrics)
            logger.info("before training: %s, validation loss %.4f", ", ".join(shown), loss)


def show_forecast(loop: TrainingLoop) -> None:
    """Takes a few steps, and shows what the whole run would need at their rate. It is collective."""
    ranks = loop.communicator
    steps = loop.take_trial_steps(_NUM_TRIAL_STEPS)
    steps = steps[1:] or steps
    seconds = sum(step.seconds for step in steps) or 1.0
    if is_on_gpu := loop.device.type == "cuda":
        peak = torch.cuda.max_memory_allocated(loop.device)
    else:
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        peak = unit_bytes * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    own = (
        sum(step.num_samples for step in steps) / seconds,
        sum(step.bytes_sent for step in steps) / seconds,
        peak,
    )
    speeds, traffic, peaks = zip(*ranks.allgather(own), strict=True)
    if ranks.rank > 0:
        return
    total_seconds = loop.settings.training.epochs * loop.workload.num_train_samples / sum(speeds)
    logger.info(
        "this was a dry run, which has saved nothing. Judging by %d steps, the run would need:", len(steps)
    )
    logger.info("  memory:  %.2f GB of %s per rank", max(peaks) / 1e9, "the GPU" if is_on_gpu else "the host")
    if ranks.size > 1 and any(traffic):
        logger.info(
            "  traffic: %s from the busiest rank", tqdm.format_sizeof(max(traffic) * total_seconds, "B")
        )
    elif ranks.size > 1:
        logger.info("  traffic: unknown, because the workers exchange less often than that")
    logger.info(
        "  time:    %s, without evaluations and checkpoints", tqdm.format_interval(round(total_seconds))
    )
