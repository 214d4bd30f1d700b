"""One host's part of the job: SFTTrainer teaches SmolLM2 to translate, with LoRA."""

from __future__ import annotations

import argparse
import os
import tempfile
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from transformers import TrainerCallback
from trl import SFTConfig, SFTTrainer

import pushreduce
from experiments.harness import timing
from experiments.harness.checkout import ROOT
from pushreduce.integrations.transformers import distribute

_MICRO_BATCH_SIZE = 2
_NUM_MICRO_BATCHES = 2


class _Log(TrainerCallback):
    def __init__(self) -> None:
        self.steps: list[tuple[float, float]] = []

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        if "loss" in logs:
            self.steps.append((timing.now(), logs["loss"]))


def _tune_ddp(rank_of_hook: int) -> None:
    """Trainer offers neither a hook nor a way to leave out the broadcast of the frozen weights."""
    initialise = DistributedDataParallel.__init__

    def with_hook(self: DistributedDataParallel, *arguments: Any, **keywords: Any) -> None:
        # The hook deadlocks on gloo if there are several buckets.
        initialise(self, *arguments, **keywords | {"init_sync": False, "bucket_cap_mb": 100})
        state = PowerSGDState(None, rank_of_hook, start_powerSGD_iter=2, batch_tensors_with_same_shape=True)
        self.register_comm_hook(state, powerSGD_hook)

    DistributedDataParallel.__init__ = with_hook


def _adapters_of(trainer: SFTTrainer) -> torch.Tensor:
    return torch.cat([each.detach().flatten() for each in trainer.model.parameters() if each.requires_grad])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system")
    parser.add_argument("num_steps", type=int)
    parser.add_argument("output")
    job = parser.parse_args()
    if job.system == "auto":
        pushreduce.init()
    elif job.system.startswith("powersgd-"):
        _tune_ddp(int(job.system.removeprefix("powersgd-")))
    torch.manual_seed(0)
    log = _Log()
    with tempfile.TemporaryDirectory() as folder:
        arguments = SFTConfig(
            folder,
            max_steps=job.num_steps,
            per_device_train_batch_size=_MICRO_BATCH_SIZE,
            gradient_accumulation_steps=_NUM_MICRO_BATCHES // int(os.environ.get("WORLD_SIZE", 1)),
            learning_rate=1e-4,
            warmup_steps=job.num_steps // 10,
            max_length=64,
            pad_to_multiple_of=64,
            logging_steps=5,
            save_strategy="no",
            use_cpu=True,
            bf16=False,
            gradient_checkpointing=False,
            ddp_find_unused_parameters=False,
            ddp_broadcast_buffers=False,
            disable_tqdm=True,
        )
        chats = Dataset.from_json(str(ROOT / "data" / "task_suite" / "chats.jsonl"), cache_dir=folder)
        chats = chats.take(job.num_steps * _MICRO_BATCH_SIZE * _NUM_MICRO_BATCHES)
        trainer = SFTTrainer(
            "HuggingFaceTB/SmolLM2-135M",
            arguments,
            train_dataset=chats.map(lambda row: {"prompt": row["prompt"] + "\n"}),
            peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
            callbacks=[log],
        )
        first = _adapters_of(trainer)
        if job.system == "auto":
            distribute(trainer, algorithm="auto", divide_batches=True)
        trainer.train()
    if trainer.is_world_process_zero():
        torch.save({"log": log.steps, "change": _adapters_of(trainer) - first}, job.output)


if __name__ == "__main__":
    main()
