"""A script for one machine with trainers as GPU scripts have them. It saves each one's weights and counts its rows."""

import sys
from pathlib import Path

import torch
from torch import nn
from transformers import Trainer, TrainingArguments


class Model(nn.Linear):
    def forward(self, inputs):
        with Path(name).open("a") as rows:
            rows.write("r" * len(inputs))
        return {"loss": super().forward(inputs).square().mean()}


class WithOwnLoaderAndInputs(Trainer):
    """ms-swift's trainers override these two methods."""

    def get_train_dataloader(self):
        return super().get_train_dataloader()

    def _prepare_inputs(self, inputs):
        return super()._prepare_inputs(inputs)


class WithOwnStep(Trainer):
    """Unsloth's trainers override this method."""

    def training_step(self, *arguments, **keywords):
        return super().training_step(*arguments, **keywords)


class InFloat16(Trainer):
    def __init__(self, *arguments, **keywords):
        super().__init__(*arguments, **keywords)
        # This is what fp16=True gives on a GPU. On a CPU, Accelerate makes no scaler.
        self.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=16.0)
        self.accelerator.native_amp = True
        self.accelerator.state._mixed_precision = "fp16"


class WithLateTerm(Trainer):
    """From step 6 on, its loss compares the rows."""

    def compute_loss(self, model, inputs, **_):
        spread = nn.Linear.forward(model, inputs["inputs"]).logsumexp(0).sum()
        return model(**inputs)["loss"] + spread * (self.state.global_step >= 5)


class WithHiddenTerm(Trainer):
    """From step 6 on, its loss compares the rows, which neither its operations nor their weights show."""

    def compute_loss(self, model, inputs, **_):
        spread = nn.Linear.forward(model, inputs["inputs"]).logsumexp(0)
        return model(**inputs)["loss"] + spread.clamp(max=1e9 if self.state.global_step >= 5 else -10).sum()


class WithCounter(Trainer):
    def __init__(self, *arguments, **keywords):
        super().__init__(*arguments, **keywords)
        self.num_passes = 0

    def compute_loss(self, model, inputs, **_):
        self.num_passes += 1
        return model(**inputs)["loss"] / self.num_passes


weights = {}
for kind, batch_size, accumulation in (
    (WithOwnLoaderAndInputs, 4, 2),
    (WithOwnStep, 1, 3),
    (WithLateTerm, 6, 1),
    (WithHiddenTerm, 6, 1),
    (WithCounter, 4, 2),
    (InFloat16, 1, 1),
):
    name = kind.__name__
    Path(name).touch()
    print(f"the next trainer is {name}", file=sys.stderr, flush=True)
    torch.manual_seed(0)
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=batch_size,
        gradient_accumulation_steps=accumulation,
        max_steps=10,
        learning_rate=0.01,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = kind(Model(8, 2), arguments, train_dataset=[{"inputs": each} for each in torch.randn(99, 8)])
    trainer.train()
    weights[name] = trainer.model.state_dict()
torch.save(weights, "weights.pt")
