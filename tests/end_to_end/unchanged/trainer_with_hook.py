"""Trains under torchrun with the library that its argument names, with pushreduce's communication hook and without.

Every rank saves the results in `rank<N>.pt`.
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import pushreduce


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 32))


def new_loader():
    inputs = torch.randn(256, 32, generator=torch.Generator().manual_seed(1))
    return DataLoader(TensorDataset(inputs, inputs.sin()), batch_size=8)


def weights_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def with_lightning(bits):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = new_model()

        def training_step(self, batch):
            return nn.functional.mse_loss(self.model(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        max_epochs=1,
        accumulate_grad_batches=2,
        gradient_clip_val=0.1,
        barebones=True,
    )
    if bits is not None:
        pushreduce.compress_gradients(trainer, bits)
    trainer.fit(module := Module(), new_loader())
    return module


def with_transformers(bits):
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = new_model()

        def forward(self, inputs, labels):
            return {"loss": nn.functional.mse_loss(self.model(inputs), labels)}

    options = {
        "use_cpu": True,
        "optim": "sgd",
        "learning_rate": 0.5,
        "report_to": "none",
        "save_strategy": "no",
    }
    arguments = transformers.TrainingArguments(
        "output", max_steps=8, gradient_accumulation_steps=2, **options
    )
    rows = [{"inputs": inputs, "labels": labels} for inputs, labels in new_loader().dataset]
    trainer = transformers.Trainer(model := Model(), arguments, train_dataset=rows)
    if bits is not None:
        pushreduce.compress_gradients(trainer, bits)
    trainer.train()
    trainer.train()
    return model


def with_accelerate(bits):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = new_model()
    model, optimizer, loader = accelerator.prepare(
        model, torch.optim.SGD(model.parameters(), 0.5), new_loader()
    )
    if bits is not None:
        state = pushreduce.CompressionState(bits)
        model.register_comm_hook(state, pushreduce.compression_hook)
        accelerator.register_for_checkpointing(state)
    for epoch in range(2):
        for inputs, targets in loader:
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.mse_loss(model(inputs), targets))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
        if epoch == 0:
            accelerator.save_state(f"state-{bits}")
            accelerator.wait_for_everyone()
            accelerator.load_state(f"state-{bits}")
    return model


if __name__ == "__main__":
    train = globals()[f"with_{sys.argv[1]}"]
    start = weights_of(new_model())
    results = {bits: {"start": start, "end": weights_of(train(bits))} for bits in (None, 32, 4)}
    torch.save(results, f"rank{os.environ['RANK']}.pt")
