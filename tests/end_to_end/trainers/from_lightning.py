"""Checks validation, checkpoints, resuming, early stopping and a rank that stops alone under Lightning."""

from pathlib import Path

import lightning as L  # noqa: N812  # as its users write it
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from shared_checks import all_equal, digest, report_success, run_example
from torch import nn

import pushreduce
from pushreduce.integrations.lightning import PushReduceStrategy

example = run_example()
trainer, model, checkpoint = example["trainer"], example["model"], example["checkpoint"]
loader, held_out = example["loader"], example["held_out"]


def loss_of(module: nn.Module) -> float:
    """Returns the loss on the whole validation set, computed without a trainer."""
    inputs, targets = held_out.dataset.tensors
    with torch.no_grad():
        return nn.functional.cross_entropy(module.eval().layers(inputs), targets).item()


def close(a: float, b: float) -> bool:
    return abs(a - b) < 1e-5 * abs(b)


# The module is the consensus model, the best checkpoint is the one that was validated, and rank 0 wrote it.
assert all_equal(digest(model))
assert all_equal(checkpoint.best_model_path)
assert checkpoint.best_model_score < 0.3
trainer.strategy.barrier()
saved = torch.load(checkpoint.best_model_path, weights_only=False)
best = example["Classifier"]()
best.load_state_dict(saved["state_dict"])
assert close(loss_of(best), checkpoint.best_model_score.item())
logs = Path("runs/lightning_module/lightning_logs")
assert sorted(path.name for path in logs.iterdir()) == ["version_0"]
assert len(list((logs / "version_0/checkpoints").iterdir())) == 1
assert close(trainer.validate(model, held_out, verbose=False)[0]["validation_loss"], loss_of(model))


class Watch(L.Callback):
    """Checks that all ranks validate the same model."""

    def __init__(self) -> None:
        self.num_validations = 0

    def on_validation_batch_start(self, trainer, pl_module, batch, batch_idx, dataloader_idx=0):
        if batch_idx == 0:
            trainer.strategy.barrier()
            assert all_equal(digest(pl_module))
            self.num_validations += 1


class StopsAlone(L.Callback):
    """Stops rank 1 after 3 batches."""

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        trainer.should_stop = trainer.should_stop or (pushreduce.rank() == 1 and batch_idx == 3)


def again(*callbacks, **arguments):
    return L.Trainer(
        strategy=PushReduceStrategy(),
        devices=1,
        callbacks=list(callbacks),
        logger=CSVLogger("csv"),
        enable_progress_bar=False,
        log_every_n_steps=2,
        **arguments,
    )


# Training resumes from a checkpoint, and saves at steps at which no validation has loaded the consensus model.
watch, by_steps = Watch(), ModelCheckpoint("by_steps", every_n_train_steps=3, save_top_k=-1)
resumed = again(watch, by_steps, max_epochs=saved["epoch"] + 3, accumulate_grad_batches=2)
resumed.fit(example["Classifier"](), loader, held_out, ckpt_path=checkpoint.best_model_path)
assert watch.num_validations >= 2
assert all_equal(watch.num_validations)
assert resumed.current_epoch == saved["epoch"] + 3
(optimizer_state,) = saved["optimizer_states"]
assert "pushreduce" not in optimizer_state  # The divided step leaves the optimizer plain.
later = torch.load(by_steps.best_model_path, weights_only=False)
(optimizer_state,) = later["optimizer_states"]
assert optimizer_state["pushreduce"]["own"] is None
assert optimizer_state["pushreduce"]["samples"] > 0
own = later["state_dict"]
assert all_equal([tensor.double().sum().item() for tensor in own.values()])
assert len(list(Path("csv/lightning_logs").iterdir())) == 1

# Nothing improves at a learning rate of 0, so all ranks stop after the same validation.
still = example["Classifier"]()
still.configure_optimizers = lambda: pushreduce.DistributedOptimizer(
    torch.optim.SGD(still.parameters(), lr=0.0), still, algorithm="sgp"
)
patient = again(EarlyStopping("validation_loss", patience=1, check_on_train_epoch_end=False), max_epochs=20)
patient.fit(still, loader, held_out)
assert patient.current_epoch < 20
assert all_equal(patient.current_epoch)


# With a scaler on the CPU, the gradient of rank 1's third step overflows, and the replicas stay equal.
class Overflows(example["Classifier"]):
    def training_step(self, batch, batch_idx):
        factor = torch.inf if pushreduce.rank() == 1 and batch_idx == 2 else 1.0
        return super().training_step(batch, batch_idx) * factor

    def configure_optimizers(self):
        inner = torch.optim.SGD(self.parameters(), lr=0.01)
        return pushreduce.DistributedOptimizer(inner, self, algorithm="allreduce", max_grad_norm=1.0)


half = Overflows()
again(max_epochs=1, accelerator="cpu", plugins=[MixedPrecision("16-mixed", "cpu")]).fit(
    half, loader, held_out
)
assert all(tensor.isfinite().all() for tensor in half.parameters())
assert all_equal(digest(half))

# When one rank stops alone, the others are notified and do not wait for it.
alone = again(StopsAlone(), max_epochs=50, check_val_every_n_epoch=1)
stopped = example["Classifier"]()
stopped.layers[1] = nn.BatchNorm1d(64)  # Its statistics must end equal too.
alone.fit(stopped, loader, held_out)
assert alone.current_epoch < 50
assert all_equal(digest(stopped))
report_success()
