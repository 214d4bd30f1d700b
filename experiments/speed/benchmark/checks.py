"""Measures the cost per step of `DistributedOptimizer`'s checks, on two ranks and a model of realistic size.

    mpirun -np 2 python -m experiments.speed.benchmark.checks --directory DIR --model resnet50 --algorithm lasgd

The result is the CPU time of the checks as a percentage of the CPU time of the same step's forward and backward pass.
`--pairs` is the number of steps. The checks include everything in `step()` outside the algorithm, the drift check,
the votes of all-reduce SGD, and the thread of the side channel.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from experiments.harness import timing
from experiments.speed.benchmark import workbench
from experiments.speed.benchmark.piece import parse_arguments
from pushreduce.communication.runtime.health import shutdown
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.workloads.language.model import GPT, SIZES

_TOKENS, _VOCABULARY = 128, 50257


def model_and_loss(name: str, batch_size: int) -> tuple[nn.Module, Callable[[], torch.Tensor]]:
    """Returns a language model or a torchvision classifier, and a function that computes its loss on a random batch."""
    model: nn.Module
    if name in SIZES:
        model = GPT(SIZES[name], _VOCABULARY, _TOKENS)
        inputs = targets = torch.randint(_VOCABULARY, (batch_size, _TOKENS))
    else:
        import torchvision

        model = torchvision.models.get_model(name)
        inputs, targets = torch.randn(batch_size, 3, 224, 224), torch.randint(1000, (batch_size,))
    return model, lambda: nn.functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())


def main() -> None:
    """Runs the benchmark and prints its results."""
    arguments = parse_arguments(__doc__)
    communicator = workbench.start()
    model, loss = model_and_loss(arguments.model, arguments.batch_size)
    inner = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    optimizer = DistributedOptimizer(inner, model, arguments.algorithm, communicator=communicator)
    worker, seconds = optimizer._worker, Counter[str]()

    def count(owner: Any, method: str, **signs: int) -> None:
        """Adds the time inside a method to some accounts, and subtracts it from others."""
        if owner is None:  # The algorithm has no such check.
            return
        original = getattr(owner, method)

        def timed(*given: Any) -> Any:
            start = time.thread_time()
            result = original(*given)
            seconds.update({account: sign * (time.thread_time() - start) for account, sign in signs.items()})
            return result

        setattr(owner, method, timed)

    count(optimizer, "step", checks=1)
    count(worker.algorithm, "step", checks=-1)
    count(worker, "average_gradients", checks=1, compute=-1)
    count(worker.early_average, "average_gradients", checks=-1)
    count(worker.drift, "before_update", checks=1)
    for method in ("_post_control", "_sample", "_scale", "_gradients"):
        count(worker.early_average, method, checks=1)
    for method in ("have_changed", "layout"):
        count(getattr(worker.early_average, "_buffers", None), method, checks=1)
    (thread,) = (each for each in threading.enumerate() if each.name == "side channel")
    thread_clock = time.pthread_getcpuclockid(thread.ident or 0)
    percentages, compute_ms = [], []
    for _ in range(arguments.warm_up + arguments.pairs):
        seconds.clear()
        optimizer.zero_grad()
        start, thread_start = time.thread_time(), time.clock_gettime(thread_clock)
        loss().backward()
        compute = time.thread_time() - start + seconds["compute"]
        optimizer.step()
        percentages.append(
            100 * (seconds["checks"] + time.clock_gettime(thread_clock) - thread_start) / compute
        )
        compute_ms.append(1e3 * compute)
    optimizer.finish()
    if communicator.rank == 0:
        timing.report(
            "checks, % of compute",
            values=percentages[arguments.warm_up :],
            algorithm=arguments.algorithm,
            model=arguments.model,
            batch_size=arguments.batch_size,
            num_ranks=communicator.size,
            b_step_ms=timing.describe(compute_ms[arguments.warm_up :])["median"],
        )
    shutdown.shut_down()


if __name__ == "__main__":
    main()
