"""Teaches a chat model a preference with TRL's DPOTrainer and LoRA, and saves the adapter.

Run it with `torchrun --nproc-per-node 2 examples/trl_dpo.py`.
"""

import argparse

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import DPOConfig, DPOTrainer

import pushreduce
from pushreduce.integrations.transformers import distribute

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub name or a folder")
parser.add_argument(
    "--data", help='a JSON Lines file with "prompt", "chosen" and "rejected" (default: toy pairs)'
)
options = parser.parse_args()


def toy_pair(number):
    """Returns a question, with a short answer that is preferred to a long one."""
    return {
        "prompt": [{"role": "user", "content": f"What comes after {number}?"}],
        "chosen": [{"role": "assistant", "content": f"{number + 1}."}],
        "rejected": [{"role": "assistant", "content": f"What a fine question! It is {number + 1}."}],
    }


if options.data:
    data = Dataset.from_json(options.data)
else:
    data = Dataset.from_list([toy_pair(number) for number in range(40)])
data = data.train_test_split(test_size=0.2, seed=0)  # The seed gives all ranks the same split.

pushreduce.init()
arguments = DPOConfig(
    "runs/trl_dpo",
    num_train_epochs=1,
    per_device_train_batch_size=2,
    learning_rate=5e-4,
    eval_strategy="epoch",
    eval_on_start=True,
    use_cpu=not torch.cuda.is_available(),
    bf16=torch.cuda.is_available() and torch.cuda.is_bf16_supported(),
)
trainer = DPOTrainer(
    options.model,
    args=arguments,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
)
distribute(trainer, algorithm="auto", divide_batches=True)
trainer.train()
trainer.save_model("runs/trl_dpo/adapter")
