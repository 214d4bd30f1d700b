"""A `Trainer` with a forecast. Its loss is linear, so the checkpoints must equal those of one process."""

import sys

import torch
from safetensors.torch import load_file
from torch import nn
from transformers import Trainer, TrainingArguments

import pushreduce
from pushreduce.integrations.transformers import distribute

IS_ALONE = sys.argv[1:] == ["alone"]


class Model(nn.Linear):
    def forward(self, inputs):
        return {"loss": super().forward(inputs).mean()}


def train(folder, checkpoint=None):
    torch.manual_seed(0)
    # The last step of an epoch has a single micro-batch, so one rank is idle.
    data = [{"inputs": each} for each in torch.randn(34, 8)]
    arguments = TrainingArguments(
        folder,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=4 if IS_ALONE else 2,
        num_train_epochs=2,
        learning_rate=0.1,
        save_steps=3,
        use_cpu=True,
        report_to="none",
    )
    trainer = Trainer(Model(8, 1), arguments, train_dataset=data)
    if not IS_ALONE:
        distribute(trainer, "pipesgd", forecast=True, divide_batches=True)
    trainer.train(resume_from_checkpoint=checkpoint)
    return trainer.model.state_dict()


if IS_ALONE:
    train("alone")
else:
    pushreduce.init()
    expected = load_file("alone/checkpoint-10/model.safetensors")
    torch.testing.assert_close(train("both"), expected)
    torch.testing.assert_close(
        *(load_file(f"{each}/checkpoint-3/model.safetensors") for each in ("both", "alone"))
    )
    torch.testing.assert_close(train("resumed", "both/checkpoint-3"), expected)
    print("all checks passed")
