"""Which changes of a loss need a new equivalence check."""

import pytest
import torch
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from pushreduce.gradients.splitting.loss_form import CheckedForms, LossForm

WEIGHTS = torch.ones(3, requires_grad=True)
WAYS = {
    "number": lambda factor: WEIGHTS.sum() + factor * WEIGHTS.prod(),
    "tensor": lambda factor: WEIGHTS.sum() + torch.tensor(factor) * WEIGHTS.prod(),
    "alpha": lambda factor: torch.sub(WEIGHTS.sum(), WEIGHTS.prod(), alpha=factor),
    "divisor": lambda factor: WEIGHTS.sum() + WEIGHTS.prod() / torch.tensor(factor).reciprocal(),
    "lerp": lambda factor: torch.lerp(WEIGHTS.sum(), WEIGHTS.prod(), factor / 10),
    "vector": lambda factor: torch.stack([WEIGHTS.sum(), WEIGHTS.prod()]) @ torch.tensor([1.0, factor]),
    "checkpoint": lambda factor: checkpoint(
        lambda weights: weights.sum() + factor * weights.prod(), WEIGHTS, use_reentrant=False
    ),
    "by row": lambda factor: (WEIGHTS + WEIGHTS.exp() * factor).mean(),
}


def form_of(loss, scale=1.0):
    form = LossForm(loss)
    (scale * loss).backward()
    return form


def is_covered(checked_loss, loss):
    forms = CheckedForms()
    forms.add(form_of(checked_loss))
    return forms.covers(form_of(loss))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("checked", "now", "expected"),
    [(0.0, 1e-9, False), (0.1, -0.5, False), (0.1, 0.3, True), (1.0, 0.0, True)],
)
def test_only_a_factor_that_has_grown_much_needs_a_check(way, checked, now, expected):
    assert is_covered(WAYS[way](checked), WAYS[way](now)) == expected


def test_a_term_that_a_condition_switches_on_needs_a_check():
    losses = (WEIGHTS.sum() + torch.where(torch.tensor(is_on), WEIGHTS.prod(), 0) for is_on in (False, True))
    assert not is_covered(*losses)


def test_scaling_the_loss_changes_no_weight():
    assert form_of(WAYS["number"](0.5), scale=1024.0).weights == form_of(WAYS["number"](0.5)).weights


def test_the_weight_of_a_single_row_is_no_factor():
    assert is_covered(*((WEIGHTS[:1] * torch.tensor([weight])).mean() for weight in (0.0, 1.0)))


def test_a_function_that_each_pass_defines_anew_is_the_same_operation():
    def loss():
        class Reversed(torch.autograd.Function):
            forward = staticmethod(lambda _, tensor: tensor.clone())
            backward = staticmethod(lambda _, gradient: -gradient)

        return Reversed.apply(WEIGHTS).sum()

    assert is_covered(loss(), loss())


def test_factors_are_read_while_a_script_counts_its_operations():
    with FlopCounterMode(display=False):
        assert form_of(0.5 * WEIGHTS.sum()).weights[0] == 0.5


def test_no_checkpointed_pass_is_repeated():
    calls = []
    LossForm(checkpoint(lambda weights: calls.append(1) or 2 * weights.sum(), WEIGHTS, use_reentrant=False))
    assert calls == [1]
