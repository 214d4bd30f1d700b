"""GPUs on which CUDA starts, but for which PyTorch has no kernels."""

from types import SimpleNamespace

import pytest
import torch

from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.runtime.devices import gpus
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.device import choose_device

WHEEL = "sm_75 sm_80 sm_86 sm_90 sm_100 sm_120 compute_120"


def install(monkeypatch, targets, *capabilities):
    cards = [SimpleNamespace(major=n // 10, minor=n % 10, name="card", uuid=n) for n in capabilities]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(cards))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_arch_list", targets.split)
    monkeypatch.setattr(torch.cuda, "get_device_properties", cards.__getitem__)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)


@pytest.mark.parametrize(
    ("targets", "capability", "is_usable"),
    [
        (WHEEL, 70, False),
        (WHEEL, 75, True),
        (WHEEL, 89, True),
        (WHEEL, 130, True),
        ("sm_70 sm_90", 120, False),
        ("sm_100a", 103, False),
        ("sm_100f", 103, True),
        ("gfx90a", 90, True),
    ],
)
def test_a_gpu_needs_kernels(monkeypatch, targets, capability, is_usable):
    install(monkeypatch, targets, capability)
    assert gpus.num_usable_gpus() == (gpus.gpu_of(0) is not None) == (not gpus.driver_problem()) == is_usable


def test_an_old_gpu_matters_only_if_a_rank_would_use_it(monkeypatch, capsys):
    install(monkeypatch, WHEEL, 80, 70)

    def choose(wanted, size):
        return SimulatedCluster(size, ranks_per_host=size).run(
            lambda ranks: choose_device(wanted, ranks).type
        )

    assert choose("cuda", 1) == ["cuda"]
    assert choose("auto", 2) == ["cpu", "cpu"]
    assert "is sm_70" in capsys.readouterr().err
    with pytest.raises(
        AgreedError, match=r"on rank 1, GPU 1 \(card\) is sm_70, .* only for sm_75.*: install"
    ):
        choose("cuda", 2)
