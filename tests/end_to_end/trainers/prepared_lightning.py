"""With divided batches, a Lightning script has the weights and the metrics that it has on one process."""

import sys
from functools import partial

import lightning
import prepared_data as data
import torch
from lightning.pytorch.tuner import Tuner
from torch.utils.data import DataLoader, DistributedSampler, Subset, default_collate
from torchmetrics import SumMetric

import pushreduce
from pushreduce.integrations.lightning import PushReduceStrategy
from pushreduce.integrations.lightning_steps.metric_states import keep_from_syncing


class Module(lightning.LightningModule):
    def __init__(self, loader):
        super().__init__()
        self.layers = data.new_model()
        self.loader = loader
        self.lr = 0.05
        self.history = []

    def train_dataloader(self):
        return self.loader()

    def val_dataloader(self):
        return DataLoader(data.DATA, data.SIZE)

    def training_step(self, batch, index):
        loss = data.losses_of(self.layers, batch[0]).mean()
        log = partial(self.log, on_step=True, on_epoch=True, sync_dist=True)
        log("loss", loss)
        log("with_constant_size", loss, batch_size=data.BATCH_SIZE)
        log("sum", batch[1].double().sum(), reduce_fx="sum")
        return loss

    def validation_step(self, batch, index):
        self.history.append(self.global_step)

    def on_train_batch_end(self, *_):
        self.history.append(dict(self.trainer.callback_metrics))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr, momentum=0.5)


class Scheduled(Module):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class SamplesLast(Module):
    def train_dataloader(self):
        return data.shuffled(collate_fn=lambda samples: [each.t() for each in default_collate(samples)])

    def training_step(self, batch, index):
        return super().training_step([each.t() for each in batch], index)


class Sharded(Module):
    def train_dataloader(self):
        sampler = DistributedSampler(data.DATA, self.trainer.world_size, self.global_rank, seed=3)
        return DataLoader(data.DATA, data.BATCH_SIZE, sampler=sampler)


class ByTokens(Module):
    def training_step(self, batch, index):
        tokens = batch[1].double() + 1
        loss = (data.losses_of(self.layers, batch[0]) * (tokens / tokens.sum())).sum()
        self.log("loss", loss, on_epoch=True, sync_dist=True, batch_size=int(tokens.sum()))
        return {"loss": loss, "num_samples": tokens.sum()}


class Manual(Module):
    automatic_optimization = False

    def training_step(self, batch, index):
        optimizer = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(super().training_step(batch, index))
        optimizer.step()


class Skipping(Module):
    """In some batches only the first sample has a label, and in one none has."""

    def train_dataloader(self):
        return DataLoader(data.DATA, data.BATCH_SIZE, drop_last=True)

    def training_step(self, batch, index):
        inputs, rows = batch
        if index in (0, 3, 5):
            inputs = inputs[rows % data.BATCH_SIZE == 0]
        if index == 2 or not len(inputs):
            return None
        loss = data.losses_of(self.layers, inputs).mean()
        self.log("loss", loss, on_epoch=True, sync_dist=True, batch_size=len(inputs))
        return loss

    def on_train_batch_end(self, *_):
        self.history.append(self.trainer.callback_metrics.get("loss_epoch"))


class WithMetrics(Module):
    """The training's sums must count each row once, and the validation's must cover both ranks' data."""

    def __init__(self, loader):
        super().__init__(loader)
        self.trained, self.validated = SumMetric(), SumMetric()

    def setup(self, stage):
        if self.trainer.world_size == 1:  # Both ranks run the reference, inside their process group.
            keep_from_syncing(self)

    def val_dataloader(self):
        return DataLoader(Subset(data.DATA, range(64)), 16)

    def training_step(self, batch, index):
        self.trained.update(batch[1].double())
        self.log("trained", self.trained, on_step=False, on_epoch=True)
        return super().training_step(batch, index)

    def on_train_batch_end(self, _, batch, index):
        self.log("rows", float(len(batch[1])), on_epoch=True, reduce_fx="sum", sync_dist=True)

    def validation_step(self, batch, index):
        self.validated.update(batch[1].double())
        self.log("validated_rows", float(len(batch[1])), reduce_fx="sum", sync_dist=True)

    def on_train_epoch_end(self):
        self.history += [
            self.trained.compute(),
            self.validated.compute(),
            dict(self.trainer.callback_metrics),
        ]
        self.validated.reset()


class Saving(Module):
    def on_train_batch_end(self, *_):
        if self.global_step == 10:
            self.trainer.save_checkpoint(checkpoint_of(self.trainer))


def checkpoint_of(trainer):
    return "divided.ckpt" if trainer.world_size > 1 else f"alone{pushreduce.rank()}.ckpt"


def fit(is_divided, kind=Module, loader=data.shuffled, finds_rate=False, resumes=False, **options):
    if resumes:
        fit(is_divided, Saving, loader)
    torch.manual_seed(0)
    module = kind(loader)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=PushReduceStrategy(algorithm="allreduce", divide_batches=True) if is_divided else "auto",
        precision="64-true",
        max_epochs=3,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    if finds_rate:
        module.history.append(Tuner(trainer).lr_find(module, max_lr=0.1, num_training=15).results)
    trainer.fit(module, ckpt_path=checkpoint_of(trainer) if resumes else None)
    return module.state_dict(), module.history, trainer.callback_metrics["loss_epoch"]


CASES = {
    "accumulation": {"kind": Scheduled, "accumulate_grad_batches": 3, "gradient_clip_val": 0.5},
    "workers": {"kind": Scheduled, "loader": data.with_workers},
    "limits": {"kind": Scheduled, "limit_train_batches": 5, "val_check_interval": 2},
    "reload": {"reload_dataloaders_every_n_epochs": 1},
    "reload_workers": {"reload_dataloaders_every_n_epochs": 1, "loader": data.with_workers},
    "lr_find": {"finds_rate": True},
    "weighted": {"loader": data.weighted},
    "uneven": {"loader": data.uneven},
    "stream": {"loader": data.stream, "accumulate_grad_batches": 2},
    "layout": {"kind": SamplesLast},
    "sharded": {"kind": Sharded},
    "tokens": {"kind": ByTokens, "accumulate_grad_batches": 2},
    "metrics": {"kind": WithMetrics, "num_sanity_val_steps": 0},
    "manual": {"kind": Manual},
    "resume": {"resumes": True, "loader": data.stateful if data.HAS_TORCHDATA else data.shuffled},
    "skip": {"kind": Skipping, "gradient_clip_val": 0.5},
    "skip_accumulated": {"kind": Skipping, "accumulate_grad_batches": 2},
}

if __name__ == "__main__":
    pushreduce.init()
    for name in sys.argv[1:] or CASES:
        data.assert_same(name, fit(True, **CASES[name]), fit(False, **CASES[name]))
    print("all checks passed")
