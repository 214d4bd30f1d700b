"""Labels the phases of a step in the trace of any torch profiler, whether the training loop's or a user's.

Without a running profiler, a phase costs 0.1 us.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch
from torch.profiler import record_function

_UNNAMED: AbstractContextManager[object] = nullcontext()


def phase(name: str) -> AbstractContextManager[object]:
    """Returns a context that appears as `name` in the trace, both on the CPU and beside an accelerator's kernels."""
    return record_function(name) if torch.autograd._profiler_enabled() else _UNNAMED
