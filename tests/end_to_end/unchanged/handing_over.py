"""Trains twice with Transformers or Lightning. Under `pushreduce run`, `auto` leaves its default step both times.

The first training is made to seem slower than its second host from step 4 on, so that this host trains alone. The
second resumes from a later checkpoint of the first, which holds that choice.
"""

import sys
from pathlib import Path

import torch
from torch import nn

from pushreduce.algorithms.base.shares import StepTime
from pushreduce.gradients.progress import Progress

NUM_STEPS, LAST_DIVIDED_STEP, SAVED_STEP = 12, 4, 8
INPUTS = torch.randn(8 * NUM_STEPS, 4, generator=torch.Generator().manual_seed(0))
DATA = [{"inputs": inputs, "labels": inputs[:3].argmax()} for inputs in INPUTS]


def end_step(self, stepper, end_step=Progress.end_step):
    end_step(self, stepper)
    if self.clock.num_steps == LAST_DIVIDED_STEP:
        self.fastest_host.take_losing_step = lambda: StepTime(
            computing=1, waiting=99, alone=2, fastest_rank=1
        )


Progress.end_step = end_step


class Model(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 3))

    def forward(self, inputs, labels):
        return {"loss": nn.functional.cross_entropy(super().forward(inputs), labels)}


def with_lightning(resumes):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            print(f"rows in step {self.global_step + 1}", flush=True)
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=3,
        accumulate_grad_batches=2,
        gradient_clip_val=0.5,
        logger=False,
        enable_progress_bar=False,
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint("out", "{step}", save_top_k=-1)],
    )
    loader = torch.utils.data.DataLoader(DATA[: len(DATA) // 3], 4)
    trainer.fit(
        module := Module(), loader, ckpt_path=Path(f"out/step={SAVED_STEP}.ckpt") if resumes else None
    )
    return module.state_dict()


def with_transformers(resumes):
    import transformers

    arguments = transformers.TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        optim="sgd",
        learning_rate=0.1,
        max_grad_norm=0.5,
        save_steps=SAVED_STEP,
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = transformers.Trainer(model := Model(), arguments, train_dataset=DATA)
    model.register_forward_pre_hook(
        lambda *_: print(f"rows in step {trainer.state.global_step + 1}", flush=True)
    )
    trainer.train(f"out/checkpoint-{SAVED_STEP}" if resumes else None)
    return model.state_dict()


train = {"lightning": with_lightning, "transformers": with_transformers}[sys.argv[1]]
torch.save([train(resumes=False), train(resumes=True)], "result.pt")
