"""A script for one GPU with the `Trainer` of Transformers. It makes no call to pushreduce."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback, TrainingArguments

from pushreduce.self_test.script_model import (
    ADAM_EPSILON,
    BATCH_SIZE,
    LEARNING_RATE,
    NUM_STEPS,
    OUTPUT_VARIABLE,
    Model,
    rows,
)


def main(device_type: str, folder: Path) -> None:
    """Trains, and saves the weights of the middle and the end in `folder`."""

    class SaveMiddle(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **keywords: Any) -> None:
            if state.global_step == NUM_STEPS // 2:
                model.save_weights(folder / "middle.pt")

    arguments = TrainingArguments(
        output_dir="trainer",
        per_device_train_batch_size=BATCH_SIZE,
        max_steps=NUM_STEPS,
        learning_rate=LEARNING_RATE,
        adam_epsilon=ADAM_EPSILON,
        optim="adamw_torch_fused",
        bf16=True,
        use_cpu=device_type == "cpu",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    # A Trainer that finds no GPU would use the CPU without a word.
    assert arguments.device.type == device_type, f"the Trainer has chosen the device {arguments.device}"
    model = Model()
    Trainer(model, arguments, train_dataset=rows(), callbacks=[SaveMiddle()]).train()
    model.save_weights(folder / "end.pt")


if __name__ == "__main__":
    main(sys.argv[1], Path(os.environ[OUTPUT_VARIABLE]))
