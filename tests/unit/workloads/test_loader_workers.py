"""Tests the default number of loader processes per rank on simulated hosts with various CPU affinities."""

from __future__ import annotations

import os
import socket

import pytest

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.rank_setup import loader_workers


@pytest.mark.parametrize(
    ("cores_of_ranks", "expected"),
    [
        ([range(32)] * 4, 7),
        ([range(8), range(8, 16)], 7),  # The launcher has bound each rank to its cores.
        ([range(96, 104)] * 2, 3),  # The job has eight cores of a large host.
        ([range(2)] * 2, 1),
        ([range(2)] * 8, 1),
        ([range(128)], 16),
    ],
)
def test_a_host_s_cores_are_shared(cores_of_ranks, expected, monkeypatch) -> None:
    def body(communicator) -> int:
        own = set(cores_of_ranks[communicator.rank % len(cores_of_ranks)])
        monkeypatch.setattr(os, "sched_getaffinity", lambda _: own)
        monkeypatch.setattr(socket, "gethostname", lambda: f"host{communicator.rank // len(cores_of_ranks)}")
        return loader_workers(communicator)

    assert SimulatedCluster(2 * len(cores_of_ranks)).run(body) == [expected] * 2 * len(cores_of_ranks)
