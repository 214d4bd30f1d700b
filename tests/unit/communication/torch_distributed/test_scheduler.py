"""Tests rank 0's scheduler against a second rank that exists only as messages."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest
import torch

from pushreduce.communication.torch_distributed import links, scheduler
from pushreduce.communication.torch_distributed.operations import Operation


class TwoRanks:
    """Stands in for `Ranks` on rank 0, and drops the messages to rank 1."""

    rank, size = 0, 2

    def Dup(self):  # noqa: N802
        return self

    def listen(self, listener):
        self.deliver = listener

    def isend(self, message, to):
        if to == 0:
            self.deliver(0, message)

    new_gloo_group = nccl_group_maker = barrier = lambda self: None


@pytest.fixture
def job(monkeypatch):
    """A scheduler whose transfers last until `may_finish` is set."""
    has_started, may_finish, closers = threading.Event(), threading.Event(), []

    def run(_batch):
        has_started.set()
        may_finish.wait()

    monkeypatch.setattr(scheduler, "Runner", lambda *_: SimpleNamespace(run=run, close=lambda: None))
    monkeypatch.setattr(scheduler.shutdown, "before_shut_down", closers.append)
    ranks = TwoRanks()
    yield SimpleNamespace(
        ranks=ranks,
        scheduler=scheduler.Scheduler(ranks, [], [None, None]),
        has_started=has_started,
        may_finish=may_finish,
    )
    may_finish.set()
    closers.pop()()


def post(job, name):
    tensor = torch.ones(1)
    operation = Operation(name, "average", tensor, tensor)
    job.scheduler.post(operation)
    return operation


def test_waiting_behind_other_transfers_does_not_count_towards_the_time_limit(job):
    operations = [post(job, name) for name in "abc"]
    alone = post(job, "only on rank 0")
    for name in "abc":
        job.ranks.deliver(1, ["posted", name, "average of float32", 1, 4, False])
    assert job.has_started.wait(60)
    assert not operations[-1].is_scheduled
    assert job.scheduler.seconds_unanswered(operations[-1]) == 0
    job.may_finish.set()
    assert links.wait_until(operations[-1].ended.done, 60)
    assert job.scheduler.seconds_unanswered(alone) > 0


def test_a_tensor_that_is_on_a_gpu_on_only_one_rank_is_refused_at_once(job):
    operation = post(job, "x")
    job.ranks.deliver(1, ["posted", "x", "average of float32 on a GPU", 1, 4, True])
    assert "rank 0: average of float32, 1 elements; rank 1: average of float32 on a GPU" in str(
        operation.failure
    )
