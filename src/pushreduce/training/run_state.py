"""Saves a run's state to a checkpoint, restores it, and writes the final model.

`loop.py` decides when to save, and `checkpointing/` writes and verifies the files.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import nn

from pushreduce.communication.interface.agreement import agree_with_root
from pushreduce.settings.atomic_file import atomic_directory, atomic_file
from pushreduce.settings.section import option
from pushreduce.training.checkpointing.checkpoint import fingerprint
from pushreduce.training.checkpointing.draft import CheckpointError
from pushreduce.training.checkpointing.verified_files import write_state
from pushreduce.training.evaluate import reestimate_batch_norm
from pushreduce.training.run import Run
from pushreduce.training.settings.run import Settings

logger = logging.getLogger(__name__)


def save(run: Run, *, in_background: bool = False) -> Path:
    """Saves a checkpoint and returns its directory. Call it on all ranks, after `algorithm.finish()`.

    See `Checkpoints.save` for `in_background`.
    """
    samples = run.algorithm.progress.samples
    with run.algorithm.consensus():
        consensus = _weights(run.model) if run.communicator.rank == 0 else None
    return run.checkpoints.save(
        run.num_steps,
        own_state={
            "model": run.model.state_dict(),
            "optimizer": run.optimizer.state_dict(),
            "scaler": run.scaler.state_dict() if run.scaler else None,
            "algorithm": run.algorithm.state_dict(),
            "moving_average": run.moving_average.state_dict() if run.moving_average else None,
            "batches": run.batches.state_dict(),
            "torch_rng": torch.get_rng_state(),
            "cuda_rng": torch.cuda.get_rng_state(run.device) if run.device.type == "cuda" else None,
        },
        consensus_state=consensus,
        facts={
            "samples": samples,
            **_fixed_settings(run.settings),
            "steps_by_rank": run.communicator.allgather(run.num_steps),
            "wall_seconds": run.wall_seconds,
            "milestones": run.milestones.state_dict(),
            "data": run.data_description,
        },
        in_background=in_background,
    )


def _fixed_settings(settings: Settings) -> dict[str, str | bool]:
    """Returns the settings that a resumed run must keep, because they determine the contents and order of its state."""
    return {
        "algorithm": settings.algorithm,
        "optimizer": settings.optimizer.optimizer,
        "channels_last": settings.training.channels_last,
        "decay_norms_and_biases": settings.optimizer.decay_norms_and_biases,
    }


def restore(run: Run) -> int:
    """Loads the newest intact checkpoint and returns its global sample count, or 0 if there is none.

    Call it on all ranks.
    """
    loaded = run.checkpoints.load_newest(fingerprint(run.model.state_dict()))
    if loaded is None:
        return 0
    facts = loaded.facts
    for name, asked in _fixed_settings(run.settings).items():
        if (saved := facts[name]) != asked:
            given = (
                f"{option(name)} {saved}"
                if isinstance(saved, str)
                else option(name if saved else f"no_{name}")
            )
            raise ValueError(
                f"{loaded.path} was saved with {given}: resume with that option, or start a new run in another "
                "--run-dir"
            )
    if run.communicator.rank == 0:
        _warn_of_other_data(loaded.path, facts.get("data", {}), run.data_description)
    run.milestones.load_state_dict(facts["milestones"])
    run.wall_seconds = facts["wall_seconds"]
    steps_by_rank = dict(enumerate(facts["steps_by_rank"]))
    run.num_steps = steps_by_rank.get(run.communicator.rank, 0)
    if loaded.own_state is not None:
        _restore_own(run, loaded.own_state)
    else:
        assert loaded.consensus_state is not None
        if run.communicator.rank == 0:
            logger.warning(
                "%s was saved by %s, so the run resumes with %s from its consensus model and resets the "
                "optimizer state%s",
                loaded.path,
                describe_workers(facts["num_workers"], facts["num_ranks"]),
                describe_workers(run.algorithm.progress.size, run.communicator.size),
                " and the moving average" if run.moving_average else "",
            )
        run.model.load_state_dict(loaded.consensus_state)
        run.algorithm.begin_at(facts["samples"])
        if run.moving_average is not None:
            run.moving_average.begin()
    return int(facts["samples"])


def _warn_of_other_data(path: Path, saved: dict[str, int | str], current: dict[str, int | str]) -> None:
    """Warns if a checkpoint was trained on other data. That is allowed, because a user may have added some."""
    for subject, value in current.items():
        if saved.get(subject, value) != value:
            logger.warning(
                "%s was trained on other data (the %s was %s and is now %s): unless you intend that, stop the run and "
                "check --data-dir and the working directory",
                path,
                subject,
                saved[subject],
                value,
            )
            return


def describe_workers(num_workers: int, num_ranks: int) -> str:
    """Returns a phrase such as "4 ranks", or "2 workers on 4 ranks" if there are fewer workers than ranks."""
    ranks = f"{num_ranks} ranks" if num_ranks > 1 else "1 rank"
    if num_workers == num_ranks:
        return ranks
    return f"{num_workers} workers on {ranks}" if num_workers > 1 else f"1 worker on {ranks}"


def _restore_own(run: Run, state: dict[str, Any]) -> None:
    run.model.load_state_dict(state["model"])
    asked = [{k: v for k, v in g.items() if k != "params"} for g in run.optimizer.param_groups]
    for group, hyperparameters in zip(state["optimizer"]["param_groups"], asked, strict=True):
        # The current settings take precedence, because the user may have changed them to resume.
        group.update(hyperparameters)
    run.optimizer.load_state_dict(state["optimizer"])
    if run.scaler is not None and state.get("scaler") is not None:
        run.scaler.load_state_dict(state["scaler"])
    run.algorithm.load_state_dict(state["algorithm"])
    if run.moving_average is not None:
        if state.get("moving_average") is None:
            run.moving_average.begin()  # The stored run had no moving average.
        else:
            run.moving_average.load_state_dict(state["moving_average"])
    run.batches.load_state_dict(state["batches"])
    torch.set_rng_state(state["torch_rng"])
    if state["cuda_rng"] is not None and run.device.type == "cuda":
        torch.cuda.set_rng_state(state["cuda_rng"], run.device)


def save_final_model(run: Run) -> None:
    """Writes the consensus model's weights, or their moving average, to `model.pt`. Call it on all ranks."""
    average = run.moving_average
    with run.algorithm.consensus(), nullcontext() if average is None else average.in_place():
        if run.settings.training.batch_norm == "reestimate":
            reestimate_batch_norm(run.model, run.workload, run.communicator)
        agree_with_root(run.communicator, lambda: _write_model(run))


def _write_model(run: Run) -> None:
    path = run.run_directory.model_pt
    try:
        with atomic_file(path) as file:
            write_state(file, _weights(run.model))
        if run.workload.exports:
            path = run.run_directory.exported_model
            with atomic_directory(path, replace=True) as directory:
                run.workload.export(run.model, directory)
    except OSError as error:
        raise CheckpointError(
            f"cannot save {path} ({error.strerror}): free some disk space, then rerun with --resume"
        ) from error


def _weights(model: nn.Module) -> dict[str, torch.Tensor]:
    """Returns a state dict of independent CPU tensors. The model's own tensors are views of one flat buffer."""
    return {name: tensor.detach().cpu().clone() for name, tensor in model.state_dict().items()}
