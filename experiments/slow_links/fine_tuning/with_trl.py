"""Fine-tunes with TRL's `SFTTrainer` and the settings of one of our recipes, and prints its results as JSON."""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import datasets
import torch
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, TrainerCallback
from trl import SFTConfig, SFTTrainer


class _Clock(TrainerCallback):
    def __init__(self) -> None:
        self.times: list[float] = []

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.times.append(time.monotonic())


def _model(name: str, recipe: str) -> Any:
    options: dict[str, Any] = {}
    if recipe == "qlora":
        quantisation = BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
        )
        options = {"quantization_config": quantisation, "device_map": {"": "cpu"}}
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, **options)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("--recipe", "--model", "--data-dir", "--validation-data", "--chat-template"):
        parser.add_argument(name)
    parser.add_argument("--sequence-length", type=int)
    parser.add_argument("--max-steps", type=int, default=-1, help="with 0, it only prepares the data")
    parser.add_argument("--learning-rate", type=float, default=1e-4)
    parser.add_argument("--seed", type=int, default=0)
    given, clock = parser.parse_args(), _Clock()
    tokenizer = AutoTokenizer.from_pretrained(given.model)
    tokenizer.chat_template = Path(given.chat_template).read_text()
    model, start = _model(given.model, given.recipe), time.process_time()
    files = {"train": given.data_dir, "validation": given.validation_data}
    data = datasets.load_dataset("json", data_files=files)
    adapters = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    with tempfile.TemporaryDirectory() as folder:
        arguments = SFTConfig(
            folder,
            use_cpu=True,
            bf16=False,
            assistant_only_loss=True,
            max_length=given.sequence_length + 1,
            per_device_train_batch_size=4,
            per_device_eval_batch_size=4,
            gradient_checkpointing=given.recipe == "qlora",
            learning_rate=given.learning_rate,
            lr_scheduler_type="cosine_with_min_lr",
            lr_scheduler_kwargs={"min_lr_rate": 0.1},
            warmup_steps=10,
            num_train_epochs=1,
            max_steps=given.max_steps or 1,
            seed=given.seed,
            report_to="none",
            disable_tqdm=True,
        )
        trainer = SFTTrainer(
            model,
            arguments,
            train_dataset=data["train"],
            eval_dataset=data["validation"],
            processing_class=tokenizer,
            peft_config=None if given.recipe == "fine-tune" else adapters,
            callbacks=[clock],
        )
        for (
            each
        ) in model.parameters():  # TRL makes QLoRA's adapters bfloat16, which many CPUs compute slowly.
            if each.requires_grad:
                each.data = each.data.float()
        results: dict[str, Any] = {"data_seconds": time.process_time() - start}
        if given.max_steps != 0:
            trainer.train()
            results["step_seconds"] = [after - before for before, after in pairwise(clock.times)]
            results["validation_loss"] = trainer.evaluate()["eval_loss"]
    print(json.dumps(results))


if __name__ == "__main__":
    main()
