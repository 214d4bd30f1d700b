"""Whitens an outer gradient: in each block of a matrix, the large singular values become about equal.

Local steps soon reach the minimum along an update's few largest directions, so outer momentum overshoots there. The
mean also shrinks all other directions, because the workers agree less on them. Whitening corrects both, as IsoLoCo's
step does (`isotropic.py`). Each block keeps its norm, so an update of low rank, as in fine-tuning, does not vanish.

A block B is scaled to norm 1, and multiplied by a rational approximation of (B B^T)^(-1/2):

    sum_t t (B B^T + t^2 I)^-1,    which maps a singular value s to  sum_t s t / (s^2 + t^2)

That is nearly constant between the two values of t, and proportional to s below them. A third, smaller t would inflate
the noise of quantisation. Because blocks have a limited height, the work per weight does not grow with a model's width.
"""

from __future__ import annotations

import torch

_MAX_BLOCK_ROWS = 128
_SHIFTS = (1 / 2, 1 / 14)
_BATCH_ELEMENTS = 1 << 22
"""Blocks are whitened together up to this size, which bounds the memory of the intermediate results."""


def whiten(matrix: torch.Tensor, device: torch.device) -> None:
    """Whitens a float32 or float64 `matrix` [rows, columns] in place. The arithmetic runs on `device`."""
    wide = matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T
    num_blocks = -(-len(wide) // _MAX_BLOCK_ROWS)
    height, num_taller = divmod(len(wide), num_blocks)
    boundary = num_taller * (height + 1)
    for rows, its_height in ((wide[:boundary], height + 1), (wide[boundary:], height)):
        if len(rows) > 0:
            blocks = rows.unflatten(0, (-1, its_height))
            for batch in blocks.split(max(1, _BATCH_ELEMENTS // blocks[0].numel())):
                batch.copy_(_whitened(batch.to(device)))


def _whitened(blocks: torch.Tensor) -> torch.Tensor:
    with torch.autocast(blocks.device.type, enabled=False):
        norms = _norms(blocks)
        unit = blocks / norms
        gram = unit @ unit.mT
        identity = torch.eye(gram.shape[-1], dtype=gram.dtype, device=gram.device)
        # Unlike `inv`, this does not wait for a GPU. The matrices are positive definite, so it cannot fail.
        inverses = torch.linalg.inv_ex(
            torch.stack([(gram / t).add_(identity, alpha=t) for t in _SHIFTS])
        ).inverse
        white = inverses.sum(0) @ unit
        return white.mul_(norms / _norms(white))


def _norms(blocks: torch.Tensor) -> torch.Tensor:
    """Returns each block's norm [blocks, 1, 1], but at least the size below which its squares would underflow."""
    smallest = torch.finfo(blocks.dtype).tiny ** 0.4
    return torch.linalg.vector_norm(blocks, dim=(1, 2), keepdim=True).clamp_(min=smallest)
