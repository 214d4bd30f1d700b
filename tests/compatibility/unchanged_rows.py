"""The data of `unchanged_trainer.py`. Its values are exact, so its digests are the same on every machine."""

import torch

NUM_ROWS = 64
_NUMBERS = torch.arange(1, 8 * NUM_ROWS + 1).view(NUM_ROWS, 8) ** 2 % 751


def points():
    return [{"inputs": each / 256 - 1.5, "labels": int(each[:3].argmax())} for each in _NUMBERS]


def texts():
    return [{"input_ids": each % 16, "labels": each % 16} for each in _NUMBERS]
