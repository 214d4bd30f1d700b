"""What of a run is in a checkpoint, how it comes back, and the final model.

Owns which state is saved; not when (`run.py`), nor how files are kept whole (`checkpoint.py`).
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import nn

from pushreduce.communication.interface.agreement import agree_with_root
from pushreduce.settings.atomic_file import atomic_file
from pushreduce.settings.section import option
from pushreduce.training.checkpointing.checkpoint import fingerprint
from pushreduce.training.checkpointing.draft import CheckpointError
from pushreduce.training.checkpointing.verified_files import write_state
from pushreduce.training.evaluate import reestimate_batch_norm
from pushreduce.training.run import Run
from pushreduce.training.settings.run import Settings

logger = logging.getLogger(__name__)


def save(run: Run, *, in_background: bool = False) -> Path:
    """Saves a checkpoint of the drained run and returns its directory. Collective; see `Checkpoints.save`."""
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
            **_what_states_depend_on(run.settings),
            "steps_by_rank": run.communicator.allgather(run.num_steps),
            "wall_seconds": run.wall_seconds,
            "milestones": run.milestones.state_dict(),
        },
        in_background=in_background,
    )


def _what_states_depend_on(settings: Settings) -> dict[str, str | bool]:
    """Settings that cannot change while a run goes on: which states there are, and the order of what is in them."""
    return {
        "algorithm": settings.algorithm,
        "optimizer": settings.optimizer.optimizer,
        "channels_last": settings.training.channels_last,
        "decay_norms_and_biases": settings.optimizer.decay_norms_and_biases,
    }


def restore(run: Run) -> int:
    """Loads the newest intact checkpoint, if there is one. Returns its global samples. Collective."""
    loaded = run.checkpoints.load_newest(fingerprint(run.model.state_dict()))
    if loaded is None:
        return 0
    facts = loaded.facts
    for name, asked in _what_states_depend_on(run.settings).items():
        if (was := facts[name]) != asked:
            given = f"{option(name)} {was}" if isinstance(was, str) else option(name if was else f"no_{name}")
            raise ValueError(
                f"{loaded.path} is of {given}: go on with that, or start a new run with another --run-dir"
            )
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
                "%s is of %s: all %s begin at its consensus model, with new optimizer state%s",
                loaded.path,
                describe_workers(facts["num_workers"], facts["num_ranks"]),
                describe_workers(run.algorithm.progress.size, run.communicator.size),
                " and moving average" if run.moving_average else "",
            )
        run.model.load_state_dict(loaded.consensus_state)
        run.algorithm.begin_at(facts["samples"])
        if run.moving_average is not None:
            run.moving_average.begin()
    return int(facts["samples"])


def describe_workers(num_workers: int, num_ranks: int) -> str:
    """ "4 ranks", or "2 workers of 4 ranks" where they are fewer."""
    ranks = f"{num_ranks} ranks" if num_ranks > 1 else "1 rank"
    if num_workers == num_ranks:
        return ranks
    return f"{num_workers} workers of {ranks}" if num_workers > 1 else f"1 worker of {ranks}"


def _restore_own(run: Run, state: dict[str, Any]) -> None:
    run.model.load_state_dict(state["model"])
    asked = [{k: v for k, v in g.items() if k != "params"} for g in run.optimizer.param_groups]
    for group, hyperparameters in zip(state["optimizer"]["param_groups"], asked, strict=True):
        group.update(hyperparameters)  # the settings' own, which may have been changed for the resumed run
    run.optimizer.load_state_dict(state["optimizer"])
    if run.scaler is not None and state.get("scaler") is not None:
        run.scaler.load_state_dict(state["scaler"])
    run.algorithm.load_state_dict(state["algorithm"])
    if run.moving_average is not None:
        if state.get("moving_average") is None:
            run.moving_average.begin()  # it was not asked for before
        else:
            run.moving_average.load_state_dict(state["moving_average"])
    run.batches.load_state_dict(state["batches"])
    torch.set_rng_state(state["torch_rng"])
    if state["cuda_rng"] is not None and run.device.type == "cuda":
        torch.cuda.set_rng_state(state["cuda_rng"], run.device)


def save_final_model(run: Run) -> None:
    """Writes `model.pt`, the consensus weights or their moving average. Collective."""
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
    except OSError as error:
        raise CheckpointError(
            f"cannot save {path} ({error.strerror}): make room, then add --resume"
        ) from error


def _weights(model: nn.Module) -> dict[str, torch.Tensor]:
    """A plain state_dict on the CPU, each tensor with its own memory (the model's own are views of one buffer)."""
    return {name: tensor.detach().cpu().clone() for name, tensor in model.state_dict().items()}
