"""The summary accounts for all time and bytes, and compares the job with its fastest host alone."""

from __future__ import annotations

import socket
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from small_loop import SETTINGS, build

from pushreduce.communication.runtime.accounting import Account, Costs, account_of
from pushreduce.communication.runtime.waiting import WallClock
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.research.training.settings.training import EmulationSettings


def transfer(sender, receiver, num_bytes):
    sender.sendall(bytes(num_bytes))
    assert len(receiver.recv(num_bytes, socket.MSG_WAITALL)) == num_bytes
    receiver.sendall(b"k")  # The reply carries the acknowledgement.
    assert sender.recv(1) == b"k"


@pytest.mark.parametrize("num_hosts", [1, 2])
def test_bytes_are_booked_to_the_phase_that_sent_them(num_hosts):
    account = Account(SimpleNamespace(clock=WallClock(), is_real=True, local_size=1, size=num_hosts))
    with socket.create_server(("127.0.0.1", 0)) as server:
        with (
            socket.create_connection(server.getsockname(), timeout=30) as sender,
            server.accept()[0] as receiver,
        ):
            account.begin("training")
            transfer(sender, receiver, 60_000)
            account.bytes_copied = lambda: 10_000
            with account.during("evaluation"):
                transfer(sender, receiver, 5_000)
        costs = account.costs()
    expected = {"training": 50_000, "checkpoints": 10_000, "evaluation": 5_000}
    del costs["start_up"]  # An earlier test may have left a connection of this process open.
    sent = {phase: cost.bytes_sent for phase, cost in costs.items() if cost.bytes_sent}
    assert sent == (pytest.approx(expected, abs=2) if num_hosts == 1 else {})
    assert ("MB sent" in str(costs)) == (num_hosts == 1)


def test_the_table_has_no_column_of_bytes_that_would_show_only_zeros():
    costs = Costs.from_json({"start_up": {"seconds": 1.0, "bytes_sent": 4_000}})
    assert "MB sent" not in str(costs)


@pytest.mark.parametrize(("slowness", "expected"), [(1.0, 2.0), (4.0, 0.5)])
def test_the_job_is_compared_with_its_fastest_host(tmp_path, caplog, slowness, expected):
    emulation = EmulationSettings(emulated_step_seconds=1.0, emulated_rank_slowness=(1.0, slowness))
    settings = replace(SETTINGS, algorithm="allreduce", emulation=emulation)

    def body(communicator):
        communicator.clock.sleep(7.0)
        loop = build(settings, communicator, tmp_path)
        loop.run()
        return loop.speed_up.summarise(loop.algorithm.progress.samples), communicator.clock.now()

    (entries, end), _ = SimulatedCluster(2, ranks_per_host=1).run(body)
    seconds = {phase: cost["seconds"] for phase, cost in entries["whole_job"].items()}
    assert list(seconds) == ["start_up", "training", "drains", "evaluation", "checkpoints", "exit"]
    assert sum(seconds.values()) == pytest.approx(end, rel=1e-3)
    assert (seconds["start_up"], seconds["training"]) == pytest.approx((7.0, 25 * slowness), rel=0.02)
    assert entries["speed_up_in_training"] == pytest.approx(expected, rel=0.02)
    assert entries["speed_up_after_start_up"] <= entries["speed_up_in_training"]
    assert caplog.text.count("of the throughput that rank 0's host would have alone") == (expected < 1)


def test_a_scripts_time_is_split_among_its_phases():
    def body(communicator):
        model, sleep = torch.nn.Linear(4, 4), communicator.clock.sleep
        sleep(3.0)
        plain = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = DistributedOptimizer(plain, model, "localsgd", communicator=communicator)
        for _ in range(2):
            model(torch.ones(4)).sum().backward()
            optimizer.step()
            sleep(1.0 + 2 * communicator.rank)
        with optimizer.consensus():
            sleep(5.0)
        return {phase: round(cost.seconds) for phase, cost in account_of(communicator).costs().items()}

    assert SimulatedCluster(2).run(body)[0] == {"start_up": 3, "training": 2, "drains": 4, "evaluation": 5}
