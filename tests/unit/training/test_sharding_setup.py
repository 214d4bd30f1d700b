"""The layers that `--fsdp` shards, and the settings that it refuses. `end_to_end/test_sharding.py` trains with it."""

import pytest
import torch
from torch import nn

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.settings.command_line import Request
from pushreduce.research.training.sharding import _layers_of, shard_model
from pushreduce.settings.section import SettingsError
from pushreduce.workloads.translation.workload import Translation


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            "--algorithm sgp",
            "sgp cannot train a model that FSDP shards: choose allreduce, lasgd, localsgd or streaming",
        ),
        ("--algorithm localsgd --allreduce-warmup-steps 2", "remove --allreduce-warmup-steps"),
        ("--ema-decay 0.9", "--ema-decay does not work"),
        ("--autocast float16", "--autocast float16 does not work"),
        ("--channels-last", "--channels-last does not work"),
        ("--compile", "--compile does not work"),
        ("--trace", "--trace does not work"),
    ],
)
def test_unsupported_settings_are_refused(options, message):
    with pytest.raises(SettingsError, match=message):
        Request(["--fsdp", *options.split()]).settings(None)


class Shardable:
    can_shard = True
    model_metrics = ()


class Unshardable:
    name, can_shard = "translation", Translation.can_shard


@pytest.mark.parametrize(
    ("workload", "is_trained", "message"),
    [
        (Unshardable, True, "FSDP cannot follow"),
        (Shardable, False, "has the frozen 'weight'"),
        (Shardable, True, "which a simulation lacks"),
    ],
)
def test_unsupported_runs_are_refused_on_all_ranks(workload, is_trained, message):
    def body(communicator):
        with pytest.raises(ValueError, match=message):
            shard_model(
                nn.Linear(2, 2).requires_grad_(is_trained), workload, communicator, torch.device("cpu")
            )

    SimulatedCluster(2).run(body)


def test_layers_with_tied_weights_stay_with_the_root():
    first, inner, last = (nn.Linear(2, 2) for _ in range(3))
    last.weight = first.weight
    assert _layers_of(nn.Sequential(first, nn.ReLU(), nn.Sequential(inner), last)) == [inner]
