"""Calls a function when `backward()` has ended, as DDP does to average gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.autograd import Variable
from torch.autograd.graph import get_gradient_edge

_touched: dict[BackwardHook, None] = {}
"""The hooks whose parameters the present backward pass has reached."""


class BackwardHook:
    """Watches the backward passes that add to the gradients of `parameters`. `torch.autograd.grad` does not.

    Args:
        order: where a pass reaches the parameters of several hooks, their `at_end` runs in this order on all ranks.
        at_start: is called before the first of the gradients changes.
        at_end: is called when the pass has ended, before `backward()` returns.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        order: int,
        at_start: Callable[[], None],
        at_end: Callable[[], None],
    ) -> None:
        self._order, self._at_start, self._at_end = order, at_start, at_end
        self._pass = -1
        with torch.inference_mode(False), torch.enable_grad():
            # A parameter refers to its node only weakly.
            self._nodes = [get_gradient_edge(parameter).node for parameter in parameters]
        self._handles = [node.register_prehook(self._before_gradient) for node in self._nodes]

    def remove(self) -> None:
        for handle in self._handles:
            handle.remove()
        _touched.pop(self, None)

    def _before_gradient(self, _: Any) -> None:
        number = torch._C._current_graph_task_id()
        if number != self._pass:
            self._pass = number
            _touched[self] = None
            self._at_start()
            _at_end_of_this_pass()

    @staticmethod
    def _pass_has_ended() -> None:
        # Re-entrant activation checkpointing runs a pass of its own inside a node of the outer pass.
        if (node := torch._C._current_autograd_node()) is not None:
            node.register_hook(lambda *_: _at_end_of_this_pass())
            return
        hooks = sorted(_touched, key=lambda hook: hook._order)
        _touched.clear()
        for hook in hooks:
            hook._at_end()


def _at_end_of_this_pass() -> None:
    Variable._execution_engine.queue_callback(BackwardHook._pass_has_ended)
