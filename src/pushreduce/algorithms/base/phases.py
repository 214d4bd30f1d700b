"""The phases of a step by name in the trace of a torch profiler, whoever's it is: the loop's own or a user's.

Costs nothing worth measuring where no profiler runs: 0.1 us a phase.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch
from torch.profiler import record_function

_UNNAMED: AbstractContextManager[object] = nullcontext()


def phase(name: str) -> AbstractContextManager[object]:
    """What is inside is called `name` in the trace, on the processor and, where there is one, beside its kernels."""
    return record_function(name) if torch.autograd._profiler_enabled() else _UNNAMED
