"""The time that a stopping run has, and the warnings if it is too short."""

import pytest
from small_loop import build
from torch.distributed.launcher.api import LaunchConfig

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training import launchers
from pushreduce.research.training.checkpointing.stop_limit import StopLimit
from pushreduce.research.training.settings.command_line import parse


@pytest.mark.parametrize(
    ("options", "variables", "has_option", "seconds"),
    [
        ("", {}, True, 30),
        ("--shutdown-timeout 200", {}, True, 120),
        ("--shutdown_timeout=5", {"PET_SHUTDOWN_TIMEOUT": "60"}, True, 5),
        ("--nnodes 2:2", {"PET_SHUTDOWN_TIMEOUT": "60"}, True, 60),
        ("", {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "90"}, True, 90),
        ("", {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "90"}, False, 30),
        ("--nnodes 2:4 --shutdown-timeout 200", {}, True, 30),
    ],
)
def test_torchrun_limits_the_grace(monkeypatch, caplog, options, variables, has_option, seconds):
    for name, value in {"TORCHELASTIC_RUN_ID": "none", **variables}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(launchers, "torchrun_process", lambda: (1, ["torchrun", *options.split()]))
    monkeypatch.setattr(LaunchConfig, "shutdown_timeout", None, raising=False)
    if not has_option:
        monkeypatch.delattr(LaunchConfig, "shutdown_timeout")
    limit = StopLimit(120)
    limit.check_grace()
    assert limit.seconds == seconds
    assert (f"torchrun kills the ranks {seconds} s after" in caplog.text) == (seconds < 120)
    limit.check_checkpoint(100)
    assert ("after a signal, because torchrun kills" in caplog.text) == (seconds < 100)


@pytest.mark.parametrize(("grace", "num_warnings"), [("1e-9", 1), ("1e6", 0)])
def test_a_slow_checkpoint_is_reported_once_before_any_signal(tmp_path, caplog, grace, num_warnings):
    settings = parse(f"--epochs 0.4 --checkpoint-every-epochs 0.1 --grace-seconds {grace}".split())
    SimulatedCluster(2, ranks_per_host=2).run(lambda ranks: build(settings, ranks, tmp_path).run())
    assert caplog.text.count("too long to save one after a signal") == num_warnings
