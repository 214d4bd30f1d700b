"""The one counter of a script's backward passes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from pushreduce.optimizer.guards.backward_hook import BackwardHook


class BackwardCounter:
    """A count of the passes that reach some parameters. Hooks cost time, so it counts only while someone listens."""

    def __init__(self) -> None:
        self.count = 0
        self._parameters: Sequence[torch.Tensor] = ()
        self._listeners: list[Callable[[], None]] = []
        self._hook: BackwardHook | None = None

    def watch(self, parameters: Sequence[torch.Tensor]) -> None:
        """Continues with these parameters, which may be none."""
        self._parameters = parameters
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        if self._listeners:
            trainable = [parameter for parameter in parameters if parameter.requires_grad]
            self._hook = BackwardHook(trainable, -1, lambda: False, lambda _: True, self._after_pass)

    def listen(self, after_pass: Callable[[], None]) -> None:
        self._listeners.append(after_pass)
        if self._hook is None:
            self.watch(self._parameters)

    def stop_listening(self, after_pass: Callable[[], None]) -> None:
        if after_pass in self._listeners:
            self._listeners.remove(after_pass)
        if not self._listeners:
            self.watch(self._parameters)

    def _after_pass(self) -> None:
        self.count += 1
        for listener in list(self._listeners):
            listener()
