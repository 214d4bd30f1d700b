"""A script for one machine. The tests hold it at a step by a file, or make it fail there."""

import argparse
import json
import time
from pathlib import Path
from unittest.mock import patch

import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("--arguments", type=json.loads, default={})
parser.add_argument(
    "--equal-shares", action="store_true", help="Keeps a busy machine from making a host idle."
)
parser.add_argument("--same-rows", action="store_true", help="Gives all hosts the same gradient.")
parser.add_argument("--stream", action="store_true")
parser.add_argument("--twice", action="store_true")
options = parser.parse_args()
if options.equal_shares:
    patch("pushreduce.algorithms.base.shares._MIN_SAVED_SECONDS", float("inf")).start()


class Model(nn.Sequential):
    def forward(self, inputs, labels):
        return {"loss": nn.functional.cross_entropy(super().forward(inputs), labels)}


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows[:48])


class Pace(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"step {state.global_step} done", flush=True)
        if Path(f"fail{state.global_step}").exists():
            raise KeyError("the script's own mistake")
        while Path(f"hold{state.global_step}").exists():
            time.sleep(0.05)


torch.manual_seed(1)
inputs = torch.randn(1, 8).expand(70, 8) if options.same_rows else torch.randn(70, 8)
rows = [{"inputs": each, "labels": int(each[:3].argmax())} for each in inputs]
arguments = {
    "per_device_train_batch_size": 6,
    "learning_rate": 0.01,
    "num_train_epochs": 2,
    "eval_strategy": "epoch",
    "logging_steps": 3,
    "disable_tqdm": True,
    "use_cpu": True,
}
trainer = Trainer(
    Model(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 3)),
    TrainingArguments("out", **arguments | options.arguments),
    train_dataset=Stream() if options.stream else rows[:50],
    eval_dataset=rows[50:],
    callbacks=[Pace()],
)
loss = trainer.train().training_loss
if options.twice:
    print(f"the first stage ends with {loss} and {trainer.model[0].weight.sum()}")
    trainer.args.num_train_epochs = 3
    trainer.train()
trainer.save_model()
assert Path("out/training_args.bin").exists()
trainer.save_state()
