"""Checks that a plain loop ends at one consensus model, even after unequal numbers of steps."""

import torch
from shared_checks import all_equal, digest, report_success, run_example
from torch import nn

example = run_example()
model, optimizer, rank = example["model"], example["optimizer"], torch.distributed.get_rank()
assert example["accuracy"] > 0.85, example["accuracy"]
assert all_equal(example["accuracy"])
with optimizer.consensus():
    assert all_equal(digest(model))
    torch.testing.assert_close(torch.load("runs/own_shards/model.pt"), model.state_dict())
for _ in range(3 + 5 * rank):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(example["inputs"][:16]), example["targets"][:16]).backward()
    optimizer.step()
optimizer.finish()
with optimizer.consensus():
    assert all_equal(digest(model))
optimizer.close()
report_success()
