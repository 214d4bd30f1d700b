"""The loader that `accelerator.prepare` returns when it is given the result of `optimizer.prepare`."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from accelerate.data_loader import prepare_data_loader, skip_first_batches
from accelerate.utils import recursively_apply, send_to_device

from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.divided_loader import DividedLoader
from pushreduce.optimizer.batches.loader import PreparedLoader, reads_whole_batches
from pushreduce.optimizer.batches.parts import Part
from pushreduce.optimizer.collectives.tensors import gather

if TYPE_CHECKING:
    from accelerate import Accelerator


class Held(NamedTuple):
    """The data that the script holds, with what Accelerate needs to know about it."""

    batch: Any
    part: Part
    is_last: bool = False
    """Whether no batch follows in this iteration."""
    loader_state: Any = None
    """The loader's state just after it had loaded this batch."""


class AcceleratedLoader:
    """A loader that yields this rank's part of each batch, and otherwise looks like Accelerate's on one process.

    For example, with 100 batches of 32 rows, the loader has the length 100 on both of two ranks, and yields 16 rows at
    a time.

    Args:
        prepared: The result of `optimizer.prepare`. Its `original` is the script's loader of whole batches.
        accelerator: The `Accelerator` whose settings for loaders apply.
        device_placement: Whether to move the batches to the accelerator's device. None leaves that choice to
            the accelerator.

    Raises:
        UsageError: If the ranks do not divide each batch, or if the accelerator is to save the state of a
            loader that has none.
    """

    remainder = 0
    """The value from which `gather_for_metrics` finds the padding to drop. It is 0 because no batch is padded."""

    def __init__(
        self, prepared: PreparedLoader, accelerator: Accelerator, device_placement: bool | None
    ) -> None:
        if not isinstance(prepared, DividedLoader):
            raise UsageError(
                'Accelerate needs ranks that take the same steps: remove pace="own" or join, so that each gets a '
                "part of every batch"
            )
        self.use_stateful_dataloader = accelerator.use_stateful_dataloader
        if self.use_stateful_dataloader and not hasattr(prepared, "state_dict"):
            raise UsageError(
                "use_stateful_dataloader cannot add a state to a prepared loader: give optimizer.prepare() a "
                "StatefulDataLoader of torchdata"
            )
        self._prepared = prepared
        # This is Accelerate's loader of whole batches, which is never iterated. It shares its samplers with the
        # prepared loader, so the seeds and epochs that it sets apply to both.
        self._whole: Any = prepare_data_loader(
            prepared.original,
            num_processes=1,
            process_index=0,
            use_seedable_sampler=accelerator.use_seedable_sampler,
            data_seed=accelerator.dataloader_config.data_seed,
        )
        is_placed = accelerator.device_placement if device_placement is None else device_placement
        self.device = accelerator.device if is_placed else None
        self._is_non_blocking = accelerator.non_blocking
        self._num_skipped = 0
        """The number of batches that an iteration loads and discards at its start."""
        self._held = Held(None, Part(1, 1))
        """The batch that the script has received last, or a placeholder before the first one."""

    def __iter__(self) -> Iterator[Any]:
        whole = self._whole
        whole.set_epoch(whole.iteration)  # Accelerate's loader counts its finished epochs in `iteration`.
        whole.gradient_state._add_dataloader(self)  # Accelerate then treats this loader as the active one.
        try:
            # `_skip_and_look_ahead` wraps each batch in a `Held`, which also tells its local batch and whether it is
            # last.
            for held in self._prepared.iterate(self._skip_and_look_ahead):
                self._held = held
                if self.device is None:
                    yield held.batch
                else:
                    yield send_to_device(held.batch, self.device, non_blocking=self._is_non_blocking)
            whole.iteration += 1
        finally:
            whole.gradient_state._remove_dataloader(self)

    def _skip_and_look_ahead(self, parts: Iterator[tuple[Part, Any]]) -> Iterator[tuple[Part, Held]]:
        """Drops the batches that are to be skipped, and notes for each other one whether it is the last."""
        parts = islice(parts, self._num_skipped, None)
        following = next(parts, None)
        while following is not None:
            part, batch = following
            state = self._prepared.state_dict() if self.use_stateful_dataloader else None
            following = next(parts, None)
            yield part, Held(batch, part, following is None, state)

    @property
    def end_of_dataloader(self) -> bool:
        """Whether the script holds the last batch, after which `accumulate` takes a step."""
        return self._held.is_last

    def without_first(self, num_batches: int) -> AcceleratedLoader:
        """Returns a copy of this loader that skips the first `num_batches` batches.

        A stream or a loader with a state (`reads_whole_batches`) loads and discards them. Others do not load them.
        """
        rest = copy(self)
        rest._whole = skip_first_batches(self._whole, num_batches)
        if reads_whole_batches(self._prepared.original):
            rest._num_skipped += num_batches
        else:
            # `base_dataloader` is the `DataLoader` in Accelerate's wrapper, whose batch sampler skips the
            # batches. The new loader shares the dealer and the seed, and so has the same order.
            prepared = self._prepared
            rest._prepared = DividedLoader(rest._whole.base_dataloader, prepared.dealer, prepared.shared_seed)
        return rest

    def gather(self, tensors: Any) -> Any:
        """Concatenates the tensors of all ranks, whose lengths may differ as their parts of the batch do.

        `tensors` is a tensor, or nested lists, tuples or dictionaries of them. All ranks must make the call.

        If this rank holds the whole batch, it returns its own tensors. There is one exception. When all ranks compute
        a batch that is too small to divide, tensors without an entry for each row, such as the loss, are gathered.
        """
        part = self._held.part
        coordinator = self._prepared.dealer.worker.coordinator

        def gather_one(tensor: torch.Tensor) -> torch.Tensor:
            local: torch.Tensor = torch.atleast_1d(tensor.detach())
            has_whole_batch = part.num_rows == part.rows_of_batch
            has_entry_per_row = tensor.shape[:1] == (part.num_rows,)
            is_only_copy = part.num_copies == 1  # Otherwise other ranks compute these same rows.
            # Gathering an entry for each row from several copies would repeat all rows.
            if has_whole_batch and (is_only_copy or has_entry_per_row):
                return local
            return torch.cat(gather(coordinator, "accelerator.gather()", local))

        return recursively_apply(gather_one, tensors, error_on_other_type=True)

    def state_dict(self) -> Any:
        """Returns the loader's state just after the script's current batch, although the next one is loaded already."""
        # No state has been noted before the first batch, or without `use_stateful_dataloader`.
        if self._held.loader_state is None:
            return self._prepared.state_dict()
        # Accelerate's own loader also uses this key of torchdata's state to mark the end of an epoch.
        return {**self._held.loader_state, "_iterator_finished": self._held.is_last}

    def load_state_dict(self, state: Any) -> None:
        """Loads a state, and forgets the current batch, whose state `state_dict` would otherwise return."""
        self._prepared.load_state_dict(state)
        self._held = Held(None, Part(1, 1))

    def __len__(self) -> int:
        return len(self._whole)

    def __getattr__(self, name: str) -> Any:
        # `self._whole` would call this method again while `copy` builds an object that has no attributes yet.
        return getattr(vars(self).get("_whole"), name)
