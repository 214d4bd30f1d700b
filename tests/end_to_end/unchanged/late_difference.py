"""Trains with Transformers and with Lightning on data of which two late samples differ on the second host."""

import sys
from pathlib import Path

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader

torch.manual_seed(0)
INPUTS = torch.randn(96, 4)
LABELS = INPUTS[:, :3].argmax(1)
if Path.cwd().name == "1":  # That is the second host's folder.
    LABELS[74] = LABELS[79] = -100
DATA = [{"inputs": inputs, "labels": label} for inputs, label in zip(INPUTS, LABELS, strict=True)]


class Model(nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": nn.functional.cross_entropy(super().forward(inputs), labels)}


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model(4, 3)
        self.losses = []

    def training_step(self, batch):
        loss = self.model(**batch)["loss"]
        self.losses.append(loss.item())
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)


def with_lightning():
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, accumulate_grad_batches=2, barebones=True)
    trainer.fit(module := Module(), DataLoader(DATA, 4))
    return module.state_dict(), module.losses


def with_transformers():
    import transformers

    class Trainer(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return range(len(DATA))

    arguments = transformers.TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        optim="sgd",
        learning_rate=0.5,
        logging_steps=1,
        save_strategy="no",
        use_cpu=True,
    )
    (trainer := Trainer(Model(4, 3), arguments, train_dataset=DATA)).train()
    return trainer.model.state_dict(), [each["loss"] for each in trainer.state.log_history[:-1]]


torch.save({"lightning": with_lightning, "transformers": with_transformers}[sys.argv[1]](), "result.pt")
