"""Tests how long ranks get to start, and which of them print an error."""

from __future__ import annotations

import os

import pytest

from pushreduce.communication.torch_distributed import bootstrap, job

TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_MAX_RESTARTS": "0"}
RESTARTING = TORCHRUN | {"TORCHELASTIC_MAX_RESTARTS": "3"}


@pytest.mark.parametrize(
    ("variables", "seconds"),
    [
        ({}, 600),
        (TORCHRUN, 600),
        (RESTARTING, 120),
        (RESTARTING | {"PUSHREDUCE_TIME_LIMIT_SECONDS": "900"}, 900),
        ({"PUSHREDUCE_TIME_LIMIT_SECONDS": "2"}, 120),
    ],
)
def test_the_time_to_start(variables, seconds, monkeypatch):
    monkeypatch.setattr(os, "environ", variables)
    assert bootstrap.seconds_to_start() == seconds


@pytest.mark.parametrize(
    ("variables", "prints"),
    [({"RANK": "1", "WORLD_SIZE": "2"}, True), ({"PMI_RANK": "1", "PMI_SIZE": "2"}, False)],
    ids=["by hand or by Lightning", "by mpirun"],
)
def test_a_second_host_prints_an_error_unless_the_launcher_collects_the_output(
    variables, prints, monkeypatch
):
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(job, "_machines", ["first", "second"])
    assert job._is_first_on_terminal() is prints
