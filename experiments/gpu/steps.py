"""Times the steps of real models on one GPU, as each of two equal hosts would see them, with DDP's hooks and ours.

    python -m experiments.gpu.steps
    python -m experiments.gpu.steps --jobs gpt2 --variants alone ours:2 --profile

A variant is alone, ddp, float16, powersgd:RANK or ours:BITS. The other host is a mirror (mirror.py).
"""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import pushreduce
from experiments.gpu import jobs, mirror
from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table

HERE = Path(__file__).parent
_GIGABITS = (math.inf, 10.0, 1.0)
_NUM_TIMINGS = 3
_SECONDS_OF_TIMING = 0.3
_LONGEST_TRANSFER_SECONDS = 1.5
"""A step whose bytes alone take longer is not run. That time is recorded as a lower bound."""


def _wrapped(model: nn.Module, variant: str) -> nn.Module:
    kind, _, number = variant.partition(":")
    if kind == "alone":
        return model
    wrapper = nn.parallel.DistributedDataParallel(model, init_sync=False)
    if kind == "float16":
        wrapper.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif kind == "powersgd":
        state = powerSGD_hook.PowerSGDState(
            None, int(number), start_powerSGD_iter=2, batch_tensors_with_same_shape=True
        )
        wrapper.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif kind == "ours":
        wrapper.register_comm_hook(pushreduce.CompressionState(int(number)), pushreduce.compression_hook)
    return wrapper


def _seconds_per_step(step: Callable[[], None], count: int) -> float:
    torch.cuda.synchronize()
    began_at = time.perf_counter()
    for _ in range(count):
        step()
    torch.cuda.synchronize()
    return (time.perf_counter() - began_at) / count


def _measure(job: jobs.Job, variant: str, link: mirror.Mirror, *, profiles: bool) -> Iterator[dict[str, Any]]:
    """Yields a row for each rate of the link."""
    trained = jobs.trained_in(job.model)
    module = _wrapped(job.model, variant)

    def step() -> None:
        with torch.autocast(trained[0].device.type, torch.bfloat16):
            loss = job.loss_of(module)
        loss.backward()
        nn.utils.clip_grad_norm_(trained, 1.0)
        job.optimizer.step()
        job.optimizer.zero_grad()

    link.bytes_per_second = math.inf
    _seconds_per_step(step, 3)
    link.bytes_sent = 0
    seconds = _seconds_per_step(step, 1)
    num_bytes = link.bytes_sent
    if profiles:
        with torch.profiler.profile() as profile:
            _seconds_per_step(step, 1)
        print(profile.key_averages().table("self_device_time_total", row_limit=25))
    for gigabits in _GIGABITS[: 1 if variant == "alone" else None]:
        link.bytes_per_second = gigabits * 1e9 / 8
        times = [transfer := num_bytes / link.bytes_per_second]
        if transfer <= _LONGEST_TRANSFER_SECONDS:
            count = math.ceil(_SECONDS_OF_TIMING / max(seconds, transfer))
            times = [_seconds_per_step(step, count) for _ in range(_NUM_TIMINGS)]
        yield {
            "gigabits": gigabits,
            "bits": 8 * num_bytes / sum(parameter.numel() for parameter in trained),
            "was_run": transfer <= _LONGEST_TRANSFER_SECONDS,
            "median_ms": 1e3 * median(times),
            "min_ms": 1e3 * min(times),
            "max_ms": 1e3 * max(times),
        }
    if module is not job.model:
        module._remove_autograd_hooks()


def _cell(row: dict[str, str]) -> str:
    middle, least, most = (float(row[f"{name}_ms"]) for name in ("median", "min", "max"))
    return f"{middle:.0f} ({least:.0f} to {most:.0f})" if row["was_run"] == "True" else f"over {middle:.0f}"


def _table(rows: Sequence[dict[str, str]]) -> str:
    lines = []
    for job, variant in dict.fromkeys((row["job"], row["variant"]) for row in rows):
        own = [row for row in rows if (row["job"], row["variant"]) == (job, variant)]
        cells = [*map(_cell, own), *[""] * (len(_GIGABITS) - len(own))]
        lines.append([jobs.TITLES[job], f"`{variant}`", f"{float(own[0]['bits']):.1f}", *cells])
    return markdown_table(["Job", "Variant", "Bits per weight", "Unlimited", "10 Gbit/s", "1 Gbit/s"], lines)


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--jobs", nargs="*", choices=list(jobs.TITLES), default=list(jobs.TITLES))
    parser.add_argument(
        "--variants", nargs="+", default="alone ddp float16 powersgd:128 ours:4 ours:2".split()
    )
    parser.add_argument("--profile", action="store_true", help="list the kernels of a step")
    arguments = parser.parse_args()
    if not torch.cuda.is_available():
        raise SystemExit("this experiment needs a GPU")
    device = torch.device("cuda", 0)
    link = mirror.start(device)
    mirror.cycles_per_second()
    with own_results.beside(HERE, ["steps.csv", "steps.md"], publish=arguments.publish) as folder:
        for name in arguments.jobs:
            job = jobs.build(name, device)
            for variant in arguments.variants:
                measured = _measure(job, variant, link, profiles=arguments.profile)
                rows = [{"job": name, "variant": variant, **row} for row in measured]
                print(name, variant, *(f"{row['median_ms']:.1f} ms" for row in rows), flush=True)
                replace_rows(folder / "steps.csv", rows, ["job", "variant", "gigabits"])
                gc.collect()
            del job
        write_table(folder / "steps.md", _table(read_rows(folder / "steps.csv")))


if __name__ == "__main__":
    main()
