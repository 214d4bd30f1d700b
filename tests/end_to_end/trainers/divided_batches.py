"""Checks `distribute(trainer, "auto", divide_batches=True)` on two ranks, of which the second is slower.

The arguments name the checks to run. They share a process, because importing Transformers takes longer than they do.
"""

import multiprocessing
import os
import sys
import time
import warnings
from copy import deepcopy
from unittest import mock

import torch
from datasets import Dataset
from shared_checks import all_equal, digest, report_success
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments, get_linear_schedule_with_warmup
from transformers.trainer_pt_utils import LengthGroupedSampler

import pushreduce
from pushreduce.algorithms.auto.candidates import ALL_REDUCE, streaming
from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.named_algorithm import combiner_of, synchroniser_for
from pushreduce.integrations.accelerate import distributed_optimizer_in
from pushreduce.integrations.transformers import distribute
from pushreduce.optimizer.process import own_communicator

multiprocessing.set_start_method(
    "fork", force=True
)  # Otherwise a loader's workers would run this script again.
pushreduce.init()
RANK, NUM_SAMPLES = pushreduce.rank(), 101
INPUTS = torch.randn(NUM_SAMPLES, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
COMMON = {
    "use_cpu": True,
    "report_to": "none",
    "disable_tqdm": True,
    "logging_steps": 2,
    "save_strategy": "no",
}


class Model(nn.Module):
    def __init__(self, seconds=(0.0, 0.0)):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 4)).double()
        self.seconds, self.micro_batches = seconds[RANK], []

    def forward(self, rows):
        time.sleep(self.seconds)
        self.micro_batches.append(rows.tolist())
        return {"loss": (self.layers(INPUTS[rows]) - INPUTS[rows].tanh()).square().mean()}


def train(model, kind=Trainer, checkpoint=None, callbacks=(), keywords=None, **options):
    """Returns the trainer, and the batches that it has loaded."""
    loaded = []

    def collate(items):
        loaded.append([each["rows"] for each in items])
        names = ["rows", *options.get("label_names", ())]
        return dict.fromkeys(names, torch.tensor(loaded[-1]))

    usual = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4, "num_train_epochs": 2}
    usual |= {"learning_rate": 0.02, "warmup_steps": 2, "max_grad_norm": 0.3, "optim": "adamw_torch"}
    trainer = kind(
        model,
        TrainingArguments("runs", **COMMON | usual | options),
        collate,
        [{"rows": each} for each in range(NUM_SAMPLES)],
        callbacks=list(callbacks),
    )
    distribute(trainer, **keywords or {"algorithm": "auto", "divide_batches": True})
    trainer.train(checkpoint)
    assert all_equal(digest(model))
    return trainer, loaded


def loss_of(model):
    return (model.layers(INPUTS) - INPUTS.tanh()).square().mean().item()


def one_machine():
    trainer, loaded = train(model := Model((0.01, 0.1)), save_strategy="steps", save_steps=6)
    micro_batches = pushreduce.allgather_object(model.micro_batches)
    assert sorted(each for own in micro_batches for micro_batch in own for each in micro_batch) == sorted(
        2 * [*range(NUM_SAMPLES)]
    )
    assert len(micro_batches[0]) > len(micro_batches[1])
    expected = Model()
    optimizer = torch.optim.AdamW(expected.parameters(), 0.02, weight_decay=0.0)
    schedule, losses = get_linear_schedule_with_warmup(optimizer, 2, 14), []
    for epoch in (loaded[:51], loaded[51:102]):
        for first in range(0, 51, 8):  # An epoch's last step has three micro-batches.
            optimizer.zero_grad()
            loss = torch.stack(
                [expected(torch.tensor(each))["loss"] for each in epoch[first : first + 8]]
            ).mean()
            loss.backward()
            losses.append(loss.item())
            nn.utils.clip_grad_norm_(expected.parameters(), 0.3)
            optimizer.step()
            schedule.step()
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-9)
    logged = [each["loss"] for each in trainer.state.log_history if "loss" in each]
    torch.testing.assert_close(
        torch.tensor(logged), torch.tensor(losses).view(-1, 2).mean(1), rtol=1e-3, atol=1e-4
    )
    unlogged, _ = train(Model((0.01, 0.1)), logging_steps=5)
    assert abs(unlogged.state.log_history[-1]["train_loss"] / (sum(losses) / 14) - 1) < 1e-2
    assert isinstance(next(iter(trainer.get_train_dataloader()))["rows"], torch.Tensor)
    train(resumed := Model((0.1, 0.01)), checkpoint="runs/checkpoint-6", save_steps=6)
    torch.testing.assert_close(resumed.state_dict(), expected.state_dict(), rtol=0, atol=1e-9)


def ignored_divisor():
    """Like BERT, the model accepts `num_items_in_batch` and ignores it. One machine then adds up the losses."""

    class Ignoring(Model):
        def forward(self, rows, labels, **_):
            return super().forward(rows)

    class WithAuxiliaryLoss(Trainer):
        """It divides that loss itself, as `SFTTrainer` does for a mixture of experts."""

        def compute_loss(self, model, *arguments, **keywords):
            auxiliary = self.model.layers[0].bias.square().sum() / self.current_gradient_accumulation_steps
            return super().compute_loss(model, *arguments, **keywords) + auxiliary

    options = {"optim": "sgd", "max_grad_norm": 0.0, "warmup_steps": 0, "max_steps": 1, "logging_steps": 1}
    trainer, loaded = train(model := Ignoring(), WithAuxiliaryLoss, label_names=["labels"], **options)
    expected = Model()
    loss = sum(expected(torch.tensor(each))["loss"] for each in loaded[:8])
    (loss := loss + expected.layers[0].bias.square().sum()).backward()
    torch.optim.SGD(expected.parameters(), 0.02).step()
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-9)
    assert abs(trainer.state.log_history[0]["loss"] / loss.item() - 1) < 1e-3


def without_a_part():
    for candidate in (
        ALL_REDUCE,
        ALL_REDUCE.with_settings(compression="4bit:hadamard"),
        streaming(4, 1, 4, False),
    ):
        keywords = {"algorithm": candidate.algorithm, "divide_batches": True, **candidate.settings}
        trainer, _ = train(
            model := Model((0.0, 0.4)), keywords=keywords, num_train_epochs=4, gradient_accumulation_steps=2
        )
        wrapper = distributed_optimizer_in(trainer.optimizer)
        assert (wrapper and wrapper.name) == (
            None if candidate.algorithm == "allreduce" else candidate.algorithm
        )
        fast, slow = pushreduce.allgather_object(len(model.micro_batches))
        assert fast + slow == 4 * 51
        assert slow < 26, "it has had a part of most of the 52 steps"
        assert loss_of(model) < 0.1 * loss_of(Model()), (candidate.options, loss_of(model))


def skipped_steps():
    """A `GradScaler` skips the step after an overflow. With a named algorithm, one rank may stop a step earlier."""
    model, expected = Model((0.0, 0.3)), Model()
    plain, alone = (torch.optim.SGD(each.parameters(), 0.5) for each in (model, expected))
    mean = synchroniser_for(model, plain, own_communicator(), "auto", {})
    divider = DividedMicroBatches(combiner_of(mean), 2)
    for step, rows in enumerate(torch.arange(32).view(8, 2, 2)):
        divider.accumulate(2, lambda index, rows=rows: model(rows[index])["loss"].backward())
        expected(rows.flatten())["loss"].backward()
        for each, its_model in ((plain, model), (alone, expected)):
            nn.utils.clip_grad_norm_(its_model.parameters(), 0.1)
            if step != 2:
                each.step()
            each.zero_grad()
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-9)
    mean.close()
    optimizer = synchroniser_for(model, plain, own_communicator(), "forecast", {})
    divider = DividedMicroBatches(combiner_of(optimizer), 2)
    if RANK == 0:
        divider.accumulate(2, lambda _: model(torch.arange(2))["loss"].backward())
        optimizer.step()
    optimizer.finish()
    optimizer.close()


def equal_parts():
    class Communicating(Trainer):
        def compute_loss(self, model, inputs, *arguments, **keywords):
            assert len(self.accelerator.gather(inputs["rows"])) == 2 * len(inputs["rows"])
            return super().compute_loss(model, inputs, *arguments, **keywords)

    class Preparing(Trainer):
        def _prepare_inputs(self, inputs):
            return super()._prepare_inputs(inputs)

    for kind in (Communicating, Preparing):
        train(model := Model((0.0, 0.02)), kind)
        assert len(model.micro_batches) == 52


def resumed_from_own_pace():
    """Release 0.3.0 did not divide the batches."""

    keywords = {"algorithm": "auto", "pace": "own"}

    def undivided(model, optimizer, _, algorithm, settings):
        return pushreduce.DistributedOptimizer(optimizer, model, algorithm, **settings)

    with mock.patch.multiple(
        "pushreduce.integrations.transformers", DividedTrainer=mock.MagicMock(), synchroniser_for=undivided
    ):
        train(Model(), keywords=keywords, save_strategy="steps", save_steps=42, num_train_epochs=12)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*cannot be restored")
        trainer, _ = train(
            model := Model(),
            checkpoint="runs/checkpoint-42",
            keywords=keywords,
            save_steps=42,
            num_train_epochs=12,
        )
    assert distributed_optimizer_in(trainer.optimizer).algorithm.has_own_pace
    # The ranks' timing decides the choice and the rounds, so two runs are not alike.
    assert trainer.state.global_step == 84
    assert len(model.micro_batches) < 7 * 26, "it has begun anew"
    assert loss_of(model) < 0.2 * loss_of(Model())


def grouped_with_workers():
    """The sampler draws from the global generator, and so does the model."""

    class Drawing(Model):
        def forward(self, rows):
            torch.rand(())
            return super().forward(rows)

    class Grouping(Trainer):
        def _get_train_sampler(self, *_):
            return LengthGroupedSampler(2, lengths=[1] * NUM_SAMPLES)

    class Looking(TrainerCallback):
        def on_train_begin(self, args, state, control, train_dataloader, **_):
            assert train_dataloader.dataset[3] == {"rows": 3}

    # A worker that is not forked would run this whole script again.
    torch.multiprocessing.set_start_method("fork", force=True)
    train(model := Drawing((0.0, 0.05)), Grouping, callbacks=[Looking()], dataloader_num_workers=1)
    rows = [
        each
        for own in pushreduce.allgather_object(model.micro_batches)
        for micro_batch in own
        for each in micro_batch
    ]
    assert sorted(rows) == sorted(2 * [*range(NUM_SAMPLES)])


def chats():
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    turns = [(("user", f"Say {n}."), ("assistant", f"{n} " * (1 + n % 7))) for n in range(64)]
    data = Dataset.from_dict({"messages": [[{"role": a, "content": b} for a, b in each] for each in turns]})
    results = []
    for keywords in ({"algorithm": "allreduce"}, {"algorithm": "auto", "divide_batches": True}):
        options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 1}
        options |= {
            "learning_rate": 0.5,
            "optim": "sgd",
            "max_grad_norm": 0.1,
            "bf16": False,
            "eval_strategy": "epoch",
        }
        torch.manual_seed(0)
        trainer = SFTTrainer(
            os.environ["TINY_MODEL"],
            SFTConfig("chats", **COMMON | options),
            train_dataset=data,
            eval_dataset=data.select(range(4)),
            peft_config=LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM"),
        )
        passes = []
        trainer.model.register_forward_pre_hook(
            lambda *_, passes=passes: passes.append(time.sleep(0.3 * RANK))
        )
        distribute(trainer, **keywords)
        trainer.train()
        names = ("loss", "num_tokens", "eval_loss", "eval_num_tokens")
        logs = [
            {name: float(each[name]) for name in names if name in each} for each in trainer.state.log_history
        ]
        results.append((deepcopy(trainer.model.state_dict()), logs))
    fast, slow = pushreduce.allgather_object(len(passes))
    assert fast > slow
    torch.testing.assert_close(results[1][0], results[0][0], rtol=0, atol=1e-5)
    torch.testing.assert_close(results[1][1], results[0][1], rtol=1e-3, atol=0)


class Stop(TrainerCallback):
    def __init__(self, *steps):
        self._step = steps[RANK]

    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = state.global_step == self._step


def one_rank_stops():
    train(Model(), callbacks=[Stop(1000, 7)], logging_steps=1000, num_train_epochs=20)


def late_call():
    class Gathering(Trainer):
        def compute_loss(self, model, inputs, *arguments, **keywords):
            if self.state.global_step == 5:
                self.accelerator.gather(torch.ones(1))
            return super().compute_loss(model, inputs, *arguments, **keywords)

    train(Model((0.0, 0.2)), Gathering)


for name in sys.argv[1:]:
    globals()[name]()
report_success()
