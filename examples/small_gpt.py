"""Trains a small GPT-2 from scratch on the bytes of a text, and logs its loss on held-out text.

This is an ordinary script for one machine. It downloads nothing, and takes about three minutes on one CPU core.
"""

import argparse
import gzip
from pathlib import Path

import torch
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from transformers.utils.logging import disable_progress_bar

# The text is a fixed copy of an earlier version of the manual.
TEXT = Path(__file__).with_name("small_gpt.txt.gz")
BYTES_PER_ROW = 32
NUM_HELD_OUT_ROWS = 192


class LossTable(TrainerCallback):
    """Prints a row for each evaluation."""

    def on_train_begin(self, args, state, control, **kwargs):
        print(" Step  Epoch  Held-out loss")

    def on_evaluate(self, args, state, control, metrics, **kwargs):
        print(f"{state.global_step:5}  {state.epoch:5.2f}  {metrics['eval_loss']:13.3f}", flush=True)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--texts", type=Path, help="a folder of .md files to train on instead")
parser.add_argument("--batch-size", type=int, default=96)
parser.add_argument("--steps", type=int, default=400)
options = parser.parse_args()

torch.manual_seed(0)
if options.texts is None:
    text = gzip.decompress(TEXT.read_bytes())
else:
    text = b"".join(path.read_bytes() for path in sorted(options.texts.glob("*.md")))
if len(text) <= BYTES_PER_ROW * (NUM_HELD_OUT_ROWS + 1):
    parser.error(f"the .md files in {options.texts} have too little text: choose another folder with --texts")
tokens = torch.tensor(list(text)).unfold(0, BYTES_PER_ROW, BYTES_PER_ROW)
rows = [{"input_ids": row, "labels": row} for row in tokens[torch.randperm(len(tokens))]]

config = GPT2Config(
    vocab_size=256, n_positions=BYTES_PER_ROW, n_embd=128, n_layer=4, n_head=4, bos_token_id=0, eos_token_id=0
)
arguments = TrainingArguments(
    "runs/small_gpt",
    max_steps=options.steps,
    per_device_train_batch_size=options.batch_size,
    per_device_eval_batch_size=options.batch_size,
    learning_rate=2e-3,
    warmup_steps=20,
    eval_strategy="steps",
    eval_steps=20,
    disable_tqdm=True,
    dataloader_pin_memory=torch.cuda.is_available(),
    use_cpu=not torch.cuda.is_available(),
)
model = GPT2LMHeadModel(config)
model.loss_type = "ForCausalLM"  # Transformers cannot tell this from the name of GPT-2's class.
trainer = Trainer(
    model,
    arguments,
    train_dataset=rows[NUM_HELD_OUT_ROWS:],
    eval_dataset=rows[:NUM_HELD_OUT_ROWS],
    callbacks=[LossTable],
)
trainer.remove_callback(PrinterCallback)
disable_progress_bar()
num_epochs = options.steps * options.batch_size / (len(rows) - NUM_HELD_OUT_ROWS)
print(f"Training for {options.steps} steps, or {num_epochs:.1f} epochs")
trainer.train()
trainer.save_model()
print(f"The model is in {arguments.output_dir}")
