"""Runs the scripts of `sharded/scenarios.py` and of the manual, whose hosts shard the model with FSDP2."""

from __future__ import annotations

import re

import pytest
import torch
from launch import ROOT, launched, python
from sharded_jobs import (
    SCENARIOS,
    command_on,
    succeed,
)
from slow_cases import slow


@pytest.mark.parametrize(
    ("hosts", "scenarios"),
    [
        slow("2,1", "equals_unsharded_in_all_settings a_step_moves_only_the_weights_that_it_sends"),
        slow("2,2", "the_default_is_synchronous hosts_average_whatever_the_script_calls"),
        slow("2,2", "a_prepared_loop_takes_one_machines_steps"),
        slow("2,1", "refusals waiting_hosts_assist_the_others"),
        slow("3,2", "equals_unsharded other_placements hosts_start_from_the_first"),
        slow(
            "1,2",
            "resumes_exactly_in_all_settings distributed_checkpoint_per_host distributed_checkpoint_of_the_first_host",
        ),
        slow("2,2", "loaded_weights_replace_those_in_flight skips_a_bad_gradient_on_the_whole_host"),
        slow("2,1", "hosts_take_different_numbers_of_steps a_late_mean_survives_the_next_step"),
        slow("3,2", "sampler_uses_every_sample_once unequal_batches_are_reported trainers_are_refused"),
        slow(
            "2,1",
            "buffers_keep_what_consensus_writes a_partial_load_keeps_all_hosts_steps autos_own_drain_is_not_seen "
            "distributed_checkpoint_of_plain_states writes_and_direct_steps_are_reported wrong_states_are_refused",
        ),
    ],
)
def test_a_script_with_a_sharded_model(hosts, scenarios, tmp_path):
    output = succeed(command_on(hosts, SCENARIOS, *scenarios.split()), tmp_path)
    assert re.findall(r"passed: (\w+)", output) == scenarios.split()


@pytest.mark.slow
def test_a_script_shards_under_mpi(tmp_path):
    succeed(launched(2, python(SCENARIOS, "equals_unsharded", "resumes_exactly")), tmp_path)


@pytest.mark.parametrize("hosts", ["2", slow("2,1")])
def test_the_manuals_script_saves_a_whole_model(hosts, tmp_path):
    page = (ROOT / "docs" / "named_algorithms.md").read_text()
    (script,) = re.findall(r"<!-- tested: sharding -->\n```python\n(.*?)```", page, flags=re.DOTALL)
    (tmp_path / "script.py").write_text(script)
    succeed(command_on(hosts, "script.py"), tmp_path)
    weights = torch.load(tmp_path / "model.pt")
    assert (type(weights["0.weight"]), weights["0.weight"].shape) == (torch.Tensor, (128, 64))
