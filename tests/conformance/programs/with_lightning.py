"""Scenarios for Lightning, in which the only change from DDP is the strategy."""

import csv
import logging
import warnings

import lightning as L  # noqa: N812  # as its users write it
import pytest
import torch
import torchmetrics
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies import DDPStrategy
from sides import (
    RANK,
    SIZE,
    assert_same_on_all_ranks,
    compared,
    gather,
    main,
    only_pushreduce,
    weights,
)
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from pushreduce.integrations.lightning import PushReduceStrategy

warnings.simplefilter("ignore")
logging.getLogger("lightning").setLevel(logging.ERROR)
logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
INPUTS = torch.randn(72, 6, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(INPUTS, (INPUTS[:, :3].sum(1) > 0).long())


class Classifier(L.LightningModule):
    def __init__(self, *, normalises=True, logs_every_step=True):
        super().__init__()
        torch.manual_seed(0)
        norm = nn.BatchNorm1d(8) if normalises else nn.Identity()
        self.layers = nn.Sequential(nn.Linear(6, 8, bias=False), norm, nn.Tanh(), nn.Linear(8, 2))
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)
        self.auroc = torchmetrics.AUROC("multiclass", num_classes=2)
        self.logs_every_step, self.num_batches = logs_every_step, 0

    def forward(self, batch):
        return self.layers(batch[0])

    def training_step(self, batch, _):
        loss = nn.functional.cross_entropy(outputs := self(batch), batch[1])
        self.num_batches += 1
        self.accuracy.update(outputs, batch[1])
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        if self.logs_every_step:
            self.log("loss", loss, sync_dist=True, on_epoch=True)
        return loss

    def validation_step(self, batch, _):
        self.auroc.update((outputs := self(batch)).float(), batch[1])
        self.log("auroc", self.auroc)
        self.log("validation_loss", nn.functional.cross_entropy(outputs, batch[1]), sync_dist=True)

    test_step = validation_step

    def on_before_optimizer_step(self, optimizer):
        self.log("gradient_norm", self.layers[0].weight.grad.norm())

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.2, momentum=0.9)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]


def make_trainer(side, *own_callbacks, settings=None, **arguments):
    if side.is_ddp:
        strategy = DDPStrategy(cluster_environment=LightningEnvironment(), find_unused_parameters=True)
    else:
        strategy = PushReduceStrategy(**settings or side.keywords)
    return L.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=SIZE,
        callbacks=list(own_callbacks),
        default_root_dir=side.folder,
        logger=CSVLogger(side.folder),
        log_every_n_steps=1,
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"max_epochs": 3} | arguments,
    )


def loaders():
    return DataLoader(DATA, 4, shuffle=True), DataLoader(DATA, 7)


def logged(trainer):
    trainer.strategy.barrier()
    with open(f"{trainer.strategy.broadcast(trainer.logger.log_dir)}/metrics.csv") as file:
        return [{name: float(value) for name, value in row.items() if value} for row in csv.DictReader(file)]


def checkpoints(side):
    saved = {path.name: torch.load(path, weights_only=False) for path in sorted(side.folder.rglob("*.ckpt"))}
    return {
        name: [
            each["state_dict"],
            each["global_step"],
            each["optimizer_states"][0]["state"],
            each["lr_schedulers"],
        ]
        for name, each in saved.items()
    }


def trained(module):
    """Outside evaluation, DDP leaves every rank its own running statistics."""
    return weights(module) if RANK == 0 else {name: each.detach() for name, each in module.named_parameters()}


@compared
def common_options_and_callbacks(side):
    best = callbacks.ModelCheckpoint(side.folder, monitor="validation_loss", save_top_k=2, save_last=True)
    by_steps = callbacks.ModelCheckpoint(side.folder, "{step}", every_n_train_steps=4, save_top_k=-1)
    trainer = make_trainer(
        side,
        best,
        by_steps,
        callbacks.EarlyStopping("validation_loss", min_delta=10.0, patience=4),
        callbacks.LearningRateMonitor(log_momentum=True),
        gradient_clip_val=0.3,
        accumulate_grad_batches=2,
        val_check_interval=2,
    )
    trainer.fit(module := Classifier(), *loaders())
    results = {"weights": trained(module), "logged": logged(trainer), "saved": checkpoints(side)}
    results["tested"] = trainer.test(module, loaders()[1], ckpt_path="best", verbose=False)
    results["predicted"] = trainer.predict(module, loaders()[1])
    resumed = make_trainer(side, max_epochs=4, enable_checkpointing=False)
    resumed.fit(module := Classifier(), *loaders(), ckpt_path=side.folder / "step=4.ckpt")
    resumed.save_checkpoint(side.folder / "after.ckpt")
    return results | {"resumed": trained(module), "saved after": checkpoints(side)["after.ckpt"]}


@compared
def validation_in_the_middle_of_an_accumulation(side):
    """The model has no BatchNorm, because at this point DDP validates with each rank's own running statistics."""
    trainer = make_trainer(side, max_epochs=1, accumulate_grad_batches=2, val_check_interval=3)
    trainer.fit(module := Classifier(normalises=False), *loaders())
    return [trained(module), logged(trainer)]


@compared
def mixed_precision_with_clipping(side):
    results = {"tolerance": 2e-2}
    for name, arguments in (
        ("bf16", {"precision": "bf16-mixed"}),
        ("scaled", {"plugins": [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 2.0**19))]}),
    ):
        trainer = make_trainer(side, max_epochs=1, gradient_clip_val=0.3, **arguments)
        trainer.fit(module := Classifier(normalises=False), loaders()[0])
        results[name] = [trained(module), trainer.precision_plugin.state_dict()]
    assert results["scaled"][1]["scale"] < 2.0**19, "no step has overflowed"
    return results


@compared
def averages_of_weights(side):
    results, averages = {}, [callbacks.StochasticWeightAveraging(0.05, 2)]
    if hasattr(callbacks, "EMAWeightAveraging"):  # Lightning 2.5 does not have it.
        averages.append(callbacks.EMAWeightAveraging(decay=0.8))
    for callback in averages:
        trainer = make_trainer(side, callback, enable_checkpointing=False)
        trainer.fit(module := Classifier(normalises=False), *loaders())
        results[type(callback).__name__] = [trained(module), logged(trainer)]
    return results


class Adversarial(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.generator, self.critic = (nn.Sequential(nn.Linear(6, 6), nn.Linear(6, each)) for each in (6, 1))
        self.automatic_optimization = False

    def training_step(self, batch, _):
        losses = (
            lambda: -self.critic(self.generator(batch[0])).tanh().mean(),
            lambda: (self.critic(self.generator(batch[0])) - self.critic(batch[0])).tanh().mean(),
        )
        for optimizer, loss in zip(self.optimizers(), losses, strict=True):
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(loss())
            self.clip_gradients(optimizer, 0.1, "norm")
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), lr=0.1) for part in (self.generator, self.critic)]


@compared
def two_optimizers_stepped_by_hand(side):
    make_trainer(side, max_epochs=1).fit(module := Adversarial(), loaders()[0])
    return weights(module)


@compared
def the_strategy_reduces_in_place_and_keeps_the_graph(side):
    class Reducing(Classifier):
        def training_step(self, batch, _):
            self.count = torch.tensor(RANK + 1.0)
            self.trainer.strategy.reduce(self.count, reduce_op="sum")
            return self.trainer.strategy.reduce(nn.functional.cross_entropy(self(batch), batch[1]))

    make_trainer(side, max_epochs=1).fit(module := Reducing(normalises=False), loaders()[0])
    return {"count": module.count, "weights": weights(module)}


@only_pushreduce
def hooks_at_the_end_of_an_epoch_see_the_consensus_and_may_replace_the_optimizer(side):
    class Switching(Classifier):
        def on_train_epoch_end(self):
            assert_same_on_all_ranks(self)
            assert self.trainer.optimizers[0].algorithm.progress.samples == len(DATA) // 4
            if self.current_epoch == 1:
                self.trainer.optimizers[0].finish()
            self.trainer.strategy.setup_optimizers(self.trainer)

    make_trainer(side, settings={"algorithm": "lasgd"}).fit(Switching(normalises=False), loaders()[0])


@only_pushreduce
def counters_stay_a_ranks_own_and_a_batch_hook_may_replace_the_optimizer(side):
    class Counting(Classifier):
        def on_train_batch_start(self, _, index):
            if index == 2:
                self.trainer.strategy.setup_optimizers(self.trainer)
            self.seen.fill_(RANK)

        def on_train_epoch_end(self):
            assert self.seen == RANK

    module = Counting(normalises=False)
    module.register_buffer("seen", torch.zeros(()), persistent=False)
    trainer = make_trainer(side, settings={"algorithm": "lasgd"}, max_epochs=1, accumulate_grad_batches=2)
    trainer.fit(module, loaders()[0])


@only_pushreduce
def logging_changes_nothing_under_other_algorithms(side):
    for name in ("lasgd", "sgp", "localsgd", "pipesgd", "powersgd"):
        results = []
        for logs in (False, True):
            trainer = make_trainer(side, settings={"algorithm": name}, max_epochs=2, gradient_clip_val=1.0)
            trainer.fit(module := Classifier(logs_every_step=logs), *loaders())
            assert_same_on_all_ranks(module)
            saved = torch.load(trainer.checkpoint_callback.best_model_path, weights_only=False)
            torch.testing.assert_close(saved["state_dict"], weights(module))
            results.append(weights(module))
        torch.testing.assert_close(*results, rtol=0, atol=0)


@only_pushreduce
def compression_reaches_the_algorithm(side):
    num_bytes = []
    for compression in ("none", "bfloat16"):
        trainer = make_trainer(
            side, settings={"algorithm": "allreduce", "compression": compression}, max_epochs=1
        )
        trainer.fit(module := Classifier(), loaders()[0])
        assert_same_on_all_ranks(module)
        num_bytes.append(trainer.optimizers[0].algorithm.stats.bytes_sent)
    assert 0 < num_bytes[1] < 0.7 * num_bytes[0]


@only_pushreduce
def auto_resumes_with_a_stored_choice(side):
    trainer = make_trainer(side, settings={"algorithm": "streaming"}, max_epochs=2, gradient_clip_val=1.0)
    trainer.fit(module := Classifier(), *loaders())
    assert trainer.optimizers[0].name == "localsgd"
    assert_same_on_all_ranks(module)
    path = trainer.checkpoint_callback.best_model_path
    torch.testing.assert_close(torch.load(path, weights_only=False)["state_dict"], weights(module))
    for start, expected in ((path, "localsgd"), (None, "allreduce")):
        trainer = make_trainer(side, settings={"algorithm": "auto"}, enable_checkpointing=False)
        trainer.fit(module := Classifier(), *loaders(), ckpt_path=start)
        assert (trainer.optimizers[0].name, trainer.current_epoch) == (expected, 3)
        assert_same_on_all_ranks(module)


@only_pushreduce
def sync_batchnorm_uses_all_ranks_batches(side):
    class Compare(L.Callback):
        def on_train_batch_end(self, trainer, module, *_):
            assert_same_on_all_ranks(module)

    make_trainer(side, Compare(), max_epochs=1, sync_batchnorm=True).fit(module := Classifier(), loaders()[0])
    assert not isinstance(module.layers[1], nn.SyncBatchNorm)


@only_pushreduce
def averaged_weights_are_validated_and_saved(side):
    class Swapper(L.Callback):
        """Swaps its average in before the strategy's own hook runs."""

        def on_train_start(self, trainer, module):
            self.average = weights(module)

        def on_train_batch_end(self, trainer, module, *_):
            for name, each in weights(module).items():
                self.average[name].lerp_(each, 0.2)

        def on_validation_start(self, trainer, module):
            self.backup = weights(module)
            module.load_state_dict(self.average)

        def on_validation_end(self, trainer, module):
            module.load_state_dict(self.backup)

        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint["state_dict"] = self.average

    class Compare(L.Callback):
        def on_validation_batch_start(self, trainer, module, *_):
            assert_same_on_all_ranks(module)
            validated.append(weights(module))

    for kind in (Swapper, getattr(callbacks, "EMAWeightAveraging", Swapper)):
        validated, options = [], {"max_epochs": 2, "num_sanity_val_steps": 0, "limit_val_batches": 1}
        trainer = make_trainer(side, kind(), Compare(), settings={"algorithm": "lasgd"}, **options)
        trainer.fit(Classifier(normalises=False), *loaders())
        saved = torch.load(trainer.checkpoint_callback.best_model_path, weights_only=False)
        torch.testing.assert_close(saved["state_dict"], validated[-1], rtol=0, atol=0)


class Stream(IterableDataset):
    def __iter__(self):
        return (DATA[4 * index : 4 * index + 4] for index in range(7 - 3 * RANK))


@only_pushreduce
def uneven_streams_are_trained_to_their_ends(side):
    stream = DataLoader(Stream(), batch_size=None)
    for name, validation in (("allreduce", None), ("lasgd", None), ("pipesgd", loaders()[1])):
        make_trainer(side, settings={"algorithm": name}).fit(module := Classifier(), stream, validation)
        assert gather(module.num_batches) == [21, 12]
        assert_same_on_all_ranks(module)
    trainer = make_trainer(side, val_check_interval=3)
    with pytest.raises(RuntimeError, match=r"rank 1: .*same number of batches"):
        trainer.fit(Classifier(), stream, loaders()[1])


main()
