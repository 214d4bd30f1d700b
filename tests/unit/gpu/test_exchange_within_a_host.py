"""The GPUs of a host that is one worker exchange no more than DDP does, and the user learns how long that takes."""

from collections import Counter

import torch
from fake_device import CUDA, run_on_fake_gpus
from gpu_training import new_model, train, weights_of

from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.auto.explanation import duration
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster, SimulatedDevices


def test_a_step_reduces_and_broadcasts_once_and_only_the_leader_needs_the_sum(monkeypatch):
    def body(communicator, gpu=None):
        model, optimizer = new_model(gpu)
        worker = build_algorithm("lasgd", model, optimizer, communicator, worker="host")

        def update(loss):
            loss.backward()
            worker.step(8)

        train(communicator, gpu, model, update, num_steps=3)
        sizes = {name: count / 3 / (4 * worker.parameters.num_elements) for name, count in sent.items()}
        worker.finish()
        return weights_of(model), sizes

    def sum_on_first(devices, tensor):
        add_up(devices, tensor)
        if devices._communicator.rank > 0:
            tensor.fill_(torch.nan)
            sent["reduced"] += tensor.nbytes

    def broadcast(devices, tensor, call=SimulatedDevices.broadcast):
        call(devices, tensor)
        sent["broadcast"] += tensor.nbytes * (devices._communicator.rank > 0)

    sent, add_up = Counter(), SimulatedDevices.sum_in_place
    expected = SimulatedCluster(2, ranks_per_host=2).run(body)[0][0]
    monkeypatch.setattr(SimulatedDevices, "sum_on_first", sum_on_first)
    monkeypatch.setattr(SimulatedDevices, "broadcast", broadcast)
    (first, _), (second, sizes) = run_on_fake_gpus(SimulatedCluster(2, ranks_per_host=2), body)
    assert sizes == {"reduced": 1, "broadcast": 1}
    assert torch.equal(first, expected)
    assert torch.equal(second, expected)


def test_streaming_names_the_time_of_the_exchange(monkeypatch):
    exchange_seconds = 0.1

    def broadcast(devices, tensor):
        devices._communicator.clock.sleep(exchange_seconds)

    def body(communicator, gpu):
        model = torch.nn.Linear(32, 32).to(CUDA)
        return Chooser(communicator, model, torch.optim.SGD(model.parameters())).choose(
            "streaming", [1.0] * communicator.size
        )

    monkeypatch.setattr(SimulatedDevices, "broadcast", broadcast)
    monkeypatch.setattr(SimulatedDevices, "sum_on_first", lambda *_: None)
    cluster = SimulatedCluster(4, ranks_per_host=2, average_seconds=lambda num_bytes, _: num_bytes / 2000)
    choice = run_on_fake_gpus(cluster, body, copy_seconds=0.0)[0]
    assert choice.candidate.settings["worker"] == "host"
    assert f"plus {duration(exchange_seconds)} if a host's GPUs are one worker" in choice.reason
