"""Checks that ReduceLROnPlateau makes the same decisions on all ranks in a plain loop."""

from shared_checks import all_equal, digest, report_success, run_example

example = run_example()
model, optimizer, scheduler = example["model"], example["optimizer"], example["scheduler"]
assert all_equal(optimizer.param_groups[0]["lr"])
assert all_equal(scheduler.state_dict())
assert example["hvd"].mean(example["loss"]) < 0.3
assert example["hvd"].mean(example["hvd"].local_rank()) == (example["hvd"].size() - 1) / 2
with optimizer.consensus():
    assert all_equal(digest(model))
report_success()
