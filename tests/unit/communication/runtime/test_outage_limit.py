"""The limit for outages, and the time limits that must outlast it."""

import pytest

from pushreduce.communication.runtime import consistency
from pushreduce.communication.runtime.health import outage
from pushreduce.communication.torch_distributed.bootstrap import outage_seconds
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds


@pytest.mark.parametrize(
    ("variables", "limit", "time_limit"),
    [
        ({}, 300, 600),
        ({outage.VARIABLE: " 45 "}, 45, 600),
        ({outage.VARIABLE: "3600"}, 3600, 3900),
        ({"PET_NNODES": "2:4"}, None, 600),
        ({"TORCHELASTIC_MAX_RESTARTS": "3"}, 300, 600),
        ({"TORCHELASTIC_MAX_RESTARTS": "3", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}, None, 600),
        ({"PET_NNODES": "2:4", outage.VARIABLE: "45"}, 45, 600),
    ],
)
def test_the_limits(variables, limit, time_limit, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert (outage.find_problem(), outage_seconds(), time_limit_seconds()) == ("", limit, time_limit)


@pytest.mark.parametrize("value", ["0", "-1", "5m", "1.5", "86401", "9" * 5000])
def test_a_wrong_limit_is_refused(value, monkeypatch):
    monkeypatch.setenv(outage.VARIABLE, value)
    assert outage.find_problem().endswith("set it to a whole number of seconds from 1 to 86400")


def test_hosts_with_different_limits_are_told(monkeypatch):
    facts = [consistency.own_facts({}, with_mpi=False)]
    monkeypatch.setenv(outage.VARIABLE, "45")
    facts.append(consistency.own_facts({}, with_mpi=False))
    (found,) = consistency.mismatches(facts, ["first", "second"])
    assert found.text.startswith(f"{outage.VARIABLE} is not set on first but 45 on second")
