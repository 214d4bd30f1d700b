"""The trainable parameters of a model as one flat buffer that they alias.

Owns the memory layout; knows nothing of communication. A payload is a one-dimensional tensor that holds a copy of all
parameters, in a type wide enough to average in: float64 if any parameter is float64, else float32 (bfloat16 and
float16 models are averaged in float32). A fragment of a payload holds those from an element on.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate

import torch
from torch import nn

_PIECE_ELEMENTS = 1 << 20


class FlatParameters:
    """Moves parameters into flat buffers, one a dtype, and makes the parameters views of them.

    Tied parameters are held once, frozen ones (`requires_grad` False) not at all. Parameter objects keep their
    identity, so optimizers made before stay valid; the model must not be moved to another device afterwards.

    Args:
        parameters: as from `model.parameters()`.

    Raises:
        ValueError: nothing to train, parameters on several devices or on none, of a type that is not floating point,
            or two in the same memory.
    """

    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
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
            raise ValueError(
                "the parameters have no memory yet (device meta): give them some, and values, first"
            )
        addresses = [p.data_ptr() for p in self.parameters if p.numel() > 0]
        if len(set(addresses)) < len(addresses):
            raise ValueError(
                "two parameters lie in the same memory, and would come apart: tie them as one (b.weight = a.weight)"
            )
        dtypes = list(dict.fromkeys(p.dtype for p in self.parameters))
        if not all(dtype.is_floating_point for dtype in dtypes):
            raise ValueError(f"parameters must be floating point, got {dtypes}: convert the model")
        self.payload_dtype = torch.float64 if torch.float64 in dtypes else torch.float32
        self._buffers = [_alias([p for p in self.parameters if p.dtype == dtype]) for dtype in dtypes]
        self.num_elements = sum(buffer.numel() for buffer in self._buffers)
        self._note_places()

    def _note_places(self) -> None:
        self._views = [p.data for p in self.parameters]
        self.addresses = [p.data_ptr() for p in self.parameters]
        """Where each parameter lies. One that lies elsewhere has left the buffers: someone replaced its `.data`."""

    def reclaim(self) -> bool:
        """Moves parameters whose `.data` was replaced back into the buffers, with their new values.

        A parameter stays outside if its shape, type or device has changed, or if someone still holds its old memory,
        which may be a backup.

        Returns:
            Whether any parameter was moved.
        """
        if list(map(torch.Tensor.data_ptr, self.parameters)) == self.addresses:
            return False
        has_moved = False
        for parameter, view in zip(self.parameters, self._views, strict=True):
            fits = (parameter.shape, parameter.dtype, parameter.device) == (
                view.shape,
                view.dtype,
                view.device,
            )
            # The two users of the storage are the view and the Python object that is made to ask.
            if fits and torch._C._storage_Use_Count(view.untyped_storage()._cdata) <= 2:
                parameter.data = view.copy_(parameter.data)
                has_moved = True
        return has_moved

    @property
    def buffers(self) -> list[torch.Tensor]:
        """The memory that the parameters alias, one buffer [elements] a dtype."""
        return list(self._buffers)

    def move_to(self, buffers: Sequence[torch.Tensor]) -> None:
        """Moves the parameters into other memory, which they alias from then on; `buffers` are like the own ones."""
        for ours, theirs in zip(self._buffers, buffers, strict=True):
            theirs.copy_(ours)
            offset = 0
            for parameter in self.parameters:
                if parameter.dtype == ours.dtype:
                    parameter.data = _view(theirs, offset, parameter)
                    offset += parameter.numel()
        self._buffers = list(buffers)
        self._note_places()

    @contextmanager
    def redirected_to(self, payload: torch.Tensor) -> Iterator[None]:
        """Inside it, all methods read and write `payload` [num_elements], and the model's parameters stay unchanged."""
        buffers, self._buffers = self._buffers, [payload]
        try:
            yield
        finally:
            self._buffers = buffers

    def new_payload(self, num_extra: int = 0) -> torch.Tensor:
        """An uninitialised payload [num_elements + num_extra]."""
        return torch.empty(self.num_elements + num_extra, dtype=self.payload_dtype, device=self.device)

    def new_host_payload(self) -> torch.Tensor:
        """An uninitialised payload [num_elements] in the processor's memory, pinned if they are on a GPU."""
        pinned = self.device.type == "cuda"
        return torch.empty(self.num_elements, dtype=self.payload_dtype, pin_memory=pinned)

    def fragment_ends(self, num_fragments: int) -> list[int]:
        """Where nearly equal fragments end, in elements, and 0 before them.

        They are of whole parameters, or where those are too few, as equal as can be.

        Raises:
            ValueError: there are fewer elements than fragments.
        """
        if num_fragments > self.num_elements:
            raise ValueError(
                f"{self.num_elements} weights cannot be {num_fragments} fragments: ask for fewer"
            )
        if num_fragments > len(self.parameters):
            return [self.num_elements * number // num_fragments for number in range(num_fragments + 1)]
        in_order = [p for buffer in self._buffers for p in self.parameters if p.dtype == buffer.dtype]
        ends = list(accumulate((p.numel() for p in in_order), initial=0))
        chosen = [0]
        for number in range(1, num_fragments):
            num_left = num_fragments - number
            candidates = range(chosen[-1] + 1, len(ends) - num_left)
            goal = self.num_elements * number / num_fragments
            chosen.append(min(candidates, key=lambda index: abs(ends[index] - goal)))
        return [ends[index] for index in chosen] + [self.num_elements]

    def copy_to(self, payload: torch.Tensor, first: int = 0) -> None:
        """Writes all parameters from element `first` on into `payload`, as many as it takes."""
        for buffer, part in self._parts(payload, first):
            part.copy_(buffer)

    def copy_from(self, payload: torch.Tensor, first: int = 0, *, divisor: float = 1.0) -> None:
        """Overwrites all parameters from element `first` on with `payload`, divided by `divisor`."""
        for buffer, part in self._parts(payload, first):
            if divisor == 1.0:
                buffer.copy_(part)
            else:
                torch.div(part, divisor, out=buffer)

    def add_to(self, payload: torch.Tensor, *, alpha: float = 1.0) -> None:
        """Adds alpha x all parameters to the first `num_elements` of `payload`."""
        for buffer, part in self._parts(payload):
            part.add_(buffer, alpha=alpha)

    def add_(self, payload: torch.Tensor, first: int = 0, *, alpha: float = 1.0) -> None:
        """Adds alpha x `payload` to the parameters from element `first` on, computed in the wider type."""
        for buffer, part in self._parts(payload, first):
            buffer.add_(part, alpha=alpha)

    def subtract_as_written(self, payload: torch.Tensor, *, divisor: float) -> None:
        """Subtracts from `payload` the values that `copy_from(payload, divisor=divisor)` would write, as rounded."""
        for ours, theirs in self._pieces(payload):
            theirs.sub_((theirs / divisor).to(ours.dtype))

    def add_changes_to(self, payload: torch.Tensor, *, divisor: float) -> None:
        """Adds to `payload` how far the parameters have moved since `copy_from(payload, divisor=divisor)`."""
        for ours, theirs in self._pieces(payload):
            theirs.add_(ours.to(theirs.dtype) - (theirs / divisor).to(ours.dtype))

    def checksum(self) -> int:
        """A number that changes with the bits of any parameter."""
        integers = {2: torch.int16, 4: torch.int32, 8: torch.int64}
        sums = [
            piece.view(integers.get(piece.element_size(), torch.uint8)).sum()
            for buffer in self._buffers
            for piece in buffer.split(_PIECE_ELEMENTS)
        ]
        return hash(tuple(torch.stack(sums).tolist()))

    def swap(self, payload: torch.Tensor) -> None:
        """Exchanges the parameters with the first `num_elements` of `payload`, in pieces that take no memory."""
        for ours, theirs in self._pieces(payload):
            kept = ours.clone()
            ours.copy_(theirs)
            theirs.copy_(kept)

    def are_finite(self) -> bool:
        """Whether no parameter is NaN or infinite."""
        return all(
            bool(piece.isfinite().all())
            for buffer in self._buffers
            for piece in buffer.split(_PIECE_ELEMENTS)
        )

    def squared_distance(self, payload: torch.Tensor, first: int = 0) -> float:
        """||payload - parameters from element `first` on||^2, accumulated in float64."""
        square = 0.0
        for ours, theirs in self._pieces(payload, first):
            difference = theirs - ours  # torch makes a float64 copy of what it sums, too
            square += float(torch.linalg.vector_norm(difference, dtype=torch.float64)) ** 2
        return square

    def _pieces(self, payload: torch.Tensor, first: int = 0) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        """`_parts` in pieces, so that temporary results take little memory."""
        for buffer, part in self._parts(payload, first):
            yield from zip(buffer.split(_PIECE_ELEMENTS), part.split(_PIECE_ELEMENTS), strict=True)

    def _parts(self, payload: torch.Tensor, first: int = 0) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        """The parts of the buffers that `payload` holds, which may be longer than what is left from `first` on."""
        begin = 0  # of the buffer, among all elements
        end = min(first + payload.numel(), self.num_elements)
        for buffer in self._buffers:
            own = slice(max(first - begin, 0), max(min(end - begin, buffer.numel()), 0))
            if own.start < own.stop:
                yield buffer[own], payload[begin + own.start - first : begin + own.stop - first]
            begin += buffer.numel()


def _alias(parameters: list[nn.Parameter]) -> torch.Tensor:
    """One buffer for parameters of one dtype, each moved into it with its strides (channels_last included)."""
    first = parameters[0]
    buffer = torch.empty(sum(p.numel() for p in parameters), dtype=first.dtype, device=first.device)
    offset = 0
    for parameter in parameters:
        # preserve_format is the layout of a copy: dense, and the parameter's own strides wherever those are dense.
        layout = torch.empty_like(parameter, memory_format=torch.preserve_format, device="meta")
        view = _view(buffer, offset, layout)
        view.copy_(parameter.data)
        parameter.data = view
        offset += parameter.numel()
    return buffer


def _view(buffer: torch.Tensor, offset: int, layout: torch.Tensor) -> torch.Tensor:
    """The elements of `buffer` from `offset` on, with the size and the dense strides of `layout`.

    The view has a storage object of its own over the same memory. Savers such as safetensors take tensors that share a
    storage object for tied weights, and drop all but one.
    """
    part = buffer[offset : offset + layout.numel()]
    with torch.cuda.device_of(part):  # DLPack exports only from the current GPU
        own = torch.from_dlpack(part) if part.numel() > 0 else part.clone()
    return own.as_strided(layout.size(), layout.stride())
