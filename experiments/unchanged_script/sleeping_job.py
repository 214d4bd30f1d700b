"""A script for one machine, in which a sleep stands for a GPU. Its arguments are its steps and the seconds of one."""

import sys
import time

import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

_ROWS, _MICRO_BATCHES = 2, 8


class _Model(nn.Sequential):
    def forward(self, inputs, labels):
        time.sleep(float(sys.argv[2]) * len(inputs) / (_ROWS * _MICRO_BATCHES))
        return {"loss": (super().forward(inputs) - labels).square().mean()}


class _Steps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"step {state.global_step} done", flush=True)


def main() -> None:
    torch.manual_seed(0)
    inputs = torch.randn(int(sys.argv[1]) * _ROWS * _MICRO_BATCHES, 16)
    model = _Model(nn.Linear(16, 512), nn.GELU(), nn.Linear(512, 512), nn.GELU(), nn.Linear(512, 16))
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=_ROWS,
        gradient_accumulation_steps=_MICRO_BATCHES,
        num_train_epochs=1,
        logging_steps=10,
        disable_tqdm=True,
        use_cpu=True,
    )
    rows = [{"inputs": each, "labels": each.tanh()} for each in inputs]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[_Steps()])
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
