"""Compares a `Trainer` with divided batches with a plain one that has the accumulation steps of all ranks.

Run it in one folder with "record" in one process, with "divide" on two or three ranks, and then with "resume_alone".
"""

import os
import random
import sys
import time
from pathlib import Path

import torch
from datasets import Dataset
from shared_checks import all_equal, digest, report_success
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, WeightedRandomSampler
from transformers import PrinterCallback, Trainer, TrainingArguments
from transformers.trainer_pt_utils import LengthGroupedSampler

import pushreduce
from pushreduce.integrations.transformers import distribute

PHASE = sys.argv[1]
if PHASE != "record":
    pushreduce.init()
RANK = pushreduce.rank() if PHASE == "divide" else 0
NUM_RANKS = pushreduce.size() if PHASE == "divide" else 1
ROWS = [{"input_ids": [each, 1], "labels": each % 2} for each in range(51)]
OPTIONS = {
    "use_cpu": True,
    "report_to": "none",
    "disable_tqdm": True,
    "logging_steps": 1,
    "save_steps": 1,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 6 // NUM_RANKS,
    "num_train_epochs": 3,
    "learning_rate": 0.02,
    "optim": "adamw_torch",
}


class Model(nn.Module):
    """Like BERT, it accepts `num_items_in_batch` and ignores it."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Embedding(64, 4), nn.Tanh(), nn.Linear(4, 2)).double()
        self.seen = []

    def forward(self, input_ids, labels, **_):
        time.sleep(0.02 * RANK)
        if self.training:
            self.seen += input_ids[:, 0].tolist()
        return {"loss": nn.functional.cross_entropy(self.layers(input_ids).mean(1), labels)}


class Stream(IterableDataset):
    def __iter__(self):
        left = list(ROWS)
        while left:
            yield left.pop(random.randrange(len(left)))


class StreamOfRank0(Stream):
    def __iter__(self):
        assert RANK == 0
        return super().__iter__()


class OwnLoss(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, **_):
        outputs = model(**inputs)
        return (outputs["loss"], outputs) if return_outputs else outputs["loss"]

    def floating_point_ops(self, inputs):
        return 6 * len(inputs["input_ids"])


class Counting(OwnLoss):
    """Like a language model, it divides by the number of labels that were drawn together."""

    def compute_loss(self, model, inputs, num_items_in_batch, **_):
        return super().compute_loss(model, inputs) / num_items_in_batch


class Averaging(OwnLoss):
    """It leaves it to the trainer to divide by the number of micro-batches that were drawn together."""

    def _get_num_items_in_batch(self, *_):
        return None


class Skipping(OwnLoss):
    def compute_loss(self, model, inputs, **_):
        if self.state.global_step == 6 or inputs["input_ids"][0, 0] % 4:
            return torch.zeros((), requires_grad=True)
        return super().compute_loss(model, inputs)


class OwnStep(Trainer):
    def training_step(self, model, inputs, _):
        self.accelerator.gather(inputs["labels"])
        loss = model(**inputs)["loss"] / self.args.gradient_accumulation_steps
        loss.backward()
        return loss.detach()


class Weighted(OwnLoss):
    def get_train_dataloader(self):
        sampler = WeightedRandomSampler(range(1, 52), 51, generator=torch.Generator().manual_seed(1))
        return self.accelerator.prepare(DataLoader(ROWS, 2, sampler=sampler, collate_fn=self.data_collator))


class Sharding(OwnLoss):
    def get_train_dataloader(self):
        sampler = DistributedSampler(ROWS[:48], NUM_RANKS, RANK)
        return DataLoader(ROWS, 2, sampler=sampler, collate_fn=self.data_collator)


class Generating(Sharding):
    """Like `GRPOTrainer`, it scales its loss for the ranks."""

    def _prepare_inputs(self, inputs):
        return inputs

    def compute_loss(self, model, inputs, **_):
        return super().compute_loss(model, inputs) * self.accelerator.num_processes


GROUPED = {"train_sampling_strategy": "group_by_length"}
UNDISPATCHED = {"max_steps": 10, "accelerator_config": {"dispatch_batches": False}}
CASES = {
    "grouped": GROUPED | {"eval_strategy": "steps", "eval_steps": 3},
    "drop_last": {"dataloader_drop_last": True},
    "unseeded": {"accelerator_config": {"use_seedable_sampler": False}},
    "stream": UNDISPATCHED | {"data": Stream()},
    # The end of a stream joins the next epoch's first step, but keeps its own divisors.
    "counting_stream": UNDISPATCHED | {"kind": Counting, "data": Stream()},
    "averaging_stream": UNDISPATCHED | {"kind": Averaging, "data": Stream()},
    "files": UNDISPATCHED | {"data": Dataset.from_list(ROWS).to_iterable_dataset(4).shuffle(seed=1)},
    "dispatched": {"data": StreamOfRank0(), "max_steps": 10},
    "no_labels": {"data": [each | {"labels": -100} for each in ROWS[:40]] + ROWS[40:]},
    "no_gradients": {"kind": Skipping},
    "own_step": {"kind": OwnStep},
    "own_step_stream": {"kind": OwnStep, "data": Stream(), "max_steps": 10},
    "weighted": {"kind": Weighted},
    "sharding": {"kind": Sharding},
    "generating": {"kind": Generating},
}
RESUMED = [("grouped", 2), ("grouped", 5), ("grouped", 7), ("unseeded", 12), ("weighted", 7), ("stream", 2)]


def run(trainer, checkpoint=None, algorithm="allreduce", **settings):
    trainer.remove_callback(PrinterCallback)
    if PHASE != "record" and algorithm:
        distribute(trainer, algorithm, divide_batches=True, **settings)
    trainer.train(checkpoint)
    assert NUM_RANKS == 1 or all_equal(digest(trainer.model))
    return trainer


def build(folder, kind=OwnLoss, data=ROWS, **options):
    arguments = TrainingArguments(folder, include_num_input_tokens_seen="all", **OPTIONS | options)
    return kind(Model(), arguments, train_dataset=data, eval_dataset=ROWS[:4])


def build_dpo():
    from trl import DPOConfig, DPOTrainer

    pairs = [{"prompt": f"Say {n}.", "chosen": f" {n}" * (1 + n % 3), "rejected": " no"} for n in range(19)]
    options = {"num_train_epochs": 1, "optim": "sgd", "bf16": False, "save_strategy": "no"}
    config = DPOConfig("dpo", **OPTIONS | options)
    return DPOTrainer(os.environ["TINY_MODEL"], args=config, train_dataset=Dataset.from_list(pairs))


def result_of(name, trainer):
    keys = {"grad_norm", "epoch", "num_input_tokens_seen", "num_tokens"}
    if name != "no_labels":  # The trainer logs an estimate in place of NaN.
        keys.add("loss")
    steps = [each for each in trainer.state.log_history if "loss" in each]
    logs = [{key: float(each[key]) for key in keys & each.keys()} for each in steps]
    return {"weights": trainer.model.state_dict(), "logs": logs, "operations": trainer.state.total_flos}


def compare(name, trainer):
    expected = torch.load(f"{name}.pt")
    torch.testing.assert_close(
        result_of(name, trainer), expected, rtol=1e-5, atol=1e-6, msg=lambda text: f"{name}: {text}"
    )


def train_all():
    read_later = {"drop_last", *dict(RESUMED)}
    for name, case in CASES.items():
        # A checkpoint takes longer than a step.
        yield name, run(build(f"{PHASE}/{name}", save_steps=1 if name in read_later else 4, **case))
    yield "dpo", run(build_dpo())


def resume_all(phase):
    for name, step in RESUMED:
        trainer = build("resumed", save_strategy="no", **CASES[name])
        compare(name, run(trainer, f"{phase}/{name}/checkpoint-{step}"))


def seen_by_all(trainer):
    return sorted(each for own in pushreduce.allgather_object(trainer.model.seen) for each in own)


def resume_sharded_order():
    """Release 7f06147 seeded each epoch, grouped by one rank's accumulation, and dropped a further micro-batch."""
    checkpoint = "divide/drop_last/checkpoint-6"
    if RANK == 0:
        Path(checkpoint, "rng_state.pth").unlink()
    trainer = run(build("earlier", dataloader_drop_last=True, num_train_epochs=2, **GROUPED), checkpoint)
    torch.manual_seed(trainer.args.seed + 1)
    order = list(LengthGroupedSampler(12 // NUM_RANKS, ROWS))
    assert seen_by_all(trainer) == sorted(order[24:48])


def record():
    for name, trainer in train_all():
        torch.save(result_of(name, trainer), f"{name}.pt")


def divide():
    for name, trainer in train_all():
        compare(name, trainer)
        if name in ("stream", "dispatched", "weighted"):
            counts = pushreduce.allgather_object(len(trainer.model.seen))
            assert counts[0] > 1.2 * counts[-1], (name, counts)
    stored = torch.load("divide/grouped/checkpoint-2/training_args.bin", weights_only=False)
    assert stored.gradient_accumulation_steps == OPTIONS["gradient_accumulation_steps"]
    resume_all("record")
    resume_all("divide")
    resume_sharded_order()
    for algorithm in ("lasgd", "localsgd", "powersgd"):
        trainer = run(build("named", data=ROWS[:49], save_strategy="no"), algorithm=algorithm)
        assert seen_by_all(trainer) == sorted(3 * [*range(49)])
    run(build("compressed", Skipping, save_strategy="no"), compression="4bit")
    report_success()


def resume_alone():
    resume_all("divide")
    for step in (2, 5):  # A plain trainer finds its place only in the first epoch, and between epochs.
        trainer = build("plain", **CASES["grouped"])
        compare("grouped", run(trainer, f"divide/grouped/checkpoint-{step}", algorithm=None))
    report_success()


globals()[PHASE]()
