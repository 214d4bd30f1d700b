"""Gives all ranks of a script the same valid model inside `consensus()`, and their own models back afterwards.

The algorithm averages the trainable parameters and pools the running statistics. Other buffers and extra state come
from rank 0 for the duration of the block. Weights that a script derives from the trainable ones, such as a teacher or a
base model with merged adapters, are replaced by their mean for good, since nothing else keeps them from drifting apart.
Averages of the weights outside the model become those of rank 0.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.consensus_buffers import is_statistic
from pushreduce.algorithms.base.differing import checksums_of, differing, is_plain, merge
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.worker.coordinator import without_autograd
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.parameters import checksums_of_frozen
from pushreduce.optimizer.guards.script_worker import ScriptWorker
from pushreduce.optimizer.model_state.extra_state import share_extra_state
from pushreduce.optimizer.model_state.merged_adapters import unmerged
from pushreduce.optimizer.model_state.schedule_free import modes_of, set_modes, training_weights
from pushreduce.optimizer.model_state.weight_averages import (
    averages_of_caller,
    find_averages,
    is_unknown,
    warn_of_unknown,
)


@contextmanager
def visit(worker: ScriptWorker, averages: Sequence[object] = ()) -> Iterator[list[torch.Tensor]]:
    """Replaces the model of a drained worker with the consensus model. It is collective.

    Args:
        averages: See `DistributedOptimizer.consensus`.

    Yields:
        The tensors that hold rank 0's values in place of this rank's different ones.
    """
    algorithm = worker.algorithm
    with without_autograd():
        if algorithm.replicas_are_identical:
            _make_replicas_equal(worker)
        entered = _Visit(worker, averages)
    worker.is_in_consensus = True
    worker.shared_averages = averages
    try:
        yield entered.lent
    finally:
        worker.is_in_consensus = False
        worker.shared_averages = ()
        with without_autograd():
            entered.leave()


def share_further_averages(worker: ScriptWorker, averages: Sequence[object]) -> None:
    """Covers averages that the visit in progress, such as a trainer's, was not given. If any are, it is collective."""
    known = set(map(id, worker.shared_averages))
    algorithm = worker.algorithm
    if worker.early_average is None and (
        further := [average for average in averages if id(average) not in known]
    ):
        worker.coordinator.barrier("consensus() with further averages")
        with without_autograd():
            weights, buffers = find_averages(algorithm.model, further, _local_or_trained(worker))
            found = differing(algorithm.communicator, weights | buffers)
            broadcast_tensors(algorithm.communicator, list(found.values()), "consensus.further")


def adapters_unmerged(worker: ScriptWorker, *, warns: bool = True) -> AbstractContextManager[None]:
    """Returns a context in which the model's adapters are not merged, unless the ranks' adapters are equal anyway."""
    is_like_ddp = worker.early_average is not None or worker.coordinator.communicator.size == 1
    return nullcontext() if is_like_ddp else unmerged(worker.model, warns=warns)


def _local_or_trained(worker: ScriptWorker) -> set[torch.Tensor]:
    trained = (member.algorithm.parameters.parameters for member in worker.coordinator.members.values())
    return rank_local_tensors(worker.algorithm.model).union(*trained)


class _Visit:
    """One stay in the consensus model, which the constructor begins."""

    def __init__(self, worker: ScriptWorker, averages: Sequence[object]) -> None:
        self._worker = worker
        self._algorithm = worker.algorithm
        self._own_model = ExitStack()
        algorithm = worker.algorithm
        flat = worker.algorithm.parameters
        self._knows_averages = _merge_weights_of_optimizers(worker)
        self.lent = self._enter(averages)
        self._own_model.callback(share_extra_state(algorithm.model, algorithm.communicator))
        self._restored = list(dict.fromkeys([*filter(is_plain, algorithm.model.buffers()), *self.lent]))
        self._checksums = checksums_of(self._restored)
        self._checksum = None if algorithm.replicas_are_identical else flat.checksum()
        self._versions = _versions(worker)
        self._modes = {} if algorithm.replicas_are_identical else modes_of(algorithm)
        self._weights = [buffer.clone() for buffer in flat.buffers] if self._modes else []

    def _enter(self, averages: Sequence[object]) -> list[torch.Tensor]:
        """Makes all tensors equal, and returns those that hold rank 0's values only until the end of the visit."""
        algorithm = self._algorithm
        model = self._algorithm.model
        communicator = algorithm.communicator
        is_like_ddp = self._worker.early_average is not None
        skipped = _local_or_trained(self._worker)
        frozen = {name: parameter for name, parameter in model.named_parameters() if parameter not in skipped}
        saved = model.state_dict().keys()
        lent = {
            name: buffer
            for name, buffer in model.named_buffers()
            if buffer not in skipped and (is_like_ddp or name not in saved or not is_statistic(name, buffer))
        }
        holders = (
            [] if is_like_ddp else [*averages, model, *parts_of(algorithm.optimizer), *averages_of_caller()]
        )
        weights, buffers = find_averages(model, holders, skipped)
        self._knows_averages |= not all(map(is_unknown, weights))
        found = differing(communicator, weights | buffers | frozen | lent, saved)
        if not algorithm.holds_shared_weights:
            warn_of_unknown(name for name in found if is_unknown(name) and name in weights)
            _warn_of_masks([name for name in found if name in saved])
        found = {name: tensor for name, tensor in found.items() if not is_unknown(name)}
        if algorithm.holds_shared_weights:
            # Frozen parameters differ only as under DDP, which saves rank 0's.
            lent |= frozen
        else:
            merged = self._changed_by_others({name: found[name] for name in found if name in frozen})
            merge(communicator, [found.pop(name) for name in merged], algorithm.parameters.device)
        own = {name: found[name].clone() for name in found if name in lent}
        for name, values in own.items():
            self._own_model.callback(found[name].data.copy_, values)
        broadcast_tensors(communicator, list(found.values()), "consensus.rank_0")
        if not is_like_ddp:
            _warn_of_unrelated({name: own[name] for name in own if name in saved}, found)
        self._own_model.enter_context(algorithm.consensus_after_finish())
        if self._worker.held is not None:
            self._worker.held.put_back()
        return [found[name] for name in own]

    def _changed_by_others(self, frozen: dict[str, torch.Tensor]) -> list[str]:
        """Leaves out what only rank 0 updates. A mean would mix that with the other ranks' outdated copies."""
        if not frozen:
            return []
        before = self._worker.frozen_checksums
        now = checksums_of(frozen.values())
        own = [before.get(tensor) != checksum for tensor, checksum in zip(frozen.values(), now, strict=True)]
        others = self._algorithm.communicator.allgather(own)[1:]
        return [name for name, *have_changed in zip(frozen, *others, strict=True) if any(have_changed)]

    def leave(self) -> None:
        """Gives the rank its own model back, except for what the script has written. It does not communicate."""
        worker = self._worker
        flat = self._algorithm.parameters
        if not worker.is_closed:
            flat.reclaim()
        modes = modes_of(self._algorithm)
        is_touched = _versions(worker) != self._versions
        is_written = is_touched if self._checksum is None else flat.checksum() != self._checksum
        kept = (
            list(zip(flat.buffers, flat.host_copies(), strict=True))
            if is_written and self._checksum is not None
            else []
        )
        set_modes(self._modes)
        if self._modes and all(map(_differ_by_rounding, flat.buffers, self._weights, strict=False)):
            is_written = False
            kept = []
        # A loaded model's buffers stay even if they equal those of the consensus model.
        changes = zip(self._restored, self._checksums, checksums_of(self._restored), strict=True)
        kept += [(tensor, tensor.clone()) for tensor, before, now in changes if is_written or before != now]
        self._own_model.close()
        if worker.held is not None:
            worker.held.put_back()
        set_modes(modes)
        for tensor, value in kept:
            tensor.data.copy_(value)
        if not self._algorithm.holds_shared_weights:
            worker.frozen_checksums.clear()
            worker.frozen_checksums.update(checksums_of_frozen(self._algorithm.model.parameters()))
        has_others = self._algorithm.communicator.size > 1
        constrained = worker.held.unexplained() if worker.held is not None and has_others else []
        if constrained and not is_written:
            warnings.warn(
                f"the script changes {self._algorithm.name_of(constrained[0])} after each step, but the consensus "
                "is computed later: if that change enforces a constraint, such as a norm, "
                + remedy("repeat it inside consensus()"),
                stacklevel=1,
            )
        if self._checksum is None or worker.loaded is not None or constrained:
            return
        if is_written:
            warnings.warn(
                f"parameters were changed {_where()}, so training continues from them, as it would under "
                "DDP: if they were meant only for an evaluation, restore them before the block ends. If they "
                "come from the script's own copy of the weights, update that copy from the parameters first",
                stacklevel=1,
            )
        elif is_touched and not self._knows_averages and self._algorithm.communicator.size > 1:
            warnings.warn(
                f"other weights were swapped in {_where()}, and an average of the weights differs between "
                "ranks if it is updated outside that block: "
                + remedy("pass the object that holds it, as in consensus(ema)"),
                stacklevel=1,
            )


def _where() -> str:
    return remedy("inside consensus()", if_unchanged="while the trainer evaluated or saved")


def _warn_of_masks(differing_names: list[str]) -> None:
    if masks := [name for name in differing_names if "mask" in name.rpartition(".")[2]]:
        warnings.warn(
            f"the ranks train with different values of {masks[0]}, and the consensus model has those of rank 0: "
            + remedy("compute masks inside consensus(), where all ranks have the same weights"),
            stacklevel=1,
        )


def _warn_of_unrelated(own: dict[str, torch.Tensor], of_rank_0: dict[str, torch.Tensor]) -> None:
    if unrelated := [name for name in own if _are_unrelated(own[name], of_rank_0[name])]:
        warnings.warn(
            f"{unrelated[0]} is far from that of rank 0, which DDP would copy in every step: if the ranks must train "
            "with one value, as with a codebook, broadcast it after it has been initialised or reset",
            stacklevel=1,
        )


def _are_unrelated(own: torch.Tensor, shared: torch.Tensor) -> bool:
    """Returns whether a table differs by more than noise. Counters and observed ranges may do so harmlessly."""
    is_table = own.is_floating_point() and own.dim() > 1
    return is_table and bool(torch.dist(own.float(), shared.float()) > shared.float().norm() / 2)


def _differ_by_rounding(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Returns whether a schedule-free optimizer's `eval()` and `train()` can explain the difference."""
    return bool(torch.dist(first, second) <= 4 * torch.finfo(first.dtype).eps * second.norm())


def _merge_weights_of_optimizers(worker: ScriptWorker) -> bool:
    """Averages the weights that optimizers may swap in, and returns whether there are any."""
    algorithm = worker.algorithm
    has_any = False
    for master_weights in [] if algorithm.replicas_are_identical else worker.updates.master_weights:
        with (
            training_weights([algorithm]),
            master_weights.replacing_other_weights(set(worker.parameters)) as copies,
        ):
            found = differing(algorithm.communicator, copies)
            merge(algorithm.communicator, found.values(), algorithm.parameters.device)
            has_any |= bool(copies)
    return has_any


def _make_replicas_equal(worker: ScriptWorker) -> None:
    algorithm = worker.algorithm
    flat = algorithm.parameters
    communicator = algorithm.communicator
    worker.updates.norm_limits.share()  # An evaluation may have shrunk rows since the last update.
    if worker.drift is not None and len(set(communicator.allgather(flat.checksum()))) > 1:
        worker.drift.check_now()
        worker.drift.repair()
        worker.drift.check_now()


def _versions(worker: ScriptWorker) -> int:
    return sum(torch_private.version_of(parameter) for parameter in worker.parameters)
