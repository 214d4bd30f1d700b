"""Trains a classifier of handwritten digits with Lightning, and keeps the best checkpoint.

Run it with `torchrun --nproc-per-node 2 examples/lightning_module.py`.
"""

import torch
from lightning import LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from pushreduce.integrations.lightning import PushReduceStrategy


class Classifier(LightningModule):
    """A perceptron with one hidden layer."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.LayerNorm(64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch, batch_idx):
        x, y = batch
        return nn.functional.cross_entropy(self.layers(x), y)

    def validation_step(self, batch, batch_idx):
        x, y = batch
        # With sync_dist, all ranks decide on early stopping and the best checkpoint from the same value.
        self.log("validation_loss", nn.functional.cross_entropy(self.layers(x), y), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


torch.manual_seed(0)
pixels, digits = load_digits(return_X_y=True)
inputs, targets = torch.tensor(pixels / 16).float(), torch.tensor(digits)
loader = DataLoader(TensorDataset(inputs[256:], targets[256:]), batch_size=32, shuffle=True, drop_last=True)
held_out = DataLoader(TensorDataset(inputs[:256], targets[:256]), batch_size=32)

model = Classifier()
checkpoint = ModelCheckpoint(monitor="validation_loss")
trainer = Trainer(
    strategy=PushReduceStrategy(algorithm="auto", divide_batches=True),
    max_epochs=5,
    gradient_clip_val=5.0,
    callbacks=[EarlyStopping("validation_loss", patience=2), checkpoint],
    default_root_dir="runs/lightning_module",
    log_every_n_steps=10,
)
trainer.fit(model, loader, held_out)
trainer.print(f"{checkpoint.best_model_path} has a validation loss of {checkpoint.best_model_score:.3f}.")
