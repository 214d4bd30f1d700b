"""A failing disk, a diverging rank or a damaged checkpoint never destroys a checkpoint that was complete."""

from __future__ import annotations

import logging
import random
import re
import threading
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from full_disk import largest_file
from small_loop import SETTINGS, build

from pushreduce import algorithms
from pushreduce.communication.simulated.communicator import Aborted, SimulatedCluster
from pushreduce.research.training.checkpointing.checkpoint import Checkpoints, fingerprint
from pushreduce.research.training.checkpointing.draft import CheckpointError, Draft
from pushreduce.research.training.checkpointing.names import complete_checkpoints
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.run import Settings
from pushreduce.research.training.settings.training import TrainingSettings


def with_checkpoints(epochs: float = 3.0, **training: object) -> Settings:
    """Returns settings with one checkpoint per epoch. An epoch takes 6 steps on two ranks."""
    images = replace(SETTINGS.images, num_synthetic_samples=96)
    return replace(
        SETTINGS, images=images, training=TrainingSettings(epochs, checkpoint_every_epochs=1.0, **training)
    )


def saved(tmp_path: Path) -> list[str]:
    return complete_checkpoints(tmp_path / "run" / "checkpoints")


@pytest.mark.parametrize("in_background", [True, False])
@pytest.mark.parametrize("disk_failure", ["stop", "warn"])
def test_a_full_disk_stops_the_run_or_costs_it_one_checkpoint(
    disk_failure: str, in_background: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The disk is full from the middle of the second epoch to the middle of the third, also for the metrics."""
    settings = with_checkpoints(disk_failure=disk_failure, background_checkpoints=in_background)
    with ExitStack() as disk:

        def body(communicator) -> tuple[bool, int]:
            def after_step() -> None:
                if communicator.rank == 0 and loop.num_steps == 9:
                    loop.checkpoints.await_others(30)  # the first epoch's checkpoint
                    disk.enter_context(largest_file(1000))
                if communicator.rank == 0 and loop.num_steps == 15:
                    loop.checkpoints.await_others(30)  # This checkpoint cannot succeed.
                    disk.close()

            loop = build(settings, communicator, tmp_path, stop_signal=after_step)
            return loop.run(), loop.num_steps

        if disk_failure == "stop":
            with pytest.raises((CheckpointError, Aborted), match="File too large") as caught:
                SimulatedCluster(2).run(body)
            assert "\n" not in str(caught.value)
            assert "--resume" in str(caught.value)
            assert saved(tmp_path) == ["0001-step-6"]
            return
        results = SimulatedCluster(2).run(body)
    assert results == [(True, 18), (True, 18)]
    assert saved(tmp_path) == ["0001-step-6", "0002-step-18"]
    assert re.search(r"training continues, but rank \d cannot save", caplog.text)
    for rank in range(2):
        records = read_records(tmp_path / "run" / f"metrics.rank{rank}.jsonl")
        assert [record["step"] for record in records if record["kind"] == "step"] == list(range(1, 19))


def test_the_run_continues_if_the_disk_recovers(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A checkpoint that failed in the background is retried while training waits."""
    with ExitStack() as disk:

        def body(communicator) -> tuple[bool, int]:
            def after_step() -> None:
                if communicator.rank == 0 and loop.num_steps == 9:
                    loop.checkpoints.await_others(30)
                    disk.enter_context(largest_file(20_000))  # This is enough for the metrics file.
                if communicator.rank == 0 and loop.num_steps == 13:
                    loop.checkpoints.await_others(30)  # This checkpoint cannot succeed.
                    disk.close()

            loop = build(with_checkpoints(), communicator, tmp_path, stop_signal=after_step)
            return loop.run(), loop.num_steps

        results = SimulatedCluster(2).run(body)
    assert results == [(True, 18), (True, 18)]
    first, second, last = saved(tmp_path)
    assert (first, last) == ("0001-step-6", "0003-step-18")
    assert "0002-step-12" < second < "0002-step-18"
    assert re.search(r"retrying the checkpoint, because rank \d cannot save", caplog.text)


def test_a_disk_that_stays_full_is_reported_at_the_end(tmp_path: Path) -> None:
    """All ranks raise the same error, although none of them can write its metrics file either."""
    with ExitStack() as disk:

        def body(communicator) -> None:
            def after_step() -> None:
                if communicator.rank == 0 and loop.num_steps == 3:
                    disk.enter_context(largest_file(1000))

            loop = build(
                with_checkpoints(1.0, disk_failure="warn"), communicator, tmp_path, stop_signal=after_step
            )
            loop.run()

        with pytest.raises(CheckpointError, match=r"cannot save .*model.pt \(File too large\)"):
            SimulatedCluster(2).run(body)


def test_a_failing_rank_waits_for_the_pending_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In this test, the checkpoint is written only once a rank waits for it."""
    is_awaited = threading.Event()
    write, await_others = Draft.write, Checkpoints.await_others

    def write_late(*arguments) -> bool:
        is_awaited.wait()
        return write(*arguments)

    def tell_and_await(*arguments) -> None:
        is_awaited.set()
        await_others(*arguments)

    monkeypatch.setattr(Draft, "write", write_late)
    monkeypatch.setattr(Checkpoints, "await_others", tell_and_await)

    def body(communicator) -> None:
        def after_step() -> None:
            if communicator.rank == 1 and loop.num_steps == 9:
                raise RuntimeError("unforeseen")

        loop = build(with_checkpoints(), communicator, tmp_path, stop_signal=after_step)
        loop.run()

    try:
        with pytest.raises(RuntimeError, match="unforeseen"):
            SimulatedCluster(2).run(body)
        assert saved(tmp_path) == ["0001-step-6"]
    finally:
        is_awaited.set()


def test_a_deleted_run_directory_is_not_recreated(tmp_path: Path) -> None:
    """A partial run without its settings could not be resumed, and would look like a complete one."""

    def body(communicator) -> None:
        def after_step() -> None:
            if communicator.rank == 0 and loop.num_steps == 8:
                (tmp_path / "run").rename(tmp_path / "elsewhere")

        loop = build(with_checkpoints(), communicator, tmp_path, stop_signal=after_step)
        loop.run()

    with pytest.raises(CheckpointError, match=r"cannot save .*No such file or directory"):
        SimulatedCluster(2).run(body)
    assert not (tmp_path / "run").exists()


def test_a_directory_that_goes_just_after_a_checkpoint_is_reported(tmp_path: Path, monkeypatch) -> None:
    draft, publish = Draft.begin(tmp_path / "checkpoints", 1, num_ranks=1, keep=1), Draft.publish

    def publish_and_move(self) -> None:
        publish(self)
        (tmp_path / "checkpoints").rename(tmp_path / "elsewhere")

    monkeypatch.setattr(Draft, "publish", publish_and_move)
    with pytest.raises(CheckpointError, match=r"cannot save .*No such file or directory"):
        draft.write(0, {"rank0": {}}, {})


@pytest.mark.slow_except("allreduce", "lasgd", "sgp", "localsgd", "parameter-server")
@pytest.mark.parametrize("name", algorithms.specs())
def test_a_rank_that_diverges_ends_all_and_spoils_neither_models_nor_checkpoints(
    name: str, tmp_path: Path
) -> None:
    """One gradient in the middle of the second epoch is not finite, and it is detected in the same step."""
    loops = {}

    def body(communicator) -> None:
        loops[communicator.rank] = loop = build(
            replace(with_checkpoints(), algorithm=name), communicator, tmp_path
        )

        def spoil(gradient: torch.Tensor) -> torch.Tensor | None:
            return gradient * torch.inf if communicator.rank == 1 and loop.num_steps == 9 else None

        next(loop.model.parameters()).register_hook(spoil)
        loop.run()

    with pytest.raises(Aborted, match=r"the gradient at step \d+ is not finite on rank 1") as caught:
        SimulatedCluster(2, jitter=2.0).run(body)
    assert loops[1].num_steps == 9
    (complete,) = saved(tmp_path)
    assert complete in str(caught.value)
    if name != "allreduce":  # With all-reduce, every rank finds out before it updates.
        assert all(value.isfinite().all() for value in loops[0].model.state_dict().values())

    def load(communicator) -> bool:
        checkpoints = Checkpoints(tmp_path / "run" / "checkpoints", communicator, keep=3)
        loaded = checkpoints.load_newest(fingerprint(loops[0].model.state_dict()))
        return all(value.isfinite().all() for value in loaded.own_state["model"].values())

    assert SimulatedCluster(2).run(load) == [True, True]


@pytest.mark.slow
def test_every_truncation_and_bit_flip_is_detected(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Applies 240 truncations and bit flips at random bytes of the files of a run's newest checkpoint."""

    def body(communicator) -> dict[str, str]:
        loop = build(with_checkpoints(2.0), communicator, tmp_path)
        loop.run()
        return fingerprint(loop.model.state_dict())

    model = SimulatedCluster(2).run(body)[0]
    directory = tmp_path / "run" / "checkpoints"
    older, newest = saved(tmp_path)
    contents = {path: path.read_bytes() for path in (directory / newest).iterdir()}
    assert len(contents) == 7

    def load(communicator) -> str:
        return Checkpoints(directory, communicator, keep=3).load_newest(model).path.name

    assert SimulatedCluster(2).run(load) == [newest] * 2
    draw = random.Random(0)
    for number in range(240):
        path = draw.choice(list(contents))
        content, place = bytearray(contents[path]), draw.randrange(len(contents[path]))
        if number % 2:
            del content[place:]
        else:
            content[place] ^= 1 << draw.randrange(8)
        path.write_bytes(content)
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            assert SimulatedCluster(2).run(load) == [older] * 2, (path, place, number)
        (warning,) = caplog.messages
        assert re.search(f"{re.escape(str(path))}.*skipping this checkpoint", warning)
        path.write_bytes(contents[path])
