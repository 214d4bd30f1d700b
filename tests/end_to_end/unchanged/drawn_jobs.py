"""A script for one machine that trains several small jobs, each with a trainer, a loss and a metric drawn at random.

With the argument 1, every drawn value occurs in some job, and with 2 every drawn pair of values. It announces each job
on standard error, and saves all results.
"""

import random
import sys
from collections import defaultdict
from itertools import combinations
from typing import NamedTuple

import lightning
import torch
import transformers
from torch import nn
from torch.nn.functional import cross_entropy, normalize
from torch.utils.data import DataLoader

NUM_EPOCHS = 2
SEED = 1
NUM_DRAWN_JOBS = 84


def of_tokens(scores, batch, **keywords):
    return cross_entropy(scores.mT, batch["labels"], **keywords)


def with_negatives(scores, _):
    first, second = (normalize(scores[:, each], dim=1) for each in (0, 1))
    return cross_entropy(first @ second.T / 0.2, torch.arange(len(scores)))


def with_slope(scores, batch):
    loss = of_tokens(scores, batch, reduction="sum")
    (slope,) = torch.autograd.grad(loss, scores, create_graph=True)
    return loss + slope.square().sum()


LOSSES = {
    "mean over rows": lambda scores, _: (scores - 1).square().mean(),
    "mean over tokens": of_tokens,
    "sum": lambda *each: of_tokens(*each, reduction="sum"),
    "gradient in the loss": with_slope,
    "class weights": lambda *each: of_tokens(*each, weight=torch.tensor([1.0, 2.0, 9.0])),
    "two divisors": lambda *each: of_tokens(*each) + each[0].square().mean(),
    "in-batch negatives": with_negatives,
}
METRICS = {
    "mean": lambda scores, _: scores.mean(),
    "accuracy": lambda scores, batch: (
        (scores.argmax(2) == batch["labels"])[batch["labels"] >= 0].float().mean()
    ),
    "count": lambda _, batch: (batch["labels"] >= 0).sum().float(),
    "maximum": lambda scores, _: scores.max(),
    "spread": lambda scores, _: scores.std(),
}
LAYERS = {"plain": nn.Identity, "BatchNorm": lambda: nn.BatchNorm1d(5), "dropout": lambda: nn.Dropout(0.2)}


class Job(NamedTuple):
    trainer: str
    loss: str
    metric: str
    layer: str
    batch_size: int
    accumulation: int
    num_even_batches: int
    """In so many batches at the start, all rows have equally many labels."""
    habit: str


def drawn_jobs(seed, count):
    """Every loss occurs once before any occurs again, and the same holds for the other entries."""
    generator = random.Random(seed)

    def dealt(values):
        return [each for _ in range(count) for each in generator.sample(values, len(values))][:count]

    entries = (
        ["Trainer", "Lightning"],
        list(LOSSES),
        list(METRICS),
        ["plain"] * 3 + list(LAYERS),
        [4, 7],
        [1, 1, 2],
        [0, 2],
        ["none", "unfreezing", "none", "edit after a pass", "edit before the update"],
    )
    return [Job(*each) for each in zip(*map(dealt, entries), strict=True)]


def covering(jobs, size):
    """Returns a few of the jobs, which still have every combination of `size` entries that any of them has."""
    uncovered = {job: set(combinations(job._asdict().items(), size)) for job in jobs}
    chosen = []
    while any(uncovered.values()):
        chosen.append(max(uncovered, key=lambda job: len(uncovered[job])))
        uncovered = {job: missing - uncovered[chosen[-1]] for job, missing in uncovered.items()}
    return chosen


def samples_of(job):
    features = torch.randn(30, 5, 4)
    labels = features[..., :3].argmax(2)
    for each in labels[job.num_even_batches * job.batch_size :]:
        each[torch.randint(1, 6, ()) :] = -100
    return [{"features": first, "labels": second} for first, second in zip(features, labels, strict=True)]


def unfreeze_if(is_due, model):
    if is_due:
        model.requires_grad_(True)


def clamp_gradients(model):
    for parameter in model.parameters():
        if parameter.grad is not None:
            parameter.grad.clamp_(-0.02, 0.02)


def train_with_transformers(job, model, forward):
    class Callback(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            unfreeze_if(job.habit == "unfreezing" and state.global_step == 2, model)

    if job.habit == "edit after a pass":
        Callback.on_substep_end = lambda *_, **__: clamp_gradients(model)
    if job.habit == "edit before the update":
        Callback.on_pre_optimizer_step = lambda *_, **__: clamp_gradients(model)

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            loss, metric = forward(inputs)
            self.log({"metric": metric.item()})
            return loss

        def _get_train_sampler(self, *_):
            return torch.utils.data.SequentialSampler(self.train_dataset)

    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=job.batch_size,
        gradient_accumulation_steps=job.accumulation,
        num_train_epochs=NUM_EPOCHS,
        optim="sgd",
        learning_rate=0.05,
        logging_steps=2,
        save_strategy="no",
        remove_unused_columns=False,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    optimizers = (torch.optim.SGD(model.parameters(), 0.05), None)
    trainer = Trainer(
        model, arguments, train_dataset=samples_of(job), callbacks=[Callback], optimizers=optimizers
    )
    trainer.train()
    history = trainer.state.log_history
    return {name: [each[name] for each in history if name in each] for name in ("loss", "metric", "step")}


def train_with_lightning(job, model, forward):
    logged = defaultdict(list)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def on_train_epoch_start(self):
            unfreeze_if(job.habit == "unfreezing" and self.current_epoch == 1, model)

        def training_step(self, batch):
            loss, metric = forward(batch)
            self.log_dict({"loss": loss, "metric": metric}, on_step=True, on_epoch=True)
            return loss

        def on_train_epoch_end(self):
            for name, value in self.trainer.callback_metrics.items():
                logged[name].append(float(value))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    if job.habit == "edit after a pass":
        Module.on_after_backward = lambda _: clamp_gradients(model)
    if job.habit == "edit before the update":
        Module.on_before_optimizer_step = lambda *_: clamp_gradients(model)

    trainer = lightning.Trainer(
        max_epochs=NUM_EPOCHS,
        accumulate_grad_batches=job.accumulation,
        gradient_clip_val=1.0,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), DataLoader(samples_of(job), job.batch_size))
    return dict(logged)


def train(job):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 16), LAYERS[job.layer](), nn.Tanh(), nn.Linear(16, 3))
    model[0].requires_grad_(job.habit != "unfreezing")

    def forward(batch):
        scores = model(batch["features"])
        return LOSSES[job.loss](scores, batch), METRICS[job.metric](scores.detach(), batch)

    with_trainer = train_with_transformers if job.trainer == "Trainer" else train_with_lightning
    logged = with_trainer(job, model, forward)
    return {"job": job._asdict(), "weights": model.state_dict(), "logged": logged}


results = []
for job in covering(drawn_jobs(SEED, NUM_DRAWN_JOBS), int(sys.argv[1])):
    print(f"the next job is {job}", file=sys.stderr, flush=True)
    results.append(train(job))
torch.save(results, "results.pt")
