"""Under Lightning, two ranks of unequal speed get the weights of one machine."""

import time
from collections import Counter

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import pushreduce
from pushreduce.integrations.lightning import PushReduceStrategy

GENERATOR = torch.Generator().manual_seed(0)
INPUTS = torch.randn(200, 4, generator=GENERATOR, dtype=torch.float64)
DATA = TensorDataset(INPUTS, torch.randint(1, 9, (200,), generator=GENERATOR), torch.arange(200))
QUIET = {
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}
rows_by_step = Counter()


class Module(lightning.LightningModule):
    def __init__(self, seconds_per_sample=0.0, *, by_tokens=False):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4)).double()
        self.seconds_per_sample, self.by_tokens, self.parts, self.num_validated = (
            seconds_per_sample,
            by_tokens,
            [],
            0,
        )

    def training_step(self, batch, _):
        inputs, num_tokens, rows = batch
        time.sleep(self.seconds_per_sample * len(rows))
        rows_by_step[self.global_step] += len(rows)
        losses = (self.layers(inputs) - inputs.sin()).square().sum(1)
        if self.by_tokens:
            return {"loss": (losses * num_tokens).sum() / num_tokens.sum(), "num_samples": num_tokens.sum()}
        return losses.mean()

    def on_train_batch_end(self, output, batch, _):
        self.parts.append(batch[-1].tolist())
        rows = batch[-1].double()
        self.log("mean_row", rows.mean(), on_step=False, on_epoch=True, sync_dist=True, batch_size=len(rows))

    def setup(self, stage):
        assert self.trainer.estimated_stepping_batches == 24 // self.trainer.accumulate_grad_batches

    def validation_step(self, batch, _):
        self.num_validated += len(batch[0])

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(
            optimizer, self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def fit(module, loader, strategy, **options):
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=strategy,
        precision="64-true",
        max_epochs=2,
        gradient_clip_val=0.5,
        **QUIET | options,
    )
    trainer.fit(module, loader, DataLoader(DATA, 50))
    return module


def divided():
    return PushReduceStrategy(algorithm="allreduce", divide_batches=True)


if __name__ == "__main__":
    cases = [(False, {"accumulate_grad_batches": 2}), (True, {})]
    pushreduce.init()
    seconds = (0.001, 0.02)[pushreduce.rank()]
    for by_tokens, options in cases:
        rows_by_step.clear()
        loader = DataLoader(DATA, 16, shuffle=by_tokens, drop_last=True, num_workers=int(by_tokens))
        module = fit(
            Module(seconds, by_tokens=by_tokens), loader, divided(), num_sanity_val_steps=0, **options
        )
        fast, slow = pushreduce.allgather_object(rows_by_step[10])  # This step has no equivalence check.
        assert fast > slow
        assert fast + slow == 16 * options.get("accumulate_grad_batches", 1)
        assert module.num_validated == 200
        batches = module.parts
        assert [len({row for each in own for row in each}) for own in (batches[:12], batches[12:])] == [
            192,
            192,
        ]
        assert (batches[:12] != batches[12:]) == (batches[0] != [*range(16)]) == by_tokens
        mean_row = torch.tensor(batches[12:]).double().mean()
        assert abs(module.trainer.callback_metrics["mean_row"] - mean_row) < 1e-3
        expected, passes = Module(by_tokens=by_tokens), options.get("accumulate_grad_batches", 1)
        optimizer = torch.optim.AdamW(expected.parameters(), 0.01)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 24 // passes)
        for number, rows in enumerate(batches, 1):
            output = expected.training_step(DATA[rows], 0)
            ((output["loss"] if by_tokens else output) / passes).backward()
            if number % passes == 0:
                nn.utils.clip_grad_norm_(expected.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
                schedule.step()
        torch.testing.assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=1e-9)
    print("all checks passed")
