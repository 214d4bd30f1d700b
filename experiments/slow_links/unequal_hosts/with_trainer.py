"""Trains a perceptron on digits with `Trainer`, and prints its validation loss. A sleep stands for a GPU."""

from __future__ import annotations

import argparse
import tempfile
import time

import torch
from sklearn.datasets import load_digits
from torch import nn
from transformers import Trainer, TrainingArguments

import pushreduce
from pushreduce.integrations.transformers import distribute

_PIECE_SIZE, _NUM_VALIDATION_SAMPLES = 4, 357


class Perceptron(nn.Module):
    def __init__(self, seconds_per_sample: float) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(64, 384), nn.ReLU(), nn.Linear(384, 384), nn.ReLU(), nn.Linear(384, 10)
        )
        self._seconds_per_sample = seconds_per_sample

    def forward(self, pixels: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(self._seconds_per_sample * len(pixels) * self.training)
        return {"loss": nn.functional.cross_entropy(self.layers(pixels), labels)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--global-batch-size", type=int, required=True)
    parser.add_argument("--max-steps", type=int, required=True)
    parser.add_argument("--emulated-step-seconds", type=float, required=True)
    parser.add_argument("--emulated-rank-slowness", type=float, nargs="+", required=True)
    parser.add_argument("--seed", type=int, required=True)
    job = parser.parse_args()
    pushreduce.init()
    torch.manual_seed(job.seed)
    images, digits = load_digits(return_X_y=True)
    pixels, labels = torch.tensor(images / 16).float(), torch.tensor(digits)
    slowness = job.emulated_rank_slowness[pushreduce.rank()]
    model = Perceptron(slowness * job.emulated_step_seconds / job.global_batch_size)
    rows = [{"pixels": each, "labels": label} for each, label in zip(pixels, labels, strict=True)]
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder,
            per_device_train_batch_size=_PIECE_SIZE,
            gradient_accumulation_steps=job.global_batch_size // (_PIECE_SIZE * pushreduce.size()),
            max_steps=job.max_steps,
            learning_rate=0.004,
            logging_steps=10,
            seed=job.seed,
            use_cpu=True,
            disable_tqdm=True,
        )
        trainer = Trainer(model, arguments, train_dataset=rows[_NUM_VALIDATION_SAMPLES:])
        if pushreduce.size() > 1:
            distribute(trainer, algorithm="forecast", divide_batches=True)
        trainer.train()
    loss = model.eval()(pixels[:_NUM_VALIDATION_SAMPLES], labels[:_NUM_VALIDATION_SAMPLES])["loss"]
    print(f"validation loss {loss.item():.4f}")


if __name__ == "__main__":
    main()
