"""Hosts of `train` that are lost, return and replace each other while the job continues."""

import json

import pytest
from joining_hosts import (
    NUM_IMAGES,
    SECRET,
    assert_same_model,
    evaluations,
    process_of,
    until_shown,
)
from joining_hosts import hosts as hosts
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pushreduce.research.training.reporting.metrics import read_records


@pytest.mark.slow
def test_a_sharded_host_of_train_is_lost_and_returns(hosts):
    options = "--epochs", "16", "--checkpoint-every-epochs", "2"
    a, b = hosts.train("a", *options, "--fsdp", num_ranks=2), hosts.train("b", *options)
    until_shown(a, "validation loss", 3)
    for each in a.rank_processes().values():
        each.kill()
    until_shown(b, ": lost, ")
    process_of(b).suspend()  # The run must not end while the other host starts.
    a = hosts.train("a", *options, "--fsdp", num_ranks=2)
    until_shown(a, "this host joins")
    process_of(b).resume()
    assert_same_model([a, b], [hosts.folder / name for name in "ab"], 16 * NUM_IMAGES, num_early=1)
    assert "resumed at epoch" in a.output


@pytest.mark.slow
def test_the_hosts_are_replaced_one_after_the_other(hosts):
    options = "--epochs", "20", "--evaluate-every-epochs", "2", "--checkpoint-every-epochs", "2"
    a, b = hosts.train("a", *options), hosts.train("b", *options)
    until_shown(a, "validation loss", 2)
    process_of(a).kill()
    until_shown(b, ": lost, ")
    process_of(b).suspend()  # The run must not end while the others start.
    a, c = hosts.train("a", *options), hosts.train("c", *options, num_ranks=2)
    until_shown(a, "this host joins")
    until_shown(c, "this host joins")
    process_of(b).resume()
    until_shown(a, "has received the model")
    until_shown(c, "has received the model")
    process_of(b).kill()
    assert_same_model([a, c], [hosts.folder / "a", hosts.folder / "c"], 20 * NUM_IMAGES)
    assert "resumed at epoch" in a.output
    steps = [
        each for each in read_records(hosts.folder / "a" / "metrics.rank0.jsonl") if each["kind"] == "step"
    ]
    assert sum("follows_gap" in each for each in steps) >= 2
    assert "drops the steps" not in b.output
    shown = evaluations(hosts.folder / "c")[-1]["hosts"]
    assert sorted(each["state"] for each in shown) == ["lost", "training", "training"]
    assert "localhost" not in json.dumps(shown)
    charts = EventAccumulator(str(hosts.folder / "c" / "tensorboard")).Reload()
    states = [
        charts.Scalars(f"per host/state, 0 lost to 3 training, host {each}")[-1].value for each in range(3)
    ]
    assert sorted(states) == [0, 3, 3]
    assert all(
        SECRET.encode() not in each.read_bytes() for each in (hosts.folder / "c").rglob("*") if each.is_file()
    )
