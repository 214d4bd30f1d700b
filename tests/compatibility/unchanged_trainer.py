"""A script for one machine, which does not know pushreduce. It waits after a step while a file `holdSTEP` exists.

`record_release.py` stores it and its sibling `unchanged_rows.py` with each release, and the tests run those copies.
"""

import argparse
import json
import time
from pathlib import Path

import torch
from torch import nn
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments
from unchanged_rows import points, texts

parser = argparse.ArgumentParser()
parser.add_argument("--arguments", type=Path, required=True, help="A JSON file with the trainer's arguments.")
parser.add_argument("--model", help="The folder of a language model.")
parser.add_argument("--same-rows", action="store_true", help="Any part of a batch then has its gradient.")
options = parser.parse_args()


class Classifier(nn.Sequential):
    def forward(self, inputs, labels):
        return {"loss": nn.functional.cross_entropy(super().forward(inputs), labels)}


class Hold(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"step {state.global_step} done", flush=True)
        while Path(f"hold{state.global_step}").exists():
            time.sleep(0.05)


torch.manual_seed(1)
if options.model:
    model = AutoModelForCausalLM.from_pretrained(options.model)
    rows = texts()
else:
    model = Classifier(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3))
    rows = points()
if options.same_rows:
    rows = rows[:1] * len(rows)
arguments = TrainingArguments("out", **json.loads(options.arguments.read_text()))
trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Hold()])
trainer.train()
torch.save({"weights": model.state_dict(), "steps": trainer.state.global_step}, "result.pt")
