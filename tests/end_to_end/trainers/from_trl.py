"""Checks that the TRL example learns, and that its saved adapter gives the model that all ranks hold."""

import os

from peft import AutoPeftModelForCausalLM
from shared_checks import all_equal, digest, report_success, run_example

trainer = run_example("--model", os.environ["TINY_MODEL"])["trainer"]
before, after = (each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each)
assert after < before - 0.02, (before, after)
assert trainer.state.global_step == 72 / (2 * int(os.environ["WORLD_SIZE"])), "the ranks must share the chats"
assert all_equal(digest(trainer.model))
assert digest(AutoPeftModelForCausalLM.from_pretrained("runs/trl_lora/adapter")) == digest(trainer.model)
report_success()
