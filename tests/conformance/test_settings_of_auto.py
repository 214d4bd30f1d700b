"""Runs the compared scenarios under every update rule that `auto` can choose.

The update rules differ from DDP's, so the values do too. But the results must have the same form, and what is finite or
equal on all ranks under DDP must stay so.
"""

import re

import comparison
import pytest
import torch

OWN_TO_EACH_RANK = {
    "accumulation_with_an_evaluation_in_the_middle": "/logged/",  # gradients
    "accelerate_loop": r"/steps/\d/[257]$",  # norms of gradients
    "an_overflow_on_one_rank": "/scales/",
    "rank_0_saves_and_all_resume_or_roll_back": "/state/",  # The optimizer goes on updating the loaded tensors.
}
"""For each scenario, a pattern for the results that the manual describes as a rank's own."""


def leaves(value, path=""):
    if not isinstance(value, dict | list | tuple):
        return {path: torch.as_tensor(value)} if isinstance(value, torch.Tensor | float | int) else {}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return {name: leaf for key, each in items for name, leaf in leaves(each, f"{path}/{key}").items()}


def problems(results):
    for setting, by_scenario in results[0]["pushreduce"].items():
        for scenario in by_scenario:
            theirs = [leaves(each["ddp"][scenario]) for each in results]
            ours = [leaves(each["pushreduce"][setting][scenario]) for each in results]
            yield from ((setting, scenario, path, "is missing") for path in theirs[0].keys() - ours[0].keys())
            for path in sorted(set(theirs[0]).intersection(*theirs, *ours)):
                if re.search(OWN_TO_EACH_RANK.get(scenario, "grad_norm|_growth_tracker"), path):
                    continue
                if theirs[0][path].isfinite().all() and not ours[0][path].isfinite().all():
                    yield setting, scenario, path, "is not finite"
                elif theirs[0][path].equal(theirs[1][path]) and not ours[0][path].equal(ours[1][path]):
                    yield setting, scenario, path, "differs between ranks"


@pytest.mark.slow
@pytest.mark.timeout(comparison.TIMEOUT_SECONDS + 30)
@pytest.mark.parametrize("program", ["with_plain_loop.py", "with_lightning.py", "with_transformers.py"])
def test_all_ranks_get_one_complete_result(program, tmp_path):
    arguments = ["--settings-of-auto", *comparison.scenarios(program, "compared")]
    results = comparison.run(program, "torchrun", 2, tmp_path, arguments)
    assert results[0]["pushreduce"]
    assert all(results[0]["pushreduce"].values()), "a setting has got no scenario"
    assert not list(problems(results))
