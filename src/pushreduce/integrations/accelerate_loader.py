"""The loader that `accelerator.prepare` returns for one from `optimizer.prepare`."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from itertools import islice
from typing import Any

import torch
from accelerate.data_loader import prepare_data_loader, skip_first_batches
from accelerate.utils import recursively_apply, send_to_device

from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.batches.loader import PreparedLoader, reads_whole_batches
from pushreduce.engine.batches.loop.divided_loader import DividedLoader
from pushreduce.engine.batches.weighing import Part
from pushreduce.engine.collectives.tensors import gather
from pushreduce.integrations.held_batches import Held, looking_ahead


class AcceleratedLoader:
    """A loader of this rank's parts. Its other attributes are those of Accelerate's loader on one process."""

    remainder = 0
    """No batch is padded, so `gather_for_metrics` has nothing to drop."""

    def __init__(self, prepared: PreparedLoader, accelerator: Any, device_placement: bool | None) -> None:
        if not isinstance(prepared, DividedLoader):
            raise UsageError(
                'Accelerate needs ranks that take the same steps: remove pace="own" or join, so that they divide '
                "each batch by their speeds"
            )
        self.use_stateful_dataloader = accelerator.use_stateful_dataloader
        if self.use_stateful_dataloader and not hasattr(prepared, "state_dict"):
            raise UsageError(
                "use_stateful_dataloader cannot add a state to a prepared loader: give optimizer.prepare() a "
                "StatefulDataLoader of torchdata"
            )
        self._prepared = prepared
        # It shares its samplers with the prepared loader, so the seeds and epochs that it sets apply to both.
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
        self._held = Held(None, Part(1, 1))

    def __iter__(self) -> Iterator[Any]:
        whole = self._whole
        whole.set_epoch(whole.iteration)
        whole.gradient_state._add_dataloader(self)
        try:
            for held in self._prepared.iterate(self._describe):
                self._held = held
                if self.device is None:
                    yield held.batch
                else:
                    yield send_to_device(held.batch, self.device, non_blocking=self._is_non_blocking)
            whole.iteration += 1
        finally:
            whole.gradient_state._remove_dataloader(self)

    def _describe(self, parts: Iterator[tuple[Part, Any]]) -> Iterator[tuple[Part, Held]]:
        read_state = self._prepared.state_dict if self.use_stateful_dataloader else lambda: None
        return looking_ahead(islice(parts, self._num_skipped, None), read_state)

    @property
    def end_of_dataloader(self) -> bool:
        """Whether the script holds the last batch, after which `accumulate` takes a step."""
        return self._held.is_last

    def without_first(self, num_batches: int) -> AcceleratedLoader:
        """Returns a loader that skips some batches, if possible without loading them."""
        rest = copy(self)
        rest._whole = skip_first_batches(self._whole, num_batches)
        if reads_whole_batches(self._prepared.original):
            rest._num_skipped += num_batches
        else:
            rest._prepared = DividedLoader(rest._whole.base_dataloader, self._prepared.loop)
        return rest

    def gather(self, tensors: Any) -> Any:
        """Concatenates the ranks' tensors, whose lengths differ as their parts do."""
        part = self._held.part
        coordinator = self._prepared.loop.worker.coordinator

        def gather_one(tensor: torch.Tensor) -> torch.Tensor:
            own: torch.Tensor = torch.atleast_1d(tensor.detach())
            is_of_batch = part.num_copies == 1 or tensor.shape[:1] == (part.num_rows,)
            if part.num_rows == part.rows_of_batch and is_of_batch:
                return own
            return torch.cat(gather(coordinator, "accelerator.gather()", own))

        return recursively_apply(gather_one, tensors, error_on_other_type=True)

    def state_dict(self) -> Any:
        if self._held.loader_state is None:
            return self._prepared.state_dict()
        return {**self._held.loader_state, "_iterator_finished": self._held.is_last}

    def load_state_dict(self, state: Any) -> None:
        self._prepared.load_state_dict(state)
        self._held = Held(None, Part(1, 1))

    def __len__(self) -> int:
        return len(self._whole)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_whole"), name)
