"""The base class of algorithms that average their weights in a sequence of all-reduces, blocking or not.

Each message holds the weights, or one fragment of them, followed by the counters of `counted_rounds.py`. The algorithm
decides when an all-reduce starts, when its result is applied, and how the result changes the weights.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import compress
from typing import Any, Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.local_update import trained_by
from pushreduce.algorithms.components.control_counters import ControlCounters, CountedMessage
from pushreduce.algorithms.families.counted_rounds import CountedRounds, InFlight
from pushreduce.algorithms.families.fragments import Fragment, MessageMemory, decaying_in, layout_of
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.compression.compressors import Compressor, load_states, states_of
from pushreduce.compression.differences import CompressedWeights
from pushreduce.compression.setting import Compression


class WeightAveraging(CountedRounds):
    """One worker of a weight-averaging algorithm.

    Round t averages fragment t mod `num_fragments`. `_send` starts a round and `_synchronise` completes it, and several
    rounds may be in flight. It needs extra memory for the fragments in flight, twice that with `keeps_sent`, and two
    payloads with compression.

    The two methods record these events, where the fragment is the elements a to b - 1 of the weights:

        {"event": "post", "round": t, "first": a, "end": b, "learning_rate": eta, "rounded": r}    eta = 0 in `finish()`
        {"event": "apply", "round": t}

    With compression, r says whether the round is compressed, and a fragment's first "post" has "parameters", a list of
    [index, *shape] for the parameters in the fragment. It also has "decaying" and "keeps_zeros", and any "post" may
    have "unchanged" (see `CompressedMean` in `oracles/compressed.py`).

    Args:
        num_fragments: see `FlatParameters.fragment_ends`.
        max_in_flight: the largest number of rounds in flight. The default is one for each fragment.
        keeps_sent: whether the sent weights remain available beside the mean. Otherwise the mean overwrites them.
        compression: see `compression/differences.py`. Without `keeps_residual`, messages are not compressed while ranks
            finish, so that no residual remains. Nor are the first ones afterwards.
        keeps_residual: whether all messages are compressed instead, and the residual is part of the state. The
            subclass then has to set `common` of each fragment to weights that all workers know.
        seed: see `compressor_for`.
        counts_senders: see `compressor_for`.
        alone_is_mean: whether `_apply_mean` has no effect with a single worker. If so, a single worker neither copies
            its weights nor calls that method.

    See `CountedRounds` and `Algorithm` for the other arguments.

    Raises:
        ValueError: if there are fewer weights than fragments.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        *,
        num_fragments: int = 1,
        rounds_per_step: float = 1.0,
        keeps_sent: bool = True,
        compression: Compression | None = None,
        seed: int = 0,
        alone_is_mean: bool = True,
        keeps_residual: bool = False,
        counts_senders: bool = False,
        max_in_flight: int | None = None,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, rounds_per_step=rounds_per_step, **shared)
        self._is_own_mean = communicator.size == 1 and alone_is_mean  # If so, only counters are sent.
        compression = compression or Compression()
        self._is_compressed = not compression.is_none and communicator.size > 1
        self._keeps_residual = keeps_residual and self._is_compressed
        self._keeps_sent = keeps_sent
        ends = self.parameters.fragment_ends(num_fragments)
        self._num_fragments = num_fragments
        self._max_in_flight = min(max_in_flight or num_fragments, num_fragments)
        num_slots = num_fragments if self._is_own_mean else self._max_in_flight
        self._memory = memory = MessageMemory(self.parameters, ends, num_slots, 1 + self._keeps_sent)
        self._fragments = [Fragment(first, *memory.of_round(i)) for i, first in enumerate(ends[:-1])]
        if self._is_own_mean:
            for fragment in self._fragments:
                tails = [tensor[fragment.num_elements :] for tensor in (fragment.message, fragment.result)]
                fragment.counted = CountedMessage(tails[0], ControlCounters.LENGTH, tails[1])
        if self._is_compressed:
            self._common = self.parameters.new_payload()
            common = self._common.split([fragment.num_elements for fragment in self._fragments])
            for fragment, its_common in zip(self._fragments, common, strict=True):
                layout = self._layout_of(fragment)
                fragment.compressed = CompressedWeights(
                    communicator,
                    compression,
                    layout,
                    its_common,
                    seed=seed,
                    late_reads=self._late_reads,
                    counts_senders=counts_senders,
                    decaying=decaying_in(layout, self.parameters, optimizer)
                    if "bit" in compression.name
                    else (),
                )
                fragment.compressed.full_precision = not keeps_residual
        self._reset_common()

    def _layout_of(self, fragment: Fragment) -> dict[int, torch.Tensor]:
        return layout_of(self.parameters, fragment.mean, fragment.first)

    @abstractmethod
    def _apply_mean(self, fragment: Fragment) -> None:
        """Applies the mean of all ranks' messages to the weights, which may have moved since they were sent.

        `progress` and `_mean_learning_rate` already include this round. The method may overwrite the fragment's memory.
        """

    def _take_snapshot(self, fragment: Fragment) -> None:
        """Copies this worker's weights into the message: s <- x."""
        self.parameters.copy_to(fragment.sent, fragment.first)

    def _unchanged_in(self, fragment: Fragment, indices: Iterable[int]) -> list[int]:
        """Returns which of these parameters have a snapshot at c. Their residuals wait, or a frozen layer would move.

        Comparing waits for a GPU, so it is done only for parameters that the last step did not train.
        """
        trained = trained_by(self.optimizer)
        compressed = fragment.compressed
        assert compressed is not None
        sent, common = (compressed.compressor.views(tensor) for tensor in (fragment.sent, compressed.common))
        are_equal = {
            index: (sent[index] == common[index].to(parameter.dtype)).all()
            for index in indices
            if (parameter := self.parameters.parameters[index]) not in trained
        }
        return list(compress(are_equal, torch.stack(list(are_equal.values())).tolist())) if are_equal else []

    def _send(self, *, finishing: bool = False) -> None:
        """Starts the all-reduce of the next fragment, with counters for this rank's progress since its last message."""
        number = self._round + len(self._in_flight)
        index = number % len(self._fragments)
        fragment = self._fragments[index]
        assert len(self._in_flight) < self._max_in_flight, "the round's memory is still in use"
        if self._memory.is_shared:
            fragment.use_memory(*self._memory.of_round(number))
        with self._timed("communication_seconds"):
            self._leave_drain(is_stepping=True)
            if not self._is_own_mean:
                self._take_snapshot(fragment)
            if fragment.compressed is not None:
                fragment.compressed.num_steps = self._num_steps - fragment.sent_at_step
            fragment.sent_at_step = self._num_steps
            counters = self._own_counters(finishing=finishing)
            counters.write_to(fragment.counted.counters)
            message = fragment.counted.counters if self._is_own_mean else fragment.message
            num_bytes = fragment.compressed.num_bytes(message) if fragment.compressed else message.nbytes
            name = self._name(f"weights.{index}")
            # Small messages go first, so that they can be fused.
            others = self._send_beside(fragment, name, finishing=finishing)
            handle = fragment.counted.start(self.communicator, name, fragment.compressed)
            if others:
                handle = CombinedHandle([handle, *others], handle.wait)
        self._in_flight.append(InFlight(handle, counters.samples, counters.learning_rate))
        end = fragment.first + fragment.num_elements
        compressed = fragment.compressed is not None and not fragment.compressed.full_precision
        facts: dict[str, Any] = {"learning_rate": counters.learning_rate, "rounded": compressed}
        if fragment.compressed is not None and fragment.compressed.unchanged:
            facts["unchanged"] = list(fragment.compressed.unchanged)
        if number == index:
            facts |= self._describe(fragment)
        self._record("post", round=number, first=fragment.first, end=end, **facts)
        self.stats.messages += 1
        self.stats.bytes_sent += num_bytes

    def _send_beside(self, fragment: Fragment, name: str, *, finishing: bool) -> list[Handle]:
        """Starts any further all-reduces that must be done before `_apply_mean`."""
        return []

    def _describe(self, fragment: Fragment) -> dict[str, Any]:
        """Returns the further entries of a fragment's first "post" event."""
        if fragment.compressed is None:
            return {}
        return {
            "parameters": [[i, *view.shape] for i, view in self._layout_of(fragment).items()],
            "decaying": list(fragment.compressed.decaying),
            "keeps_zeros": True,
        }

    def _receive_mean(self) -> bool:
        """Reads the counters of the oldest all-reduce and calls `_apply_mean`. Returns as `_synchronise` does."""
        oldest = self._in_flight.popleft()
        size = self.communicator.size
        fragment = self._fragments[self._round % len(self._fragments)]
        with self._timed("communication_seconds"), torch.no_grad():
            totals = ControlCounters.sum_from(fragment.counted.mean_counters, size)
            self._apply_counters(totals, oldest.own_samples, oldest.learning_rate, self._round)
            if not self._is_own_mean:
                self._apply_mean(fragment)
        checksums_differ = self._end_round()
        is_complete = True
        if (compressed := fragment.compressed) is not None and self._keeps_residual:
            # If the ranks have started from different weights, only an exact mean gives them a common one again.
            is_complete = not checksums_differ
            compressed.full_precision = checksums_differ
        elif compressed is not None:
            is_complete = compressed.full_precision
            compressed.full_precision = totals.finishing > 0
        return is_complete and totals.finishing == size

    def _end_at_common(self) -> None:
        """Removes the rounding errors by which compressed workers differ after `_finish`, if they adopt the mean."""
        for fragment in self._fragments:
            if fragment.compressed is not None and not self._was_still_drained:
                self.parameters.copy_from(fragment.compressed.common, fragment.first)

    def _reset_common(self) -> None:
        """Takes the weights as the last mean. The next message is uncompressed, or the subclass sets it again."""
        for fragment in self._fragments:
            if fragment.compressed is not None:
                self.parameters.copy_to(fragment.compressed.common, fragment.first)

    def _workers_are_equal(self) -> bool:
        """Returns whether the consensus needs no average, which would send the whole model uncompressed."""
        return len(set(self.communicator.allgather(self.parameters.checksum()))) == 1

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        assert not self._in_flight  # The payloads' memory must be free.
        are_equal = self._workers_are_equal()
        own = self._keep_own_weights()
        for index, fragment in enumerate(() if are_equal else self._fragments):
            self.parameters.copy_to(fragment.sent, fragment.first)
            out = fragment.mean if fragment.result is not fragment.message else None
            name = self._name(f"consensus.weights.{index}")
            self.parameters.copy_from(self.communicator.average(fragment.sent, name, out=out), fragment.first)
        try:
            yield
        finally:
            for first, weights in own.items():
                self.parameters.copy_from(weights, first)

    def _keep_own_weights(self) -> dict[int, torch.Tensor]:
        """Returns the present weights in parts, by their first elements, without taking more of a GPU's memory."""
        flat = self.parameters
        parts = {fragment.first: fragment.sent for fragment in self._fragments}
        if self._memory.is_shared:
            parts = {0: torch.empty(flat.num_elements, dtype=flat.payload_dtype, device="cpu")}
        for first, part in parts.items():
            flat.copy_to(part, first)
        return parts

    def discard_state(self) -> None:
        self._fragments = []
        del self._memory
        self._common = torch.empty(0, device="cpu")

    def _state(self) -> dict[str, Any]:
        """Returns the round and any low-rank bases. `finish()` has left no residual, except with `keeps_residual`."""
        state: dict[str, Any] = {"round": self._round}
        if self._keeps_residual:
            state |= states_of(self._compressors)
        elif self._is_compressed:
            state["bases"] = states_of(self._compressors)["bases"]
        return state

    def _restore(self, state: dict[str, Any]) -> None:
        self._round = state["round"]
        self._is_drained = self.communicator.size > 1
        load_states(self._compressors, state)
        self._reset_common()
        for fragment in self._fragments:
            fragment.sent_at_step = state["num_steps"]

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._reset_common()
        if self._keeps_residual:
            load_states(self._compressors, {})

    @property
    def _compressors(self) -> list[Compressor]:
        return [
            fragment.compressed.compressor for fragment in self._fragments if fragment.compressed is not None
        ]
