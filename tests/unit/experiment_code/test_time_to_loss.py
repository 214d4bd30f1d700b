"""Tests the bookkeeping of the comparison of wall-clock times."""

import pytest

from experiments.harness.peers import fragments_of
from experiments.time_to_loss import plan
from experiments.time_to_loss.report import at_loss, table_of
from pushreduce.workloads.language.model import GPT, SIZES


def curve(losses, step_seconds):
    case = {"alone_seconds": 0.5, "parameters": 1000, "rate_mbit": 8, "evaluation_seconds": 0.1}
    return [
        case | {"step": step, "seconds": step * step_seconds, "loss": loss, "link_bytes": 250 * step}
        for step, loss in zip(range(20, 1000, 20), losses, strict=False)
    ]


@pytest.mark.parametrize(("target", "step"), [(7.0, 20), (5.5, 30), (5.0, 40), (4.5, 70), (3.0, None)])
def test_the_first_crossing_of_the_target_is_interpolated(target, step):
    assert at_loss(curve([6.0, 5.0, 5.0, 4.0, 4.6], 1.0), target, "step") == step


def test_a_system_that_misses_the_target_gets_no_speed_up():
    table = table_of(
        {"ddp": curve([6, 5, 4], 4.0), "torchft": curve([6, 5], 1.0), "auto": curve([6, 5, 3], 0.5)}
    )
    assert "| DDP | 240 | 1.0 | 60 | 4.00 | 2 |" in table
    assert "| not reached: 5.00 after 40 |  |  | 1.00 |" in table
    assert "| 25 | 9.6 | 50 | 0.50 |" in table


def test_the_fragments_of_torchft_hold_every_parameter_once_and_have_similar_sizes():
    model = GPT(SIZES[plan.MODEL], plan.VOCABULARY_SIZE, plan.CONTEXT_LENGTH)
    fragments = fragments_of(model, 4)
    assert [id(each) for fragment in fragments for each in fragment] == list(map(id, model.parameters()))
    sizes = [sum(each.numel() for each in fragment) for fragment in fragments]
    assert max(sizes) < 0.3 * sum(sizes)


def test_diloco_is_evaluated_just_after_its_outer_steps():
    assert all(plan.EVALUATION_PERIOD % each.period == 0 for each in plan.DILOCO.values())
