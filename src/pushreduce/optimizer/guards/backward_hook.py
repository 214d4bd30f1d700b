"""Reports each gradient that `backward()` has computed, and the end of the pass, as DDP does to average gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch

from pushreduce import torch_private
from pushreduce.uncompiled import uncompiled

_touched: dict[BackwardHook, None] = {}
"""The hooks whose parameters the present backward pass has reached."""


class BackwardHook:
    """Watches the backward passes that reach `parameters`.

    Args:
        order: If a pass reaches the parameters of several hooks, their `at_end` runs in this order on all ranks.
        before_gradient: Called before a gradient changes.
        after_gradient: Called with a parameter's index once the pass has added to its `.grad`, and the script's own
            hooks have run. With re-entrant activation checkpointing, that may happen several times.
        at_end: Called before `backward()` returns, if one of those two has returned True in the pass.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        order: int,
        before_gradient: Callable[[], bool],
        after_gradient: Callable[[int], bool],
        at_end: Callable[[], None],
    ) -> None:
        self._order = order
        self._at_end = at_end
        self._pass = -1

        @uncompiled
        def before(index: int, _: torch.Tensor) -> None:
            # A hook that the script has registered later may still change the gradient, so this one moves to the end.
            hooks = self._handles[index].hooks_dict_ref()
            key = self._handles[index].id
            if hooks is not None and len(hooks) > 1:
                hooks[key] = hooks.pop(key)
            if before_gradient():
                self._touch()

        @uncompiled
        def after(index: int, _: torch.Tensor) -> None:
            if after_gradient(index):
                self._touch()

        numbered = list(enumerate(parameters))
        self._handles = [
            parameter.register_post_accumulate_grad_hook(partial(after, i)) for i, parameter in numbered
        ]
        self._handles += [parameter.register_hook(partial(before, i)) for i, parameter in numbered]

    def remove(self) -> None:
        for handle in self._handles:
            handle.remove()
        _touched.pop(self, None)

    def _touch(self) -> None:
        number = torch_private.current_backward_pass()
        if number != self._pass:
            self._pass = number
            _touched[self] = None
            _at_end_of_this_pass()

    @staticmethod
    @uncompiled
    def _pass_has_ended() -> None:
        # Re-entrant activation checkpointing runs a pass of its own inside a node of the outer pass.
        if (node := torch_private.current_autograd_node()) is not None:
            node.register_hook(lambda *_: _at_end_of_this_pass())
            return
        hooks = sorted(_touched, key=lambda hook: hook._order)
        _touched.clear()
        for hook in hooks:
            hook._at_end()


@uncompiled
def _at_end_of_this_pass() -> None:
    torch_private.at_end_of_backward_pass(BackwardHook._pass_has_ended)
