"""Checks that the Accelerate example learns, and that its checkpoint holds the consensus model."""

import torch
from safetensors.torch import load_file
from shared_checks import all_equal, digest, report_success, run_example

example = run_example()
model = example["accelerator"].unwrap_model(example["model"])
assert torch.cat(example["right"]).float().mean() > 0.9
with example["distributed"].consensus():
    assert all_equal(digest(model))
    torch.testing.assert_close(load_file("checkpoint/model.safetensors"), dict(model.state_dict()))
report_success()
