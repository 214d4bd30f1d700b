"""Traces that cannot be: their oracles say why."""

from typing import Any

import numpy as np
import pytest

from pushreduce import algorithms
from pushreduce.algorithms.oracles.global_view import SGD

STEP = {"event": "step", "step": 0, "num_samples": 5, "learning_rate": 0.1}
TWO_STEPS = [STEP, STEP | {"step": 1}]
CHANGE = {"event": "change", "first": 0, "end": 7, "number": 3}
CHANGE_AGAIN = CHANGE | {"number": 4}
ROUND = STEP | {"event": "round", "round": 0}
GRADIENTS = ROUND | {"matrices": []}
UNKNOWN = {"event": "unknown"}


def begin(**which: int) -> dict[str, Any]:
    return {"event": "begin", **which}


def take(**which: int) -> dict[str, Any]:
    return {"event": "take", **which}


def average(exchange: int = 0, partner: int = 1, number: int = 0) -> dict[str, Any]:
    return take(exchange=exchange, partner=partner, number=number)


EXCHANGE, PUSH, PULL = begin(exchange=0), begin(push=0), begin(pull=0)
IN_GROUP = take(exchange=0, group=4)
POST, APPLY = {"event": "post", "round": 0}, {"event": "apply", "round": 0}

REFUSED = {
    "adpsgd": [
        ([[STEP, EXCHANGE, average(partner=0)], []], "those are passive"),
        ([[], [EXCHANGE, average(partner=3)], [], []], "only active ranks have partners"),
        ([[EXCHANGE, EXCHANGE], []], "is next, or under way"),
        ([[average()], []], "no such exchange under way"),
        ([[EXCHANGE, *TWO_STEPS, average()], []], "after 1 steps it is waited for"),
        ([[EXCHANGE, average(number=1), begin(exchange=1), average(exchange=1)], []], "in no trace"),
        ([[STEP, STEP], []], "this is the rank's step 1"),
        ([[UNKNOWN], []], "no event of AD-PSGD"),
    ],
    "parameter-server": [
        ([[STEP, PUSH, take(push=0)]], "has not changed all elements"),
        ([[STEP, STEP]], "this is the rank's step 1"),
        ([[PUSH, PUSH]], "is next, or under way"),
        ([[PUSH, CHANGE, CHANGE_AGAIN]], "has changed these elements already"),
        ([[CHANGE, PUSH]], "no exchange is under way"),
        ([[PUSH, CHANGE, take(push=0), take(push=0)]], "no such exchange under way"),
        ([[PUSH, CHANGE, *TWO_STEPS, take(push=0)]], "after 1 steps it is waited for"),
        ([[UNKNOWN]], "no event of a parameter server"),
    ],
    "preduce": [
        ([[STEP, STEP], []], "this is the rank's step 1"),
        ([[EXCHANGE, EXCHANGE], []], "is next, or under way"),
        ([[EXCHANGE, IN_GROUP], []], "a group has 2 members, this one 1"),
        ([[EXCHANGE, IN_GROUP, begin(exchange=1), take(exchange=1, group=4)], []], "in this group already"),
        ([[EXCHANGE, IN_GROUP], [IN_GROUP]], "no such exchange under way"),
        ([[EXCHANGE, *TWO_STEPS, IN_GROUP], [EXCHANGE, IN_GROUP]], "after 1 steps it is waited for"),
        ([[{"event": "leave", "exchange": 0}], []], "no such exchange under way"),
        ([[UNKNOWN], []], "no event of a partial all-reduce"),
    ],
    "easgd": [
        ([[STEP, PULL, take(pull=0)]], "has not changed all elements"),
        ([[STEP, STEP]], "this is the rank's step 1"),
        ([[PULL, PULL]], "is next, or under way"),
        ([[PULL, CHANGE, CHANGE_AGAIN]], "has changed these elements already"),
        ([[CHANGE, PULL]], "no exchange is under way"),
        ([[PULL, CHANGE, take(pull=0), take(pull=0)]], "no such exchange under way"),
        ([[APPLY]], "no event of asynchronous EASGD"),
    ],
    "easgd synchronous": [
        ([[STEP, POST, APPLY], [STEP]], "in no trace"),
        ([[POST, POST]], "is next, or under way"),
        ([[CHANGE]], "no event of synchronous EASGD"),
    ],
    "powersgd": [
        ([[GRADIENTS], []], "the trace ends; others go on to round 0"),
        ([[GRADIENTS], [ROUND | {"round": 1}]], "this is the rank's round 0"),
        ([[GRADIENTS], [ROUND | {"learning_rate": 0.2}]], "at another learning rate"),
        ([[GRADIENTS | {"num_samples": 0}]], "nobody has samples"),
        ([[GRADIENTS, UNKNOWN]], "no event of PowerSGD"),
    ],
    "dpsgd": [
        ([[ROUND], []], "another rank takes round 0"),
        ([[ROUND], [ROUND | {"round": 1}]], "round 0 is next"),
        ([[ROUND | {"step": 1}], [ROUND]], "its step is 0"),
        ([[ROUND | {"num_samples": 0}], [ROUND]], "its step is 0, or it has no samples"),
        ([[UNKNOWN], [ROUND]], "no event of D-PSGD"),
    ],
}


@pytest.mark.parametrize(
    ("algorithm", "traces", "reason"),
    [(algorithm, *case) for algorithm, cases in REFUSED.items() for case in cases],
)
def test_the_oracle_refuses_what_cannot_be(algorithm, traces, reason):
    name, *form = algorithm.split()
    spec = algorithms.spec(name)
    settings = spec.settings(centre_update=form[0]) if form else spec.settings()
    with pytest.raises(ValueError, match=reason):
        algorithms.load(spec.oracle)(np.ones(7), traces, lambda *_: np.zeros(7), SGD(), settings, seed=0)
