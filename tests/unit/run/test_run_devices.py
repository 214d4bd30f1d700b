"""What `pushreduce run` says about the hosts' GPUs, with a fake nvidia-smi."""

import shutil

import pytest

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.agent import devices
from pushreduce.run.agent.devices import devices_line, visible_gpus

EQUAL = "echo 'GPU 0: L4 (UUID: GPU-aa11)'; echo 'GPU 1: L4 (UUID: GPU-bb22)'"
MIXED = "echo 'GPU 0: T4 (UUID: GPU-aa11)'; echo 'GPU 1: A100 (UUID: GPU-bb22)'"
MISMATCH = "Failed to initialize NVML: Driver/library version mismatch"
HANGING = f"exec {shutil.which('sleep')} 600"


@pytest.fixture
def gpus_with(tmp_path, monkeypatch):
    """Returns a function that finds the GPUs of a host whose nvidia-smi runs the given shell code."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
    monkeypatch.setattr(devices, "_DRIVER_FILES", [tmp_path / "kfd"])

    def find(code, visible=None, mode=0o755):
        if code is not None:
            (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{code}\n")
            (tmp_path / "nvidia-smi").chmod(mode)
        if visible is not None:
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        return visible_gpus()

    return find


@pytest.mark.parametrize(("given", "ids"), [("2, 0", ["2", "0"]), ("", []), ("-1", []), ("0,-1,1", ["0"])])
def test_the_gpus_are_those_that_cuda_would_show(given, ids, gpus_with):
    assert gpus_with(None, given).ids == ids


@pytest.mark.parametrize(
    ("given", "ids"),
    [("0,1,2,3", ["0", "1"]), ("1,2,0", ["1"]), ("GPU-bb,GPU-cc,GPU-aa", ["GPU-bb"]), ("MIG-cc", ["MIG-cc"])],
)
def test_the_gpus_end_before_the_first_that_does_not_exist(given, ids, gpus_with):
    assert gpus_with(EQUAL, given).ids == ids


@pytest.mark.parametrize(
    ("code", "visible", "num_ranks", "phrase"),
    [
        (None, None, 1, "the CPU (no NVIDIA GPU was found)"),
        (None, "0,1", 2, "2 GPUs (according to CUDA_VISIBLE_DEVICES)"),
        ("exit 1", "", 1, "the CPU (CUDA_VISIBLE_DEVICES names no GPU)"),
        (EQUAL, None, 4, "2 x L4"),
        (EQUAL, None, 1, "1 x L4"),
        (EQUAL, "1", 1, "1 x L4"),
        (EQUAL, "7", 1, "the CPU (CUDA_VISIBLE_DEVICES names no GPU)"),
        (MIXED, None, 2, "1 x T4 + 1 x A100"),
        (MIXED, None, 1, "1 GPU"),
        (MIXED, "GPU-bb", 1, "1 x A100"),
        (f"{EQUAL}; echo '  MIG 1g.5gb Device 0: (UUID: MIG-cc)'", None, 2, "2 x L4"),
        (r"printf 'GPU 0: \033[2J\377\n'", None, 1, "1 x ?[2J?"),
    ],
)
def test_the_devices_in_use_are_named_as_far_as_they_are_known(code, visible, num_ranks, phrase, gpus_with):
    gpus = gpus_with(code, visible)
    assert gpus.used_by(num_ranks) == phrase
    assert not gpus.warning("a")


def test_an_index_names_a_model_if_cuda_counts_as_nvidia_smi_does(gpus_with, monkeypatch):
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    assert gpus_with(MIXED, "1").used_by(1) == "1 x A100"


def test_a_host_with_another_makers_driver_is_not_said_to_use_its_cpu(gpus_with, tmp_path):
    (tmp_path / "kfd").touch()
    assert gpus_with(None).used_by(1) == "an unknown device (no NVIDIA GPU was found)"


@pytest.mark.parametrize(
    ("code", "mode", "cause"),
    [
        (f"echo '{MISMATCH}'; echo 'NVML library version: 550'; exit 18", 0o755, MISMATCH),
        ("echo broken >&2; exit 1", 0o755, "broken"),
        ("exit 9", 0o755, "exit code 9"),
        (r"printf '\377\376'", 0o755, "??"),
        (EQUAL, 0o644, "it cannot be started: Permission denied"),
    ],
)
def test_a_failing_nvidia_smi_is_named(code, mode, cause, gpus_with):
    gpus = gpus_with(code, mode=mode)
    assert gpus.warning("a").startswith(f"warning: a has an nvidia-smi that fails ({cause}), so it may train")
    assert gpus.used_by(1) == "an unknown device (nvidia-smi fails)"


def test_the_gpus_beside_a_broken_one_are_still_used(gpus_with):
    gpus = gpus_with(f"{EQUAL}; echo 'Unable to determine the device handle'; exit 15")
    assert (gpus.ids, gpus.problem) == (["0", "1"], "Unable to determine the device handle")


def test_a_silent_nvidia_smi_ends_the_job_only_if_the_gpus_are_not_named(gpus_with, monkeypatch):
    monkeypatch.setattr(devices, "_SECONDS_TO_LIST_GPUS", 0.01)
    monkeypatch.setattr(devices, "_SECONDS_TO_NAME_GPUS", 0.01)
    with pytest.raises(UsageError, match="does not answer"):
        gpus_with(HANGING)
    gpus = gpus_with(HANGING, "0")
    assert (gpus.ids, gpus.problem) == (["0"], "it does not answer")


def test_equal_hosts_share_a_clause():
    many = {f"node{index}": "8 x L4" for index in range(16)}
    assert devices_line({"a": "1 GPU"}) == "training on a alone, with 1 GPU"
    assert devices_line({"a": "X", "b": "Y", "c": "X"}) == "training on a and c, each with X, and on b with Y"
    assert devices_line(many) == "training on 16 hosts, each with 8 x L4"
    assert (
        devices_line(many | {"node3": "X"}) == "training on 15 hosts, each with 8 x L4, and on node3 with X"
    )
