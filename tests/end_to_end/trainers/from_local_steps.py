"""Checks that the ranks of the loop with local steps share one machine's samples and schedule, and save one model."""

import torch
from shared_checks import all_equal, digest, report_success, run_example

example = run_example()
model = example["model"]
optimizer = example["optimizer"]
assert example["accuracy"] > 0.85, example["accuracy"]
assert optimizer.global_samples == example["EPOCHS"] * len(example["data"])
assert example["scheduler"].last_epoch == example["EPOCHS"] * len(example["loader"])
with optimizer.consensus():
    assert all_equal(digest(model))
    torch.testing.assert_close(torch.load("runs/local_steps/model.pt"), model.state_dict())
optimizer.close()
report_success()
