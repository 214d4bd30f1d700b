"""An ordinary script for one machine, in which a sleep stands for a GPU. It has uneven rows, evaluates and saves.

Its arguments are the number of steps, and the mean seconds of one. It writes `result.pt`.
"""

import sys
import time

import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

_ROWS = 2
_MICRO_BATCHES = 8
_EVALUATED_ROWS = 96
_STEPS_PER_CHECKPOINT = 50
_SPREAD_OF_LENGTHS = 0.6
"""The standard deviation of the logarithm of a row's length."""
_COST_OF_EVALUATION = 1 / 3
"""The time of a forward pass over that of both passes."""


class _Model(nn.Module):
    """A perceptron that sleeps for each token. `steps_of_work` counts those sleeps, in units of a mean step."""

    def __init__(self, step_seconds: float, tokens_per_step: float) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(16, 512), nn.GELU(), nn.Linear(512, 512), nn.GELU(), nn.Linear(512, 4)
        )
        self._step_seconds = step_seconds
        self._tokens_per_step = tokens_per_step
        self.steps_of_work = 0.0

    def forward(self, inputs, labels, attention_mask):
        work = attention_mask.numel() / self._tokens_per_step
        if not self.training:
            work *= _COST_OF_EVALUATION
        self.steps_of_work += work
        time.sleep(work * self._step_seconds)
        return {"loss": (self.layers(inputs) - labels).square().mean()}


class _Steps(TrainerCallback):
    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_step_end(self, args, state, control, **_):
        self.ends.append(time.monotonic())
        print(f"step {state.global_step} done", flush=True)


def _padded(rows: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    return {
        name: nn.utils.rnn.pad_sequence([row[name] for row in rows], batch_first=True) for name in rows[0]
    }


def main() -> None:
    torch.manual_seed(0)
    num_rows = int(sys.argv[1]) * _ROWS * _MICRO_BATCHES
    inputs = torch.randn(num_rows + _EVALUATED_ROWS, 16)
    labels = (inputs @ torch.randn(16, 4) / 3).tanh()
    # The lengths of chats are about log-normal, up to a limit.
    lengths = (32 * torch.exp(_SPREAD_OF_LENGTHS * torch.randn(len(inputs)))).clamp(max=128).ceil()
    rows = [
        {"inputs": each, "labels": label, "attention_mask": torch.ones(int(length))}
        for each, label, length in zip(inputs, labels, lengths, strict=True)
    ]
    padded_length = lengths.view(-1, _ROWS).amax(1).mean().item()
    model = _Model(float(sys.argv[2]), padded_length * _ROWS * _MICRO_BATCHES)
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=_ROWS,
        per_device_eval_batch_size=_ROWS,
        gradient_accumulation_steps=_MICRO_BATCHES,
        num_train_epochs=1,
        warmup_steps=10,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=_STEPS_PER_CHECKPOINT,
        save_steps=_STEPS_PER_CHECKPOINT,
        disable_tqdm=True,
        use_cpu=True,
    )
    steps = _Steps()
    trainer = Trainer(model, arguments, _padded, rows[:num_rows], rows[num_rows:], callbacks=[steps])
    first_weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    start = time.monotonic()
    trainer.train()
    result = {
        "seconds": time.monotonic() - start,
        "first_step_seconds": steps.ends[0] - start,
        "steps_of_work": model.steps_of_work,
        "change": nn.utils.parameters_to_vector(model.parameters()).detach() - first_weights,
    }
    if trainer.args.should_save:
        torch.save(result, "result.pt")


if __name__ == "__main__":
    main()
