"""A script for torchrun with tensors of given shapes, in which sleeps stand for a GPU. It prints a step's seconds.

Its arguments are a JSON file with the shapes, the seconds of a step's passes, the steps to leave out, the steps to
time, and a hook of `peers.ddp`, if any. Without torchrun's variables, it trains alone.
"""

import json
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn

from experiments.harness import peers, timing

_FORWARD_SHARE = 1 / 3
_TENSORS_PER_SLEEP = 10


class _SleepingLayer(torch.autograd.Function):
    """Passes its input on. Its backward pass sleeps, and then gives a weight a fixed gradient."""

    @staticmethod
    def forward(
        context: Any, inputs: torch.Tensor, _: nn.Parameter, noise: torch.Tensor, seconds: float
    ) -> Any:
        context.noise = noise
        context.seconds = seconds
        return inputs.clone()

    @staticmethod
    def backward(context: Any, of_outputs: torch.Tensor) -> Any:
        if context.seconds:
            time.sleep(context.seconds)
        return of_outputs, context.noise.clone(), None, None


class SleepingModel(nn.Module):
    """A model whose gradients become ready one after the other during the backward pass, as they do on a GPU."""

    def __init__(self, shapes: list[list[int]], seconds: float, rank: int) -> None:
        super().__init__()
        self._seconds = seconds
        torch.manual_seed(0)
        self.weights = nn.ParameterList(0.02 * torch.randn(shape) for shape in shapes)
        torch.manual_seed(1 + rank)
        self._noises = [0.001 * torch.randn(shape) for shape in shapes]

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        time.sleep(_FORWARD_SHARE * self._seconds)
        sleeping = range(0, len(self.weights), _TENSORS_PER_SLEEP)
        seconds = (1 - _FORWARD_SHARE) * self._seconds / len(sleeping)
        for index, weight in enumerate(self.weights):
            inputs = _SleepingLayer.apply(
                inputs, weight, self._noises[index], seconds if index in sleeping else 0
            )
        return inputs


def main() -> None:
    shapes_file, seconds, num_left_out, num_timed, *hook = sys.argv[1:]
    shapes = json.loads(Path(shapes_file).read_text())
    model: nn.Module = SleepingModel(shapes, float(seconds), int(os.environ.get("RANK", 0)))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)

    def step(_: int) -> None:
        model(torch.zeros(1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    with ExitStack() as stack:
        if "RANK" in os.environ:
            distributed.init_process_group("gloo")
            stack.callback(distributed.destroy_process_group)
            model = stack.enter_context(peers.ddp(model, "".join(hook)))
        times = timing.time_steps(step, range(int(num_left_out) + int(num_timed)))
    print((times[-1] - times[int(num_left_out)]) / int(num_timed))


if __name__ == "__main__":
    main()
