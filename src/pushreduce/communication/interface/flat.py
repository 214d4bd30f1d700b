"""Stores the trainable parameters of a model as views of a flat buffer.

This module defines the memory layout and does not communicate. To be sent, all parameters are copied into a
one-dimensional payload, or a contiguous range of their elements into a fragment. Its dtype is wide enough for
averaging: float64 if any parameter is float64, and otherwise float32 (also for bfloat16 and float16 models).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain
from typing import Protocol

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.communication.interface import pinned_memory

_PIECE_ELEMENTS = 1 << 20
_STAGED_ELEMENTS = 1 << 22
_ALIGNMENT_BYTES = 16
_Allocate = Callable[[int, torch.dtype], torch.Tensor]
_handed_over: list[FlatParameters] = []


def in_cpu_pieces(*tensors: torch.Tensor) -> Iterable[Sequence[torch.Tensor]]:
    """Yields matching pieces of vectors on the CPU. On an accelerator, it yields the whole vectors once.

    Consecutive operations on a piece find it in the cache. Also, a CPU operation on mixed dtypes converts an operand
    into a temporary tensor, which would otherwise be as large as the model.
    """
    if tensors[0].device.type != "cpu":
        return [tensors]
    return zip(*(tensor.split(_PIECE_ELEMENTS) for tensor in tensors), strict=True)


class Source(Protocol):
    """Holds the current weights elsewhere, and writes them into the flat buffers on request."""

    health: torch.Tensor
    """A few numbers that are finite if the weights were so after the optimizer's last step."""

    def fetch(self, elements: slice, *, writes: bool) -> None:
        """Brings a range of the elements up to date. With `writes`, the caller is about to change them."""


class FlatParameters:
    """Moves parameters into flat buffers, and makes the parameters views of those buffers.

    There is one buffer per dtype. On a GPU, a further one begins wherever a parameter would not be aligned to 16 bytes,
    which compiled kernels take for granted. That leaves no gap in a payload, so all devices have the same payloads.

    Tied parameters are stored once, and frozen ones (`requires_grad=False`) are left out. The parameter objects keep
    their identity, so existing optimizers stay valid. The model must not be moved to another device afterwards.

    Args:
        parameters: for example, `model.parameters()`.
        allocate: returns a buffer of a given length and dtype, whose values the parameters then take. By default, they
            keep their own values in new buffers.

    Raises:
        ValueError: if no parameter is trainable, if the parameters are on several devices or on the meta device, if one
            is not floating point, or if two distinct parameters share memory.
    """

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        *,
        allocate: _Allocate | None = None,
        as_on_gpu: bool = False,
    ) -> None:
        self._as_on_gpu = as_on_gpu
        """Whether a CPU has the buffers of a GPU, because it exchanges them with one."""
        self.parameters = list(dict.fromkeys(p for p in parameters if p.requires_grad))
        if not self.parameters:
            raise ValueError("the model has no trainable parameters: set requires_grad on some")
        devices = {p.device for p in self.parameters}
        if len(devices) > 1:
            raise ValueError(
                f"the parameters are on several devices {sorted(map(str, devices))}: move them to one"
            )
        self.device = devices.pop()
        if self.device.type == "meta":
            raise ValueError("the parameters are on the meta device: materialise and initialise them first")
        addresses = [p.data_ptr() for p in self.parameters if p.numel() > 0]
        if len(set(addresses)) < len(addresses):
            raise ValueError(
                "two parameters share the same memory and would be separated: tie them as one (b.weight = a.weight)"
            )
        dtypes = list(dict.fromkeys(p.dtype for p in self.parameters))
        if not all(dtype.is_floating_point for dtype in dtypes):
            raise ValueError(f"parameters must be floating point, got {dtypes}: convert the model")
        self.payload_dtype = torch.float64 if torch.float64 in dtypes else torch.float32
        before = next((flat for flat in _handed_over if flat._holds(self.parameters)), None)
        self.by_buffer = [run for dtype in dtypes for run in self._aligned_runs(dtype)]
        """The parameters in each buffer. Together they are in the order of a payload."""
        self._buffers: list[torch.Tensor] = (
            before.buffers if before else [_alias(members, allocate) for members in self.by_buffer]
        )
        self.computes_on: torch.device = before.computes_on if before else self.device
        """The device that trains these weights. It differs from `device` for the whole copy of a GPU's shards."""
        self.num_elements = sum(buffer.numel() for buffer in self._buffers)
        self._is_borrowed = False  # Memory from `move_to` may be freed by its owner.
        self._source: Source | None = None
        self.last_read: torch.cuda.Event | None = None
        """The event that marks the end of a side stream's reads.

        Whoever writes to buffers in host memory must wait for it.
        """
        self._record_addresses()

    def _aligned_runs(self, dtype: torch.dtype) -> list[list[nn.Parameter]]:
        runs: list[list[nn.Parameter]] = [[]]
        num_bytes = 0
        for parameter in (parameter for parameter in self.parameters if parameter.dtype == dtype):
            if (
                num_bytes % _ALIGNMENT_BYTES
                and parameter.numel() > 0
                and (self._as_on_gpu or self.device.type != "cpu")
            ):
                runs.append([])
                num_bytes = 0
            runs[-1].append(parameter)
            num_bytes += parameter.nbytes
        return runs

    @contextmanager
    def handed_over(self) -> Iterator[None]:
        """Lets a successor with the same parameters keep these buffers, so that the weights are never held twice."""
        _handed_over.append(self)
        try:
            yield
        finally:
            _handed_over.remove(self)
            self._views: list[
                torch.Tensor
            ] = []  # The successor's `reclaim` would take them for a script's backup.

    def _holds(self, parameters: list[nn.Parameter]) -> bool:
        return not self._is_borrowed and [parameter.data_ptr() for parameter in parameters] == self.addresses

    def _record_addresses(self) -> None:
        self._views = [p.data for p in self.parameters]
        self.addresses = [p.data_ptr() for p in self.parameters]
        """The address of each parameter. It differs from `data_ptr()` once the parameter's `.data` is replaced."""

    def reclaim(self) -> bool:
        """Moves parameters whose `.data` was replaced back into the buffers, with their new values.

        A parameter stays outside if its shape, dtype or device has changed, or if another tensor still references its
        old memory, because that tensor may be a backup.

        Returns:
            Whether any parameter was moved.
        """
        if list(map(torch.Tensor.data_ptr, self.parameters)) == self.addresses:
            return False
        has_moved = False
        for parameter, view in zip(self.parameters, self._views, strict=False):
            fits = (parameter.shape, parameter.dtype, parameter.device) == (
                view.shape,
                view.dtype,
                view.device,
            )
            if fits and not torch_private.shares_memory(view):
                parameter.data = view.copy_(parameter.data)
                has_moved = True
        return has_moved

    @property
    def buffers(self) -> list[torch.Tensor]:
        """The flat buffers that the parameters are views of."""
        self._fetch(writes=True)
        return list(self._buffers)

    @property
    def health(self) -> list[torch.Tensor]:
        """Tensors that are finite if the parameters are. Unlike `buffers`, they are never fetched from a `Source`."""
        return self._buffers if self._source is None else [self._source.health]

    @contextmanager
    def fetched_from(self, source: Source | None) -> Iterator[None]:
        """Makes all methods ask `source` for the elements that they use, within the context."""
        before = self._source
        self._source = source
        try:
            yield
        finally:
            self._source = before

    def _fetch(self, elements: slice | None = None, *, writes: bool = False) -> None:
        if self._source is not None:
            self._source.fetch(elements or slice(0, self.num_elements), writes=writes)

    def move_to(self, buffers: Sequence[torch.Tensor]) -> None:
        """Moves the parameters into `buffers`, which must have the sizes and dtypes of the current buffers."""
        for ours, theirs, parameters in zip(self._buffers, buffers, self.by_buffer, strict=True):
            theirs.copy_(ours)
            offset = 0
            for parameter in parameters:
                parameter.data = _view(theirs, offset, parameter)
                offset += parameter.numel()
        self._buffers = list(buffers)
        self._is_borrowed = True
        self._record_addresses()

    @contextmanager
    def redirected_to(self, payload: torch.Tensor) -> Iterator[None]:
        """Makes all methods read and write `payload` [num_elements] in place of the parameters, within the context."""
        buffers = self._buffers
        self._buffers = [payload]
        try:
            with self.fetched_from(None):
                yield
        finally:
            self._buffers = buffers

    def new_payload(self, num_extra: int = 0) -> torch.Tensor:
        """Allocates an uninitialised payload [num_elements + num_extra]."""
        return torch.empty(self.num_elements + num_extra, dtype=self.payload_dtype, device=self.device)

    def new_host_payload(self) -> torch.Tensor:
        """Allocates an uninitialised payload [num_elements] on the CPU, pinned if the parameters are on a GPU."""
        if self.device.type == "cuda":
            return pinned_memory.empty([self.num_elements], self.payload_dtype)
        return torch.empty(self.num_elements, dtype=self.payload_dtype, device="cpu")

    def host_copies(self) -> list[torch.Tensor]:
        """Returns a copy of each buffer in host memory, because a GPU may have no room for one."""
        self._fetch()
        return [buffer.to("cpu", copy=True) for buffer in self._buffers]

    def restore(self, copies: Sequence[torch.Tensor]) -> None:
        """Overwrites the parameters with a result of `host_copies`. It does nothing if there are no copies."""
        for buffer, values in zip(self.buffers, copies, strict=False):
            buffer.copy_(values)

    def fragment_ends(self, num_fragments: int) -> list[int]:
        """Returns the offsets that split the elements into fragments. See the function `fragment_ends`."""
        return fragment_ends([parameter.numel() for parameter in chain(*self.by_buffer)], num_fragments)

    def row_ends(self, num_fragments: int) -> list[int]:
        """Returns the offsets of nearly equal fragments of whole rows. With too few rows, there are fewer fragments."""
        ends = {0, self.num_elements}
        goals = [self.num_elements * number // num_fragments for number in range(1, num_fragments)]
        for _, parameter, first in self.places():
            row = row_elements(parameter)
            end = first + parameter.numel()
            ends.update(first + round((goal - first) / row) * row for goal in goals if first <= goal < end)
        return sorted(ends)

    def places(self) -> Iterator[tuple[int, nn.Parameter, int]]:
        """Yields (index, parameter, offset of its first element) for each parameter, in the order of a payload."""
        index_of = {parameter: index for index, parameter in enumerate(self.parameters)}
        first = 0
        for parameter in chain(*self.by_buffer):
            yield index_of[parameter], parameter, first
            first += parameter.numel()

    def slices(self, elements: slice, *, writes: bool = False) -> list[torch.Tensor]:
        """Returns the parts of the buffers that hold a range of the elements. To change them, pass `writes`."""
        self._fetch(elements, writes=writes)
        firsts = accumulate(map(len, self._buffers), initial=0)
        return [
            buffer[max(elements.start - first, 0) : elements.stop - first]
            for buffer, first in zip(self._buffers, firsts, strict=False)
            if elements.start < first + len(buffer) and first < elements.stop
        ]

    def copy_to(self, payload: torch.Tensor, first: int = 0) -> None:
        """Copies the parameters into `payload`, starting at element `first`, until either of them ends."""
        for buffer, part in self._parts(payload, first):
            part.copy_(buffer)

    def copy_from(self, payload: torch.Tensor, first: int = 0, *, divisor: float = 1.0) -> None:
        """Overwrites the parameters with `payload / divisor`, starting at element `first`."""
        for buffer, part in self._parts(payload, first, writes=True):
            if divisor == 1.0:
                buffer.copy_(part)
            else:
                torch.div(part, divisor, out=buffer)

    def add_to(self, payload: torch.Tensor, *, alpha: float = 1.0) -> None:
        """Adds `alpha` times the parameters to the first `num_elements` elements of `payload`."""
        for buffer, part in self._parts(payload):
            part.add_(buffer, alpha=alpha)

    def add_(self, payload: torch.Tensor, first: int = 0, *, alpha: float = 1.0) -> None:
        """Adds `alpha * payload` to the parameters, starting at element `first`. It computes in the wider dtype."""
        for buffer, part in self._parts(payload, first, writes=True):
            buffer.add_(part.to(buffer.device), alpha=alpha)

    def add_step_to(self, payload: torch.Tensor, *, divisor: float) -> None:
        """Subtracts from `payload` what `copy_from(payload, divisor=divisor)` wrote, and then adds the parameters.

        In this order, the result equals the parameters if the divisor is 1. `add_changes_to` is exact if they have not
        changed.
        """
        for ours, theirs in self._parts(payload):
            is_same_dtype = ours.dtype == theirs.dtype
            if is_same_dtype and divisor == 1.0:
                torch.add(ours, theirs, alpha=0.0, out=theirs)  # A copy would hide a non-finite value.
            elif is_same_dtype and self.device.type == "cpu":  # There, addcdiv rounds exactly as div does.
                by = theirs.new_full((), divisor)
                for own, piece in in_cpu_pieces(ours, theirs):
                    piece.addcdiv_(piece, by, value=-1).add_(own)
            else:
                for own, piece in zip(
                    ours.split(_PIECE_ELEMENTS), theirs.split(_PIECE_ELEMENTS), strict=True
                ):
                    piece.sub_((piece / divisor).to(own.dtype)).add_(own)

    def add_changes_to(self, payload: torch.Tensor, *, divisor: float) -> None:
        """Adds to `payload` the change of the parameters since `copy_from(payload, divisor=divisor)`."""
        for ours, theirs in self._pieces(payload):
            theirs.add_(ours.to(theirs.dtype) - (theirs / divisor).to(ours.dtype))

    def checksum(self) -> int:
        """Returns a checksum of the bits of all parameters."""
        integers = {2: torch.int16, 4: torch.int32, 8: torch.int64}
        # In a plain sum, rounding errors in different places would look the same.
        factors = torch.arange(
            1, 2 * min(self.num_elements, _PIECE_ELEMENTS) + 2, 2, device=self.device
        ).pow_(3)
        sums = []
        # The pieces have a fixed length, because the buffers end elsewhere on other devices.
        for first in range(0, self.num_elements, _PIECE_ELEMENTS):
            parts = self.slices(slice(first, first + _PIECE_ELEMENTS))
            bits = [part.view(integers.get(part.element_size(), torch.uint8)) for part in parts]
            sums.append((torch.cat(bits) * factors[: sum(map(len, bits))]).sum())
        return hash(tuple(torch.stack(sums).tolist()))

    def swap(self, payload: torch.Tensor) -> None:
        """Swaps the parameters with the first `num_elements` elements of `payload`, in pieces to save memory."""
        self._fetch(writes=True)
        for ours, theirs in self._pieces(payload):
            kept = ours.clone()
            ours.copy_(theirs)
            theirs.copy_(kept)

    @contextmanager
    def standing_in(self, payload: torch.Tensor) -> Iterator[None]:
        """Lets the model compute with `payload`, without touching the buffers, which others may be reading."""
        own = [parameter.data for parameter in self.parameters]
        try:
            for _, parameter, first in self.places():
                part = payload[first : first + parameter.numel()].to(parameter.device, parameter.dtype)
                parameter.data = part.as_strided(parameter.size(), parameter.stride())
            yield
        finally:
            for parameter, data in zip(self.parameters, own, strict=True):
                parameter.data = data

    def are_finite(self) -> bool:
        """Returns whether no parameter is NaN or infinite."""
        self._fetch()
        return all(
            bool(piece.isfinite().all())
            for buffer in self._buffers
            for piece in buffer.split(_PIECE_ELEMENTS)
        )

    def squared_distance(self, payload: torch.Tensor) -> float:
        """Returns ||payload - parameters||^2, accumulated in float64."""
        return sum(norm**2 for norm in self.partial_distances(payload).tolist())

    def partial_distances(self, payload: torch.Tensor, first: int = 0) -> torch.Tensor:
        """Returns a short float64 vector on the device whose norm is ||payload - parameters||. It does not wait."""
        # This works in pieces because torch also makes a float64 copy of the values that it sums.
        device = self.device if payload.device.type == "cpu" else payload.device
        norms = [
            torch.linalg.vector_norm(theirs.to(device) - ours.to(device), dtype=torch.float64)
            for ours, theirs in self._pieces(payload, first)
        ]
        return torch.stack(norms) if norms else payload.new_zeros(0, dtype=torch.float64)

    def _pieces(self, payload: torch.Tensor, first: int = 0) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        """Yields the pairs of `_parts` in small pieces, so that temporary tensors need little memory."""
        for buffer, part in self._parts(payload, first):
            yield from zip(buffer.split(_PIECE_ELEMENTS), part.split(_PIECE_ELEMENTS), strict=True)

    def _parts(
        self, payload: torch.Tensor, first: int = 0, *, writes: bool = False
    ) -> Iterable[Sequence[torch.Tensor]]:
        """Yields matching slices of each buffer and of `payload`, which starts at `first` and may be too long."""
        begin = 0  # the offset of the current buffer among all elements
        end = min(first + payload.numel(), self.num_elements)
        self._fetch(slice(first, end), writes=writes)
        for buffer in self._buffers:
            own = slice(max(first - begin, 0), max(min(end - begin, buffer.numel()), 0))
            if own.start < own.stop:
                pair = buffer[own], payload[begin + own.start - first : begin + own.stop - first]
                # The device may have no room for a copy of the whole part.
                if buffer.device != payload.device:
                    yield from zip(*(tensor.split(_STAGED_ELEMENTS) for tensor in pair), strict=True)
                else:
                    yield from [pair] if buffer.dtype == payload.dtype else in_cpu_pieces(*pair)
            begin += buffer.numel()


def _alias(parameters: list[nn.Parameter], allocate: _Allocate | None) -> torch.Tensor:
    """Moves parameters of one dtype into a new buffer and keeps their strides, including channels_last."""
    first = parameters[0]
    length = sum(p.numel() for p in parameters)
    buffer = (
        allocate(length, first.dtype)
        if allocate
        else torch.empty(length, dtype=first.dtype, device=first.device)
    )
    offset = 0
    for parameter in parameters:
        # preserve_format gives a dense layout, which has the parameter's own strides if those are dense.
        layout = torch.empty_like(parameter, memory_format=torch.preserve_format, device="meta")
        view = _view(buffer, offset, layout)
        if allocate is None:
            view.copy_(parameter.data)
        parameter.data = view
        offset += parameter.numel()
    return buffer


def _view(buffer: torch.Tensor, offset: int, layout: torch.Tensor) -> torch.Tensor:
    """Returns a view of `buffer` that starts at `offset` and has the size and dense strides of `layout`.

    The view has its own storage object over the same memory. Otherwise, serialisers such as safetensors would treat the
    tensors that share a storage object as tied weights and save only one of them.
    """
    part = buffer[offset : offset + layout.numel()]
    with torch.cuda.device_of(part):  # DLPack can only export from the current GPU.
        own = torch.from_dlpack(part) if part.numel() > 0 else part.clone()
    return own.as_strided(layout.size(), layout.stride())


def row_elements(tensor: torch.Tensor) -> int:
    """Returns the length of a dense tensor's rows, which are the slices along its outermost dimension in memory."""
    return max(
        (stride for size, stride in zip(tensor.size(), tensor.stride(), strict=True) if size > 1), default=1
    )


def fragment_ends(sizes: Sequence[int], num_fragments: int) -> list[int]:
    """Returns the offsets that split parameters of these sizes into nearly equal fragments, from 0 to their sum.

    Fragments consist of whole parameters. If there are too few parameters for that, the elements are split evenly.

    Raises:
        ValueError: if there are fewer elements than fragments.
    """
    ends = list(accumulate(sizes, initial=0))
    num_elements = ends[-1]
    if num_fragments > num_elements:
        raise ValueError(
            f"{num_elements} weights cannot be split into {num_fragments} fragments: ask for fewer"
        )
    if num_fragments > len(sizes):
        return [num_elements * number // num_fragments for number in range(num_fragments + 1)]
    chosen = [0]
    for number in range(1, num_fragments):
        num_left = num_fragments - number
        candidates = range(chosen[-1] + 1, len(ends) - num_left)
        goal = num_elements * number / num_fragments
        chosen.append(min(candidates, key=lambda index: abs(ends[index] - goal)))
    return [ends[index] for index in chosen] + [num_elements]
