"""Times the wait of a backward pass in which DDP itself averages the gradients, on torch's process group."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch

from pushreduce import torch_private
from pushreduce.engine import process
from pushreduce.engine.collectives.coordinator import coordinator_of


@contextmanager
def timing_wait(roots: object) -> Iterator[None]:
    """Returns a context for a backward pass, at whose end DDP's wait for the gradients is booked to the link.

    Args:
        roots: The tensor or the tensors from which the pass starts.
    """
    root = next(iter(roots), None) if isinstance(roots, list | tuple) else roots
    if not (isinstance(root, torch.Tensor) and root.requires_grad):
        yield
        return
    stopwatch = coordinator_of(process.own_communicator()).stopwatch
    with ExitStack() as waiting:

        def before_wait() -> None:
            waiting.enter_context(stopwatch.waiting("link", root.device))

        # DDP waits in a callback that it adds later in the pass, and that therefore runs after this one.
        with root.register_hook(lambda _: torch_private.at_end_of_backward_pass(before_wait)):
            yield
