"""IsoLoCo's outer gradient, in which all singular values of a matrix are replaced by their mean.

Averaging keeps the few directions on which the workers agree, and shrinks all others. Equal singular values undo that.

With d = U S V^T, the result is mean(S) U V^T. A Newton-Schulz iteration approximates U V^T with matrix products alone,
so it does not wait for a GPU. Unlike an SVD, it does not inflate directions that hold only rounding errors: singular
values below about 1/1000 of the Frobenius norm stay in proportion.
"""

from __future__ import annotations

import torch

_COEFFICIENTS = ((3.4445, -4.7750, 2.0315),) * 5 + ((15 / 8, -10 / 8, 3 / 8),) * 2
"""The coefficients (a, b, c) of each Newton-Schulz step.

Each step maps a singular value s to a s + b s^3 + c s^5. Muon's steps raise small values quickly, to between 0.68 and
1.2, and the last two converge to 1.
"""


def make_isotropic(matrix: torch.Tensor) -> None:
    """Replaces the singular values of a float32 or float64 `matrix` [rows, columns] by their mean, in place."""
    wide = matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T
    with torch.autocast(matrix.device.type, enabled=False):
        polar = wide / torch.linalg.vector_norm(wide).clamp(min=torch.finfo(wide.dtype).tiny)
        for a, b, c in _COEFFICIENTS:
            gram = polar @ polar.T
            polar = torch.addmm(polar, torch.addmm(gram, gram, gram, beta=b, alpha=c), polar, beta=a)
        wide.copy_(polar * ((polar * wide).sum() / len(wide)))  # That sum is the sum of the singular values.
