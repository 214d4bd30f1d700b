"""The model and the data that `ddp_script.py` and `trainer_script.py` train.

A forecast usually gives only nearly one machine's weights, and that gap would hide mistakes. Here it gives the same
weights up to rounding, because the loss has two parts:

- `network` has the same inputs in every row, so a rank's own gradient is the mean. It goes astray if a forecast is
  missing or wrong, because its gradient depends on the weights.
- `linear` has other inputs in every row, but its gradient does not depend on the weights. It goes astray if the ranks
  train apart or lose a row.
"""

from __future__ import annotations

from pathlib import Path

import torch
from torch import nn

NUM_STEPS = 12
BATCH_SIZE = 32
LEARNING_RATE = 0.05
ADAM_EPSILON = 1e-3
"""With the usual value, rounding would decide the direction of whole steps where a gradient is nearly zero."""
OUTPUT_VARIABLE = "PUSHREDUCE_SELF_TEST_OUTPUT"
"""Names the folder for a script's weights. It is no argument, because all hosts must have the same command."""
_WIDTH = 32
_NUM_POINTS = 64


class Model(nn.Module):
    """Returns its loss as a model of Transformers does."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.network = nn.Sequential(nn.Linear(_WIDTH, _WIDTH), nn.Tanh(), nn.Linear(_WIDTH, _WIDTH))
        self.linear = nn.Linear(_WIDTH * _WIDTH, 1, bias=False)

    def forward(self, points: torch.Tensor, features: torch.Tensor) -> dict[str, torch.Tensor]:
        """Takes a batch of `rows`."""
        errors = self.network(points).float() - points
        return {"loss": errors.square().mean() + self.linear(features).float().mean()}

    def save_weights(self, path: Path) -> None:
        """Writes `weights` to a file."""
        torch.save(self.weights(), path)

    def weights(self) -> dict[str, torch.Tensor]:
        """Returns a vector on the CPU for each of the two parts."""
        return {
            name: nn.utils.parameters_to_vector(part.parameters()).detach().cpu()
            for name, part in self.named_children()
        }


def rows() -> list[dict[str, torch.Tensor]]:
    """Returns the data of one epoch. Its gradients are too small for a trainer's clipping to change them."""
    generator = torch.Generator().manual_seed(0)
    points = torch.randn(_NUM_POINTS, _WIDTH, generator=generator)
    features = 0.04 * torch.randn(NUM_STEPS * BATCH_SIZE, _WIDTH * _WIDTH, generator=generator)
    return [{"points": points, "features": row} for row in features]
