"""Jobs that a release has stopped halfway resume to the results that the release itself reached.

They have `join`, their own pace, FSDP2, offloading, whitening or QLoRA. `stopped_jobs.py` describes them.
"""

from __future__ import annotations

import runpy
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from launch import TRAIN, python
from slow_cases import slow, slow_except
from stopped_jobs import (
    COASTING,
    RESUMED_RUNS,
    SHARDED_STATES,
    SIMULATED_STATES,
    on_real_joining_hosts,
    probe_arithmetic,
    result_of_run,
    result_of_script,
    resume_run,
    resume_state,
    resume_states_on_real_hosts,
    slow_cluster,
)
from stored import RELEASE_NAMES, RELEASES, unpack

from pushreduce.algorithms.auto.joining_choice import first_choice
from pushreduce.research.training.global_batches import DividedOrder
from pushreduce.research.training.run import Run
from pushreduce.research.training.shared_data import SharedOrder

ON_OTHER_RANKS = ("pace/other-hosts", "join/alone", "fsdp/unsharded")

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

TIMING_HAS_CHANGED = {"runs/join/own", "states/join/own", "states/join/consensus", "states/join/distributed"}
"""Cases with `join` or at their own pace, such as "runs/join/own", whose timing a later release has changed on purpose.

Only their progress and their use of the data are compared. The cases that coast never belong here.
"""
FIRST, *LATER = [name for name in RELEASE_NAMES if (RELEASES / name / "stopped_jobs.tar.xz").exists()]
"""The jobs of later releases are all slow tests, and need never repeat weights that depend on the timing."""
SHORT_RUNS = "pace/own join/own fsdp/unsharded"
SHORT_STATES = "whitened/consensus offload-low-memory/own pace-auto/own join/distributed qlora/own"


class Stored:
    """A release's script, and the results that the release has reached."""

    def __init__(self, release: Path) -> None:
        self.program, self._results = release / "resuming.py", torch.load("resumed.pt")
        self.is_first = release.name == FIRST

    def samples_of(self, name: str) -> int:
        return self._results[name]["samples"]

    def assert_reached(self, name: str, result: dict) -> None:
        expected = self._results[name]
        has_unequal_steps = name.split("/")[1].startswith(("pace", "join"))
        may_differ = name in TIMING_HAS_CHANGED if self.is_first else has_unequal_steps
        depends_on_timing = may_differ or name.endswith("coasting")
        if "uses" in expected:
            assert result["uses"].tolist() == expected["uses"].tolist(), name
            assert result["samples"] == expected["samples"], name
        else:  # At their own pace, the workers of `train` hear of the end a few batches late.
            assert result["samples"] == pytest.approx(expected["samples"], abs=64 * depends_on_timing), name
        if name.endswith("coasting"):
            tolerance = 4e-3  # A lost momentum changes these weights by ten times as much.
        elif torch.equal(probe_arithmetic(), self._results["arithmetic"]):
            tolerance = 1e-4
        else:  # Other rounding can move a value to the next of 16 levels, and all later messages then differ.
            tolerance = 2e-2
        if name.endswith("coasting") or not may_differ:
            torch.testing.assert_close(
                result["weights"],
                expected["weights"],
                rtol=0,
                atol=tolerance,
                msg=lambda text: f"{name}: {text}",
            )


@pytest.fixture(params=[FIRST, *map(slow, LATER)])
def stored(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stored:
    """Unpacks a release's jobs into the working directory."""
    unpack(RELEASES / request.param / "stopped_jobs.tar.xz", tmp_path)
    monkeypatch.chdir(tmp_path)
    return Stored(RELEASES / request.param)


@pytest.mark.parametrize("name", slow_except(RESUMED_RUNS, *SHORT_RUNS.split()))
def test_a_run_resumes(name: str, stored: Stored, monkeypatch) -> None:
    # On other ranks, those releases reset the optimizer and went back to the start of the data.
    if name in ON_OTHER_RANKS:
        monkeypatch.setattr(Run, "_share_optimizer", lambda *_: False)
        monkeypatch.setattr(Run, "_position_after", lambda *_: {"position": 0})
        monkeypatch.setattr(Run, "_position_after_other_ranks", lambda *_: None)
    if name == "join/alone":
        for order in (SharedOrder, DividedOrder):
            monkeypatch.setattr(order, "_origin", property(lambda _: 0, lambda *_: None), raising=False)
    stored.assert_reached(f"runs/{name}", resume_run(name))


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_OTHER_RANKS)
def test_a_run_finishes_on_other_ranks_with_its_optimizer_state(name: str, stored: Stored) -> None:
    result = resume_run(name)
    assert result["samples"] == pytest.approx(stored.samples_of(f"runs/{name}"), abs=64)
    assert all(weights.isfinite().all() for weights in result["weights"].values())


@pytest.mark.parametrize("name", slow_except(SIMULATED_STATES, *SHORT_STATES.split()))
def test_a_script_resumes(name: str, stored: Stored, monkeypatch) -> None:
    # Without a ledger, these continue with the floor that whitening has today.
    if stored.is_first and name in ("join/consensus", "join/distributed"):

        def earlier(optimizer, outer):
            choice = first_choice(optimizer, outer)
            return replace(choice, candidate=choice.candidate.with_settings(outer_floor=0.0))

        monkeypatch.setattr("pushreduce.optimizer.choice.automatic_choice.first_choice", earlier)
    stored.assert_reached(f"states/{name}", resume_state(stored.program, name))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["offload", "offload-low-memory", "whitened"])
def test_a_script_resumes_on_a_fake_gpu(case: str, stored: Stored) -> None:
    """Only there does offloading keep the state apart from the weights."""
    script, load = runpy.run_path(str(stored.program)), torch.load

    def load_onto_gpu(path: Path) -> list:
        """Moves Adam's moments, as `load_state_dict` would if torch itself could see the fake GPU."""
        saved = load(path)
        for state in saved[1]["state"].values():
            state.update({name: each.to(CUDA) for name, each in state.items() if name != "step"})
        return saved

    def body(communicator, _) -> None:
        script["resume"](case, "own", script["Place"](communicator.rank, communicator, device=CUDA))

    with mock.patch.object(torch, "load", load_onto_gpu):
        run_on_fake_gpus(slow_cluster(2), body)
    stored.assert_reached(f"states/{case}/own", result_of_script(f"{case}/own"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "names"),
    [
        ("2,1", SHARDED_STATES),
        ("1,1", ["whitened/own", "whitened/distributed", "offload/own", "qlora/own", "pace/coasting"]),
    ],
    ids=["sharded", "unsharded"],
)
def test_a_script_resumes_on_real_ranks(sizes: str, names: list[str], stored: Stored) -> None:
    for name, result in resume_states_on_real_hosts(stored.program, sizes, names).items():
        stored.assert_reached(f"states/{name}", result)


@pytest.mark.slow
@pytest.mark.parametrize("stored", [FIRST], indirect=True)
def test_real_hosts_join_again(stored: Stored) -> None:
    """`test_mid_epoch_jobs.py` does that for later releases."""
    options = f"{COASTING} --resume --emulated-step-seconds 0.03".split()
    on_real_joining_hosts(
        *(
            python(str(TRAIN), *options, "--run-dir", f"runs/join{index}", "--join", "HOSTS")
            for index in range(2)
        )
    )
    for index in range(2):
        stored.assert_reached("runs/join/coasting", result_of_run(Path(f"runs/join{index}")))
