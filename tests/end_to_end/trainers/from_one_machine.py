"""Checks that the ranks of the plain loop follow one machine's schedule, and save one model."""

import torch
from shared_checks import all_equal, digest, report_success, run_example

example = run_example()
model = example["model"]
assert (example["predictions"] == example["targets"][:256]).float().mean() > 0.85
assert example["scheduler"].last_epoch == example["EPOCHS"] * len(example["loader"])
assert all_equal(digest(model))
torch.testing.assert_close(torch.load("runs/plain_loop/model.pt"), model.state_dict())
report_success()
