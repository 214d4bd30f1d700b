"""Checks that the DPO example learns its preference, and that all ranks end with one model."""

import os

from shared_checks import all_equal, digest, report_success, run_example

trainer = run_example("--model", os.environ["TINY_MODEL"])["trainer"]
before, after = (each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each)
assert after < before - 0.01, (before, after)
assert all_equal(digest(trainer.model))
assert os.path.isfile("runs/trl_dpo/adapter/adapter_model.safetensors")
report_success()
