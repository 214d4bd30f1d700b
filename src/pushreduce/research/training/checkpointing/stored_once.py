"""Lets a rank's state store the weights once, although the model and the algorithm each hold them."""

from __future__ import annotations

from typing import Any

import torch

from pushreduce.communication.interface.flat import FlatParameters

_PIECE_ELEMENTS = 1 << 22


def sharing_memory(
    model_state: dict[str, Any], parameters: FlatParameters, algorithm_state: dict[str, Any]
) -> dict[str, Any]:
    """Returns `model_state` with views of the algorithm's copy of the weights, if it has an equal one.

    After a drain, an outer optimizer's weights are those of the model. `torch.save` writes shared memory once.
    """
    buffers = parameters.buffers
    vectors = (
        value
        for value in algorithm_state.values()
        if torch.is_tensor(value) and value.shape == (parameters.num_elements,)
    )
    splits = (vector.split(list(map(len, buffers))) for vector in vectors)
    twins = next((split for split in splits if all(map(_are_equal, split, buffers, strict=True))), None)
    if twins is None:
        return model_state

    def view_of(tensor: Any) -> Any:
        for buffer, twin in zip(buffers, twins, strict=True) if torch.is_tensor(tensor) else ():
            if 0 <= (offset := tensor.data_ptr() - buffer.data_ptr()) < buffer.nbytes:
                return twin.as_strided(
                    tensor.size(), tensor.stride(), twin.storage_offset() + offset // twin.itemsize
                )
        return tensor

    return {name: view_of(tensor) for name, tensor in model_state.items()}


def _are_equal(vector: torch.Tensor, buffer: torch.Tensor) -> bool:
    if vector.dtype != buffer.dtype or not vector.is_contiguous():
        return False
    pieces = zip(vector.split(_PIECE_ELEMENTS), buffer.split(_PIECE_ELEMENTS), strict=True)
    # The vector may be offloaded, so each piece is moved to the buffer's device.
    return all(torch.equal(own.to(weights.device), weights) for own, weights in pieces)
