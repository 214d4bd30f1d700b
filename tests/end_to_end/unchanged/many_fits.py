"""Lightning jobs for one machine. The arguments are the package and the names of the jobs, which default to all.

Each job announces itself on stderr and leaves its results in `results-<pid>.pt`.
"""

import csv
import os
import random
import sys
import time
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import torch
import torchmetrics
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from pushreduce.gradients.splitting.logged_values import LoggedValues

OTHER_PACKAGE = {"lightning.pytorch": "pytorch_lightning", "pytorch_lightning": "lightning"}[sys.argv[1]]
sys.modules[OTHER_PACKAGE] = None  # Importing it now fails, as if it were not installed.
pl = import_module(sys.argv[1])
INPUTS = torch.randn(44, 6, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, (INPUTS[:, :2] > 0).sum(1))
JOBS = {}


def job(function):
    JOBS[function.__name__] = function
    return function


class Plain(pl.LightningModule):
    def __init__(self):
        super().__init__()
        pl.seed_everything(1, verbose=False)
        self.net = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
        self.seen = []

    def training_step(self, batch, batch_idx):
        return functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)


class History(pl.loggers.Logger):
    name = "history"
    version = 0

    def __init__(self):
        super().__init__()
        self.rows = []

    def log_hyperparams(self, params):
        """The jobs have none."""

    def log_metrics(self, metrics, step=None):
        self.rows.append({**metrics, "step": step})


def trainer_with(**keywords):
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    defaults = {"max_epochs": 2, "accelerator": "cpu", "logger": History(), "log_every_n_steps": 1}
    return pl.Trainer(**quiet | defaults | keywords)


def fit(module, loader=None, *, validates=False, **keywords):
    trainer = trainer_with(**keywords)
    loader = DataLoader(DATA, 8, shuffle=True) if loader is None else loader
    trainer.fit(module, loader, DataLoader(DATA, 16) if validates else None)
    return {
        "weights": module.state_dict(),
        "seen": module.seen,
        "logged": getattr(trainer.logger, "rows", []),
        "monitored": dict(trainer.callback_metrics),
        "steps": trainer.global_step,
    }


# -- losses ------------------------------------------------------------------------------------------------------------


@job
def summed_loss():
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            batch[0].mul_(0.5)
            return {"loss": functional.cross_entropy(self.net(batch[0]), batch[1], reduction="sum")}

    return fit(Module(), gradient_clip_val=1.0, accumulate_grad_batches=4)


class Contrastive(Plain):
    def training_step(self, batch, batch_idx):
        first, second = self.net(batch[0]), self.net(batch[0].roll(1, 1))
        loss = functional.cross_entropy(first @ second.T, torch.arange(len(first)))
        self.log("loss", loss, on_epoch=True)
        return loss


@job
def negatives():
    return fit(Contrastive())


@job
def accumulated_negatives():
    return fit(Contrastive(), accumulate_grad_batches=4)


@job
def shrinking_accumulation():
    schedule = pl.callbacks.GradientAccumulationScheduler({0: 4, 1: 1})
    return fit(Contrastive(), callbacks=[schedule])


class LateNegatives(Plain):
    """From the second epoch on, its loss compares the rows. That begins in a step without a regular check."""

    def training_step(self, batch, batch_idx):
        spread = self.net(batch[0]).logsumexp(0).sum()
        loss = super().training_step(batch, batch_idx) + 0.1 * self.current_epoch * spread
        self.log("loss", loss, on_epoch=True)
        return loss


@job
def late_negatives():
    return fit(LateNegatives())


@job
def accumulated_late_negatives():
    return fit(LateNegatives(), DataLoader(DATA, 5, shuffle=True), accumulate_grad_batches=3)


@job
def late_negatives_with_uncleared_gradients():
    class Module(LateNegatives):
        def configure_optimizers(self):
            return torch.optim.SGD(self.net[2].parameters(), 0.05)

    return {**fit(module := Module()), "uncleared": module.net[0].weight.grad}


@job
def batch_norm():
    module = Plain()
    module.net[1] = nn.Sequential(nn.Tanh(), nn.BatchNorm1d(8), nn.Dropout(0.2))
    return fit(module)


@job
def own_order():
    generator = torch.Generator().manual_seed(
        int(Path.cwd().name == "1")
    )  # That is the second host's folder.
    return fit(Plain(), DataLoader(DATA, 8, shuffle=True, generator=generator), accumulate_grad_batches=2)


@job
def skipped_batches():
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            return None if batch_idx in (1, 2, 3) else super().training_step(batch, batch_idx)

    return fit(Module(), accumulate_grad_batches=2, log_every_n_steps=50)


@job
def scaled_loss():
    """With one row in each step, a rank has no part. The first steps overflow."""
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**18)
    plugin = pl.plugins.MixedPrecision("16-mixed", "cpu", scaler)
    loader = DataLoader(DATA, 1)
    keywords = {"accumulate_grad_batches": 2, "limit_train_batches": 1, "max_epochs": 6}
    return {
        **fit(Plain(), loader, plugins=plugin, gradient_clip_val=1.0, **keywords),
        "scale": scaler.get_scale(),
    }


@job
def weights_outside_the_optimizer():
    """Lightning never clears the gradient of the first layer, so that adds up."""

    class Module(Plain):
        def configure_optimizers(self):
            return torch.optim.SGD(self.net[2].parameters(), 0.05)

    return {**fit(module := Module()), "uncleared": module.net[0].weight.grad}


@job
def step_size_by_loss():
    class Polyak(torch.optim.Optimizer):
        def step(self, closure=None):
            loss = closure()
            for parameter in self.param_groups[0]["params"]:
                parameter.data.sub_(0.1 * loss * parameter.grad)

    class Module(Plain):
        def configure_optimizers(self):
            return Polyak(self.parameters(), {})

    return fit(Module(), log_every_n_steps=50)


@job
def manual_optimization():
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            loss = super().training_step(batch, batch_idx)
            self.log("loss", loss)
            self.manual_backward(loss)
            if batch_idx % 2:
                self.clip_gradients(self.optimizers(), 0.1, "norm")
                self.optimizers().step()
                self.optimizers().zero_grad()

    module = Module()
    module.automatic_optimization = False
    return fit(module)


@job
def several_optimizers():
    class Module(Plain):
        def configure_optimizers(self):
            return [torch.optim.SGD(self.net[each].parameters(), 0.1) for each in (0, 2)]

    module = Module()
    module.automatic_optimization = False
    try:
        fit(module)
    except ValueError as error:
        print(f"refused: {error}", file=sys.stderr)


@job
def rate_set_in_step():
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            self.optimizers().param_groups[0]["lr"] = 0.01 * (self.global_step + 1)
            self.trainer.should_stop = self.global_step == 2
            return super().training_step(batch, batch_idx)

    return fit(Module(), DataLoader(DATA, 43))  # The last batch has a single row.


@job
def stream():
    class Stream(IterableDataset):
        def __iter__(self):
            return (DATA[index] for index in random.sample(range(len(DATA)), 37))

    def collate(samples):
        inputs, labels = torch.utils.data.default_collate(samples)
        return inputs - inputs.mean(0) + 0.1 * torch.randn_like(inputs), labels

    return fit(Plain(), DataLoader(Stream(), 8, collate_fn=collate), accumulate_grad_batches=2)


# -- values ------------------------------------------------------------------------------------------------------------


class Logging(Plain):
    def __init__(self):
        super().__init__()
        self.f1 = torchmetrics.F1Score("multiclass", num_classes=3, average="macro")
        self.auroc = torchmetrics.AUROC("multiclass", num_classes=3)
        self.mean_loss = torchmetrics.MeanMetric()
        kinds = torchmetrics.Precision, torchmetrics.Recall
        self.scores = torchmetrics.MetricCollection([each("multiclass", num_classes=3) for each in kinds])
        self.confusion = torchmetrics.ConfusionMatrix("multiclass", num_classes=3)
        self.losses = []
        self.collected = {"labels": []}

    def training_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        loss = functional.cross_entropy(logits, batch[1])
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("largest", logits.max(), on_step=False, on_epoch=True, reduce_fx=torch.max)
        self.log("right", (logits.argmax(1) == batch[1]).sum(), on_epoch=True, reduce_fx="sum")
        self.log("weighted", loss.item(), on_epoch=True, batch_size=int(batch[1].sum()))
        self.f1(logits, batch[1])
        self.mean_loss(loss)
        self.auroc.update(logits, batch[1])
        self.scores.update(logits, batch[1])
        self.log_dict({"f1": self.f1, "mean": self.mean_loss}, on_step=True, on_epoch=True)
        self.log("auroc", self.auroc, on_step=False, on_epoch=True)
        self.losses.append(loss.detach())
        self.collected["labels"].extend(batch[1].tolist())
        return {"loss": loss, "logits": logits.detach()}

    def validation_step(self, batch, batch_idx):
        self.confusion.update(self.net(batch[0]), batch[1])
        self.log("rows", float(len(batch[0])), reduce_fx="sum", sync_dist=True)

    def on_validation_epoch_end(self):
        self.seen.append(self.confusion.compute())
        self.confusion.reset()

    def on_train_epoch_end(self):
        self.log("mean of list", torch.stack(self.losses).mean())
        self.seen.append([self.scores.compute(), list(self.collected["labels"])])
        self.losses.clear()
        self.scores.reset()

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.2)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "loss_epoch"}}


class Reader(pl.Callback):
    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        pl_module.seen.append([outputs, batch_idx, trainer.global_step, trainer.is_last_batch])
        pl_module.log("of callback", outputs["loss"], on_epoch=True)


@job
def logged_values():
    stopping = pl.callbacks.EarlyStopping(
        "mean of list", patience=1, min_delta=0.05, check_on_train_epoch_end=True
    )
    return fit(Logging(), validates=True, max_epochs=8, callbacks=[stopping, Reader()])


@job
def accumulated_values():
    return fit(Logging(), validates=True, accumulate_grad_batches=4, callbacks=[Reader()])


@job
def renewed_metrics():
    class Module(Plain):
        def __init__(self):
            super().__init__()
            self.total = torchmetrics.SumMetric()

        def on_train_epoch_start(self):
            self.largest = torchmetrics.MaxMetric()

        def training_step(self, batch, batch_idx):
            if batch_idx == 2:
                self.total.reset()
            self.total(batch[0].sum())
            self.largest.update(batch[0].max())
            return super().training_step(batch, batch_idx)

        def on_train_epoch_end(self):
            self.seen.append([self.total.compute(), self.largest.compute()])

    return fit(Module())


@job
def correlation():
    class Module(Plain):
        def __init__(self):
            super().__init__()
            self.updated = torchmetrics.PearsonCorrCoef()
            self.called = torchmetrics.PearsonCorrCoef()

        def training_step(self, batch, batch_idx):
            self.updated.update(batch[0][:, 0], target=batch[0][:, 1])
            self.called(batch[0][:, 0], batch[0][:, 2])
            return super().training_step(batch, batch_idx)

        def on_train_epoch_end(self):
            self.seen.append([self.updated.compute(), self.called.compute()])

    return fit(Module())


@job
def rare_values():
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            loss = super().training_step(batch, batch_idx)
            if self.global_step in (2, 8):
                self.log("rare", loss, on_step=False, on_epoch=True)
            return loss

    return fit(Module(), log_every_n_steps=50)


@job
def counter():
    class Module(Plain):
        def __init__(self):
            super().__init__()
            self.total = 0

        def training_step(self, batch, batch_idx):
            self.total += len(batch[0])
            return super().training_step(batch, batch_idx)

    return fit(Module())


@job
def list_made_in_step():
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            if batch_idx == 0:
                self.labels = []
            self.labels.append(batch[1])
            return super().training_step(batch, batch_idx)

        def on_train_epoch_end(self):
            self.seen.append(torch.cat(self.labels))
            self.labels.clear()

    return {count: fit(Module(), DataLoader(DATA, 4), accumulate_grad_batches=count) for count in (1, 2, 8)}


@job
def direct_log():
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            self.logger.experiment.add_scalar("rows", len(batch[0]))
            return super().training_step(batch, batch_idx)

    return fit(Module(), logger=pl.loggers.TensorBoardLogger("direct"))


@job
def exchanges():
    for module in (Plain(), Logging()):
        with patch.object(LoggedValues, "merge", autospec=True, side_effect=LoggedValues.merge) as merge:
            fit(module, log_every_n_steps=50)
        print(f"exchanges of {type(module).__name__}: {merge.call_count}", file=sys.stderr)


@job
def learning_rate_finder():
    module = Plain()
    tuner = pl.tuner.Tuner(trainer_with())
    found = tuner.lr_find(module, DataLoader(DATA, 8), num_training=8, min_lr=1e-3, update_attr=False)
    return {"found": found.results, "weights": module.state_dict()}


# -- files -------------------------------------------------------------------------------------------------------------


def with_files(folder):
    class Module(Plain):
        def training_step(self, batch, batch_idx):
            loss = super().training_step(batch, batch_idx)
            self.log("loss", loss, on_epoch=True)
            return loss

        def prepare_data(self):
            self.seen.append([self.trainer.world_size, self.trainer.is_global_zero])

        @pl.utilities.rank_zero_only
        def on_train_end(self):
            self.seen.append([self.global_rank])

    saving = pl.callbacks.ModelCheckpoint(folder, monitor="loss_epoch", save_last="link")
    loggers = [pl.loggers.CSVLogger(folder), pl.loggers.TensorBoardLogger(folder, "board")]
    result = fit(
        Module(), logger=loggers, callbacks=[saving], enable_checkpointing=True, max_time="00:01:00:00"
    )
    rows = csv.DictReader(Path(loggers[0].log_dir, "metrics.csv").read_text().splitlines())
    names = sorted(str(each.relative_to(folder)).partition("tfevents")[0] for each in folder.rglob("*"))
    return {
        **result,
        "rows": [{name: float(value) for name, value in each.items() if value} for each in rows],
        "best": Module.load_from_checkpoint(saving.best_model_path).state_dict(),
        "files": {name: names.count(name) for name in names},
    }


@job
def shared_folder():
    return with_files(Path("shared"))


@job
def own_folder():
    return with_files(Path(f"run-{time.time_ns()}").absolute())


@job
def data_of_host():
    num_samples = 40 if Path("fewer samples").exists() else 44
    return fit(Plain(), DataLoader(TensorDataset(*DATA[:num_samples]), 8), max_epochs=1)


results = {}
for name in sys.argv[2:] or JOBS:
    print(f"job {name}:", file=sys.stderr, flush=True)
    results[name] = JOBS[name]()
    torch.save(results, f"results-{os.getpid()}.pt")
