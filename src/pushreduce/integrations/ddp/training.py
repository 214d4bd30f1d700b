"""Decides what happens when a script under `--ddp` steps an optimizer, and tells the user what that gives them."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from pushreduce.algorithms import AUTO
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.choice import is_local
from pushreduce.algorithms.auto.explanation import COMPARED_FEATURES, UNLIKE_DDP
from pushreduce.algorithms.base.initial_model import keeping
from pushreduce.algorithms.base.local_update import needs_closure
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.health import shutdown
from pushreduce.engine import process
from pushreduce.engine.collectives.coordinator import coordinator_of
from pushreduce.engine.guards.ddp import PassiveDDP
from pushreduce.engine.guards.parameters import sharding_of
from pushreduce.engine.uncompiled import uncompiled
from pushreduce.engine.worker import unfrozen
from pushreduce.integrations.ddp import connection, wrappers
from pushreduce.integrations.ddp.optimizer import AttachedOptimizer
from pushreduce.integrations.ddp.request import Request
from pushreduce.integrations.ddp.resumption import Origin, refuse_differing
from pushreduce.integrations.overrides import overriding

_STEP_OF_REVIEW = 3
_PASS_OF_REVIEW = 100
"""By that step it is known how a script trains. One that updates its weights without an optimizer has only passes."""
_STEPS_OF_HABIT = 3
"""A call that comes in this many steps in a row belongs to training, and not to an evaluation."""
_OF_SCRIPT = ("step", "grad_scale", "found_inf")
"""What a scheduler, Accelerate or a `GradScaler` puts on an optimizer for the script's call of `step`."""
_LEFT_TO_DDP = f"leave all to DDP with {ALL_REDUCE.options}"


class _Call(NamedTuple):
    """The arguments of a script's call of `step`."""

    closure: Callable[[], Any] | None
    has_further_arguments: bool

    @classmethod
    def of(cls, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> _Call:
        first = arguments[0] if arguments else keywords.get("closure")
        is_closure = first is None or callable(first)
        has_others = len(arguments) > 1 or bool(keywords.keys() - {"closure"})
        return cls(first if is_closure else None, has_others or not is_closure)


class Training:
    """One rank's wrappers and optimizers.

    An optimizer is plain until it steps parameters of a wrapper that the script has called. It then gets an
    `AttachedOptimizer`, unless there is an obstacle, in which case DDP goes on averaging. All ranks decide alike,
    because DDP already needs them to use their wrappers in the same order.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        self.wrappers = wrappers.Wrappers()
        self._attached: dict[Optimizer, AttachedOptimizer] = {}
        self._origins = WeakIdKeyDictionary()
        """The `Origin` of each optimizer that has loaded a state."""
        self._have_compared_origins = False
        self._has_met_wrapper = False
        self._is_in_algorithm = False
        self._is_in_plain_step = False
        self._num_steps = 0
        self._num_passes = 0
        self._is_finished = True

    @uncompiled
    def step(self, plain: Callable[..., Any], optimizer: Optimizer, *arguments: Any, **keywords: Any) -> Any:
        """Replaces `plain`, which is the `step` of the optimizer's class."""
        if self._is_in_algorithm or any(each.is_updating for each in self._attached.values()):
            return plain(optimizer, *arguments, **keywords)
        call = _Call.of(arguments, keywords)
        if not self._is_in_plain_step:  # Otherwise an outer optimizer runs this one.
            self._count_step()
            if optimizer in self._attached or self._attach(optimizer, call):
                return self._step_algorithm(optimizer, call)
        if _is_any_passive(self.wrappers.around(parameters_of(optimizer))):
            raise UsageError(
                f"an algorithm trains this model already, but cannot run its {type(optimizer).__name__}: {_LEFT_TO_DDP}"
            )
        with overriding(self, _is_in_plain_step=True):
            return plain(optimizer, *arguments, **keywords)

    def _count_step(self) -> None:
        self._num_steps += 1
        if self._num_steps == _STEP_OF_REVIEW:
            self._review()

    def _step_algorithm(self, optimizer: Optimizer, call: _Call) -> Any:
        attached = self._attached[optimizer]
        if call.has_further_arguments:
            raise UsageError(f"the script passes further arguments to its optimizer's step(): {_LEFT_TO_DDP}")
        if attached.is_closed:
            raise UsageError(f"two of the script's optimizers train the same parameter: {_LEFT_TO_DDP}")
        # It runs outside the algorithm, because it may step other optimizers.
        with torch.enable_grad():
            loss = None if call.closure is None else call.closure()
        self._watch_own_calls(attached)
        with _set_aside(optimizer) as of_script, overriding(self, _is_in_algorithm=True):
            if not of_script.get("found_inf"):  # All ranks see such an overflow in the same step.
                self._is_finished = False
                attached.step_for_script(of_script.get("grad_scale"))
        return loss

    def before_backward(self) -> None:
        """Counts a backward pass."""
        self._num_passes += 1
        if self._num_passes != _PASS_OF_REVIEW or self._num_steps:
            return
        if not self.wrappers:
            self._review()
        elif self._request.size > 1:  # It updates its weights by hand, or it is still accumulating.
            _say_once(
                f"no optimizer has taken a step in {_PASS_OF_REVIEW} backward passes. Until one does, DDP itself "
                "averages the gradients, and no communication is hidden"
            )

    def after_loading(self, optimizer: Optimizer, file: str) -> None:
        """Notes that the script has loaded an optimizer's state, probably from `file`."""
        if optimizer in self._attached:
            self._attached[optimizer].reset()
        else:
            self._origins[optimizer] = self._origins.get(optimizer, Origin()).after_loading(optimizer, file)

    # -- handing over to an algorithm ------------------------------------------------------------------------------

    def _attach(self, optimizer: Optimizer, call: _Call) -> bool:
        """Gives the optimizer an algorithm if possible, and returns whether it has one. It may be collective."""
        own = self.wrappers.around(parameters_of(optimizer))
        if not own or process.size() == 1:
            return False
        is_in_use = all(map(wrappers.has_averaged, own))
        if is_in_use or call.closure is not None:  # A closure is about to call the wrapper.
            self._compare_origins(optimizer)
        if not is_in_use:
            return False
        self._has_met_wrapper = True
        if (self._request.algorithm, self._request.settings) == (ALL_REDUCE.algorithm, ALL_REDUCE.settings):
            _say_once("you get the same model as DDP's, because DDP itself averages the gradients")
            return False
        obstacles = [*map(wrappers.obstacle_in, own), _obstacle_in(optimizer, call)]
        if obstacle := next(filter(None, obstacles), ""):
            if not _is_any_passive(own):  # Otherwise the step is refused.
                _say_nothing_is_hidden(obstacle)
            return False
        for each in own:
            wrappers.make_passive(each)
        with (
            _set_aside(optimizer),
            unfrozen(self.wrappers.trained_in(own)),
            keeping(wrappers.own_buffers_in(own)),
        ):
            attached = AttachedOptimizer(optimizer, wrappers.model_in(own), self._request)
        if not self._attached:
            atexit.register(self._finish_at_exit)
        self._attached[optimizer] = attached
        if self._request.algorithm != AUTO:  # Its own line says what the user gets.
            _say_once(_what_you_get(self._request.algorithm, attached))
        return True

    def _compare_origins(self, optimizer: Optimizer) -> None:
        if not self._have_compared_origins:
            self._have_compared_origins = True
            own = self._origins.get(optimizer, Origin())
            refuse_differing(coordinator_of(process.own_communicator()).meet("the first step", own))

    # -- scripts whose communication no algorithm can hide ---------------------------------------------------------

    def _review(self) -> None:
        """Ends a script whose ranks each train alone, and names one that communicates by itself."""
        if self._request.size == 1:
            return
        if not connection.has_made_calls():
            shutdown.install_exception_hook(usage_errors_in_one_line=True)
            raise UsageError(
                "the script trains without a DistributedDataParallel wrapper or any collective call, so each rank "
                "would get its own model: give it the options that it needs under torchrun, such as Lightning's "
                "num_nodes, or remove --ddp if it has a Trainer for one GPU"
            )
        if not self._has_met_wrapper:
            _say_nothing_is_hidden("no optimizer steps the parameters of a DDP wrapper that the script calls")

    def _watch_own_calls(self, attached: AttachedOptimizer) -> None:
        """Counts a step, and names the script's own calls if they do not go well with an algorithm."""
        calls = attached.own_calls
        num_trained = sum(each.algorithm.parameters.num_elements for each in self._attached.values())
        calls.count_step(num_trained)
        may_compare = calls.gathering_streak >= _STEPS_OF_HABIT and not attached.compares_features
        if may_compare and not attached.algorithm.holds_shared_weights:
            _say_once(
                "warning: the script gathers a matrix from all ranks in every step, but each rank computes with its "
                "own weights. That is harmless for metrics. If the loss compares the ranks' features, it may learn "
                f"nothing: then {_LEFT_TO_DDP}"
            )
        if calls.reducing_streak >= _STEPS_OF_HABIT and self.wrappers.are_passive:
            _say_once(
                "warning: the script itself all-reduces as many values in a step as the model has weights, and no "
                "algorithm can hide that: remove that call if it averages the gradients, which DDP does too"
            )

    # -- the end ---------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Drains the algorithms, and says how far rank 0's weights were from the shared ones. It is collective."""
        if self._is_finished or shutdown.has_failed():
            return
        self._is_finished = True
        coordinator = coordinator_of(process.own_communicator())
        with coordinator.without_time_limit():  # Rank 0 may evaluate and upload for hours.
            coordinator.meet("the end of the script")
        running = [each for each in self._attached.values() if not each.is_closed]
        samples = {each: each.sample() for each in running}  # The first drain may change the weights of all.
        with ExitStack() as stack:
            for each in running:
                stack.enter_context(each.as_in_training())
            distances = [each.finish_and_measure(own) for each, own in samples.items()]
        if not all(each.algorithm.holds_shared_weights for each in running):
            _say_once(
                "during training, rank 0 evaluates and saves its own weights. After the last step, their distance from "
                f"the ranks' shared weights was {max(distances):.1%} of the distance that those have moved"
            )

    def _finish_at_exit(self) -> None:
        """Reports an error like any uncaught one. Python would only print it, and exit with code 0."""
        try:
            self.finish()
        except Exception as error:
            sys.excepthook(type(error), error, error.__traceback__)


def _is_any_passive(own: Sequence[torch.nn.Module]) -> bool:
    return any(isinstance(each, PassiveDDP) for each in own)


def _what_you_get(name: str, attached: AttachedOptimizer) -> str:
    """Returns the line for an algorithm that the user has named."""
    algorithm = attached.algorithm
    if attached.compares_features and not algorithm.holds_shared_weights:
        return (
            f"warning: with {name}, you get a different model from DDP's, which may learn nothing, because "
            f"{COMPARED_FEATURES}: remove --algorithm and --setting, so that auto chooses"
        )
    is_near = algorithm.forecasts or name == ALL_REDUCE.algorithm
    model = "nearly the same model as" if is_near else "a different model from"
    return f"with {name}, you get {model} DDP's. {UNLIKE_DDP}"


def _obstacle_in(optimizer: Optimizer, call: _Call) -> str:
    """Returns why the optimizer needs DDP's mean gradient, or ""."""
    name = type(optimizer).__name__
    if sharding := sharding_of([optimizer]):
        return f"the optimizer uses {sharding}"
    if call.has_further_arguments:
        return f"{name}.step() takes further arguments"
    if needs_closure(optimizer) or (call.closure is not None and not is_local(type(optimizer))):
        return f"{name} may compute several gradients in a step"
    return ""


@contextmanager
def _set_aside(optimizer: Optimizer) -> Iterator[dict[str, Any]]:
    """Removes and yields what belongs to the script's call of `step`, since an algorithm may make any number."""
    attributes = vars(optimizer)
    of_script = {name: attributes.pop(name) for name in _OF_SCRIPT if name in attributes}
    try:
        yield of_script
    finally:
        attributes.update(of_script)


def _say_nothing_is_hidden(cause: str) -> None:
    _say_once(f"you get the same model as under torchrun, but no communication is hidden, because {cause}")


@cache
def _say_once(line: str) -> None:
    if process.rank() == 0:
        shutdown.say(f"pushreduce: {line}")
