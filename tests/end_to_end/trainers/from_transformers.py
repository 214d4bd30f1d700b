"""Checks evaluation, checkpoints, the best model, resuming and every way of stopping under Transformers."""

import json
from pathlib import Path

import torch
from shared_checks import all_equal, digest, report_success, run_example
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, get_cosine_schedule_with_warmup

import pushreduce
from pushreduce.integrations.transformers import PushReduceCallback, TrainingArguments

example = run_example()
model, trainer, data, rank, size = (
    example["model"],
    example["trainer"],
    example["data"],
    pushreduce.rank(),
    pushreduce.size(),
)


def loss_of(classifier) -> float:
    """Returns the loss on the whole validation set, computed without a trainer."""
    with torch.no_grad():
        inputs = {name: torch.stack([each[name] for each in data[:128]]) for name in ("input_ids", "labels")}
        return classifier.eval()(**inputs).loss.item()


# All ranks hold the best model that was evaluated. Rank 0 wrote it, and no other rank wrote anything.
assert all_equal(digest(model))
assert all_equal(trainer.state.best_metric)
assert abs(loss_of(model) - trainer.state.best_metric) < 1e-4 * trainer.state.best_metric
assert trainer.state.best_metric < 0.6
assert rank > 0 or trainer.state.best_model_checkpoint
for checkpoint in Path("checkpoints").glob("checkpoint-*"):
    state = json.loads((checkpoint / "trainer_state.json").read_text())
    assert f"checkpoint-{state['global_step']}" == checkpoint.name
metrics = trainer.evaluate()
assert metrics["eval_loss"] > 0


class Watch(TrainerCallback):
    """Checks that all ranks evaluate the same model, and optionally stops rank 1 at a given step."""

    def __init__(self, stops_at: int | None = None) -> None:
        self.stops_at, self.num_evaluations = stops_at, 0

    def on_step_end(self, args, state, control, **kwargs):
        if rank == 1 and state.global_step == self.stops_at:
            control.should_training_stop = True

    def on_evaluate(self, args, state, control, metrics, model, **kwargs):
        assert all_equal(digest(model))
        assert all_equal(metrics["eval_loss"])
        assert abs(loss_of(model) - metrics["eval_loss"]) < 1e-4 * metrics["eval_loss"]
        model.train()
        self.num_evaluations += 1


def again(*callbacks, lr=1e-2, own=None, algorithm="lasgd", schedule=None, **arguments):
    classifier = type(model)(example["config"])
    optimizer = pushreduce.DistributedOptimizer(
        torch.optim.AdamW(classifier.parameters(), lr=lr), classifier, algorithm=algorithm
    )
    return Trainer(
        classifier,
        TrainingArguments("again", per_device_train_batch_size=8, disable_tqdm=True, **arguments),
        train_dataset=own or data[128 + rank :: size],
        eval_dataset=data[rank:128:size],
        optimizers=(optimizer, schedule and schedule(optimizer)),
        callbacks=[PushReduceCallback(), *callbacks],
    )


# The remaining checks use pushreduce's own arguments and let the script shard the data.
first = again(max_steps=20, eval_strategy="steps", eval_steps=10, save_steps=10, load_best_model_at_end=True)
first.train()
assert all_equal(digest(first.model))
assert abs(loss_of(first.model) - first.state.best_metric) < 1e-4 * first.state.best_metric

# Training resumes from a checkpoint with another algorithm, a Transformers scheduler and gradient accumulation.
watch = Watch()
resumed = again(
    watch,
    algorithm="sgp",
    schedule=lambda optimizer: get_cosine_schedule_with_warmup(optimizer, 2, 30),
    gradient_accumulation_steps=2,
    max_steps=30,
    eval_strategy="steps",
    eval_steps=5,
    eval_on_start=True,
    save_strategy="no",
    ignore_data_skip=True,
)
resumed.train(resume_from_checkpoint="again/checkpoint-20")
assert resumed.state.global_step == 30
assert watch.num_evaluations == 2  # at the start and at step 30, as the checkpoint's intervals say
assert all_equal(digest(resumed.model))

# Nothing improves at a learning rate of 0, so all ranks stop after the same evaluation.
patient = again(
    EarlyStoppingCallback(early_stopping_patience=1),
    lr=0.0,
    max_steps=100,
    eval_strategy="steps",
    eval_steps=4,
    save_strategy="no",
    metric_for_best_model="eval_loss",
    greater_is_better=False,
)
patient.train()
assert patient.state.global_step == 8, patient.state.global_step
assert all_equal(patient.state.global_step)

# Under all-reduce SGD, the ranks also exchange their counts of tokens in every step.
for algorithm in ("lasgd", "allreduce"):
    # Ranks with different amounts of data take different numbers of steps, and still meet after every epoch.
    watch = Watch()
    unequal = again(
        watch,
        algorithm=algorithm,
        own=data[128 : 192 + 32 * rank],
        num_train_epochs=2,
        # A schedule over each rank's own number of steps would move identical replicas apart.
        lr_scheduler_type="constant" if algorithm == "allreduce" else "linear",
        eval_strategy="epoch",
        save_strategy="no",
    )
    unequal.train()
    assert not all_equal(unequal.state.global_step)
    assert watch.num_evaluations == 2
    assert all_equal(digest(unequal.model))

    # When one rank stops alone, the others are notified and do not wait for it.
    alone = again(
        Watch(stops_at=6),
        algorithm=algorithm,
        max_steps=200,
        eval_strategy="steps",
        eval_steps=4,
        save_strategy="no",
    )
    alone.train()
    assert alone.state.global_step <= 8
    assert all_equal(digest(alone.model))
report_success()
