"""The choice of each rank's GPU, on mock machines that define which GPUs each process can see."""

from __future__ import annotations

from types import SimpleNamespace

import greenlet
import pytest
import torch

from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.runtime.environment import describe_process
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.device import choose_device


def choose(monkeypatch, wanted: str, visible: list[list[str]], ranks_per_host: int) -> list[str]:
    """Returns each rank's device or error message. `visible` lists each rank's GPUs, where "old" has an old driver."""
    seen: dict[greenlet.greenlet, list[str]] = {}
    chosen: dict[greenlet.greenlet, int] = {}

    def own() -> list[str]:
        return seen[greenlet.getcurrent()]

    def properties(index: int) -> SimpleNamespace:
        assert "old" not in own(), "torch would raise"
        return SimpleNamespace(uuid=own()[index])

    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(own()))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(own()) and "old" not in own())
    monkeypatch.setattr(torch.cuda, "get_arch_list", list)
    monkeypatch.setattr(torch.cuda, "get_device_properties", properties)
    monkeypatch.setattr(torch.cuda, "set_device", lambda index: chosen.update({greenlet.getcurrent(): index}))

    def body(communicator) -> str:
        seen[greenlet.getcurrent()] = visible[communicator.rank]
        try:
            device = choose_device(wanted, communicator)
        except AgreedError as error:
            return str(error)
        assert device.index == chosen.get(greenlet.getcurrent())
        return str(device)

    return SimulatedCluster(len(visible), ranks_per_host=ranks_per_host).run(body)


TWO_HOSTS = [["a", "b"], ["a", "b"], ["c", "d"], ["c", "d"]]


@pytest.mark.parametrize(
    ("visible", "ranks_per_host", "expected"),
    [
        (TWO_HOSTS, 2, ["cuda:0", "cuda:1"] * 2),
        ([["a"], ["b"], ["c"], ["d"]], 2, ["cuda:0"] * 4),  # as Slurm's --gpus-per-task shows them
        ([["a", "b"]] * 2 + [["c", "d"]] * 2, 4, ["cuda:0", "cuda:1"] * 2),
        ([["a", "b"]] * 3, 3, ["cpu"] * 3),
        ([["a"], ["a"]], 2, ["cpu"] * 2),
        ([["a"], []], 1, ["cpu"] * 2),
    ],
)
def test_a_gpu_each_or_none(visible, ranks_per_host, expected, monkeypatch):
    assert choose(monkeypatch, "auto", visible, ranks_per_host) == expected
    assert choose(monkeypatch, "cpu", visible, ranks_per_host) == ["cpu"] * len(visible)
    if expected[0] != "cpu":
        assert choose(monkeypatch, "cuda", visible, ranks_per_host) == expected
    else:
        refusals = choose(monkeypatch, "cuda", visible, ranks_per_host)
        assert all(f"no GPU for rank {len(visible) - 1}" in refusal for refusal in refusals)


def test_a_machine_without_gpus_is_told_to_use_the_cpu(monkeypatch):
    refusals = choose(monkeypatch, "cuda", [[], []], 2)
    assert refusals == ["--device cuda: PyTorch finds no GPU: use --device cpu"] * 2


@pytest.mark.parametrize("visible", [[["a"], ["old"]], [["old"], ["old"]]])
def test_an_old_driver_is_explained(visible, monkeypatch, capsys):
    assert choose(monkeypatch, "cpu", visible, 1) == ["cpu"] * 2
    assert capsys.readouterr().err == ""
    assert choose(monkeypatch, "auto", visible, 1) == ["cpu"] * 2
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.startswith(f"warning: all ranks use the CPU: on rank {visible.index(['old'])}, ")
    for line in (warning, *choose(monkeypatch, "cuda", visible, 1)):
        assert "the NVIDIA driver is too old: update the driver" in line


def test_only_unused_gpus_are_worth_a_warning(monkeypatch, capsys):
    choose(monkeypatch, "auto", [[], []], 2)
    assert capsys.readouterr().err == ""
    choose(monkeypatch, "auto", [["a"], ["a"]], 2)
    assert capsys.readouterr().err.count("all ranks use the CPU: no GPU for rank 1") == 1


def test_the_record_of_a_run_leaves_out_gpus_that_cannot_be_used(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert describe_process(1)["host"]["gpus"] == []
