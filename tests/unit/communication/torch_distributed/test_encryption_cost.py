"""The line about encryption appears only if the agent is busy and the job waits for it. The clocks are imitated."""

from types import SimpleNamespace

import pytest
import torch

from pushreduce.communication.torch_distributed import encryption_cost, links
from pushreduce.communication.torch_distributed.operations import Operation


@pytest.mark.parametrize(
    ("agent_share", "waiting_seconds", "is_said"), [(0.9, 0.4, True), (0.3, 0.4, False), (0.9, 0.01, False)]
)
def test_the_option_is_named_once_if_encryption_limits_the_job(
    monkeypatch, agent_share, waiting_seconds, is_said
):
    clocks, lines = SimpleNamespace(now=1.0, user=0.0, system=0.0), []
    monkeypatch.setattr(encryption_cost, "time", SimpleNamespace(monotonic=lambda: clocks.now))
    monkeypatch.setattr(
        encryption_cost, "client", lambda: SimpleNamespace(assignment=SimpleNamespace(agent_pid=1))
    )
    monkeypatch.setattr(
        encryption_cost.psutil, "Process", lambda _: SimpleNamespace(cpu_times=lambda: clocks)
    )
    monkeypatch.setattr(encryption_cost, "num_cores", lambda: 8)
    monkeypatch.setattr(encryption_cost, "say", lines.append)
    monkeypatch.setattr(links, "waited_seconds", 0.0)
    encryption_cost._say_once.cache_clear()
    cost, gradients = encryption_cost.EncryptionCost(), torch.empty(1 << 21)
    for _ in range(30):
        with cost.timing(Operation("gradients", "average", gradients, gradients)):
            clocks.now += 0.5
            clocks.user += 0.5 * agent_share
            links.waited_seconds += waiting_seconds
        clocks.now += 0.5
    assert ["add --trusted-network" in line for line in lines] == [True] * is_said
