"""Optimizers that keep their own copy of the weights, such as float32 master weights of a bfloat16 model.

Such an optimizer overwrites the parameters from its copy, which would undo all averaging. Copies that are found in its
state are therefore moved by as much as the parameters have moved between two updates. If none is found, one update is
tested: it must keep a small change made to a few parameters just before it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.model_state.schedule_free import mode_of

_SEARCHED_UPDATES = 3
_NEAR = 0.2
"""A state is a copy of the weights if its relative distance from them is less than this."""
_NUM_TESTED = 16


class MasterWeights:
    """Runs the updates of a third-party optimizer. Torch's own optimizers keep no copy of the weights.

    Args:
        is_vital: Whether the algorithm averages weights, in which case an optimizer with a hidden copy is rejected.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, *, is_vital: bool) -> None:
        self._optimizer = optimizer
        self._is_vital = is_vital
        self._keys: set[str] = set()
        self._left: dict[torch.Tensor, torch.Tensor] = {}
        """The parameters as the last update left them."""
        self._num_updates = 0
        self._last_change = 0.0

    def update(self, step: Callable[[], object]) -> None:
        """Calls `step`, which runs the optimizer.

        Raises:
            UsageError: If the optimizer keeps a copy of the weights outside its state.
        """
        self._follow(masters_only=False)
        self._num_updates += 1
        if self._num_updates > _SEARCHED_UPDATES or self._keys:
            step()
        else:
            self._examine(step)
        with torch.no_grad():
            for parameter in dict(self._copies()):
                if parameter in self._left:
                    self._left[parameter].copy_(parameter)
                else:
                    self._left[parameter] = parameter.detach().clone()

    def before_saving(self) -> None:
        """Makes master weights agree with the parameters that are saved beside them."""
        self._follow(masters_only=True)

    @contextmanager
    def replacing_other_weights(self, shared: set[torch.Tensor]) -> Iterator[dict[str, torch.Tensor]]:
        """Yields the copies that the optimizer may swap in for an evaluation, which master weights are not.

        The caller may change them. The next update takes that change back, so training goes on as it would have.
        """
        is_schedule_free = mode_of(self._optimizer) is not None
        copies = {}
        first = dict[torch.nn.Parameter, torch.Tensor]()
        for key in sorted(self._keys | ({"z"} if is_schedule_free else set())):
            for index, parameter in enumerate(parameters_of(self._optimizer)):
                copy = self._optimizer.state.get(parameter, {}).get(key)
                if (
                    copy is not None
                    and parameter in shared
                    and (is_schedule_free or copy.dtype == parameter.dtype)
                ):
                    copies[f"{key}.{index}"] = copy
                    if parameter in self._left:
                        first.setdefault(parameter, copy)
        before = [tensor.clone() for tensor in first.values()]
        yield copies
        for (parameter, copy), old in zip(first.items(), before, strict=True):
            self._left[parameter].add_((copy - old).to(parameter))

    def after_loading(self) -> None:
        """Forgets the recorded parameters, because a loaded state already matches the loaded parameters."""
        self._left.clear()

    @torch.no_grad()
    def _follow(self, *, masters_only: bool) -> None:
        copies = [(parameter, copy) for parameter, copy in self._copies() if parameter in self._left]
        if masters_only and any(copy.dtype == parameter.dtype for parameter, copy in copies):
            # Schedule-free optimizers, for example, save different weights from those that they train.
            return
        for parameter, copy in copies:
            copy.add_((parameter.to(copy.dtype) - self._left[parameter].to(copy.dtype)).to(copy.device))
        if masters_only:
            for parameter, left in self._left.items():
                left.copy_(parameter)

    def _examine(self, step: Callable[[], object]) -> None:
        """Runs one of the first updates and then looks for copies. The last of these also tests for hidden copies."""
        trained = [
            parameter
            for parameter in parameters_of(self._optimizer)
            if parameter.grad is not None and parameter.numel() > 0
        ]
        elements = [parameter.data[(0,) * parameter.dim()] for parameter in trained[:_NUM_TESTED]]
        before = [float(element) for element in elements]
        is_tested = self._is_vital and self._num_updates == _SEARCHED_UPDATES
        offsets = [(8 * self._last_change + abs(value) / 8 + 0.05) * is_tested for value in before]
        for element, offset in zip(elements, offsets, strict=True):
            element.add_(offset)
        sums_before = self._sums()
        step()
        changes = [float(element) - value for element, value in zip(elements, before, strict=True)]
        self._last_change = max([self._last_change, *map(abs, changes)])
        num_undone = 0
        for element, change, offset in zip(elements, changes, offsets, strict=True):
            if is_tested and abs(change) < offset / 2:
                num_undone += 1
            else:
                element.sub_(offset)
        # A fixed anchor, such as the pretrained weights towards which some optimizers decay, must stay where it is.
        moved = {
            key for key, total in self._sums().items() if total != sums_before.get(key, sums_before[None])
        }
        self._keys = self._find_keys() & moved
        if not self._keys and 2 * num_undone > len(elements):
            raise UsageError(
                f"{type(self._optimizer).__name__} overwrites the parameters from its own copy of them, which undoes "
                "all averaging: keep that copy in optimizer.state[parameter], or choose all-reduce SGD"
            )

    @torch.no_grad()
    def _sums(self) -> dict[str | None, float]:
        """Returns the sum of each state over the parameters with a gradient. The key None holds the parameters' sum."""
        sums: dict[str | None, float] = {None: 0.0}
        for parameter in parameters_of(self._optimizer):
            if parameter.grad is not None:
                for key, value in {None: parameter, **self._optimizer.state.get(parameter, {})}.items():
                    if isinstance(value, torch.Tensor) and value.is_floating_point():
                        sums[key] = sums.get(key, 0.0) + float(value.sum(dtype=torch.float64))
        return sums

    @torch.no_grad()
    def _find_keys(self) -> set[str]:
        distances: dict[str, float] = {}
        sizes: dict[str, float] = {}
        for parameter in parameters_of(self._optimizer):
            for key, value in self._optimizer.state.get(parameter, {}).items():
                if (
                    isinstance(value, torch.Tensor)
                    and value.is_floating_point()
                    and value.shape == parameter.shape
                ):
                    weights = parameter.float()
                    distances[key] = (
                        distances.get(key, 0.0) + float(torch.dist(value.to(weights), weights)) ** 2
                    )
                    sizes[key] = sizes.get(key, 0.0) + float(weights.norm()) ** 2
        return {key for key, distance in distances.items() if distance < _NEAR**2 * sizes[key]}

    def _copies(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for key in self._keys:
            for parameter in parameters_of(self._optimizer):
                if (copy := self._optimizer.state.get(parameter, {}).get(key)) is not None:
                    yield parameter, copy
