"""Follows the wrappers and optimizers of a script under `--ddp`, and tells the user what to expect.

Under `auto` and all-reduce SGD, DDP goes on averaging through a communication hook, and optimizers are only watched.
Any other algorithm replaces DDP's all-reduce, and runs in an optimizer's `step`.

If an algorithm `holds_shared_weights`, all ranks have the same weights between any two steps. Otherwise each
rank computes with its own.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from pushreduce.algorithms import SELF_CHOOSING
from pushreduce.algorithms.auto.choice import is_local
from pushreduce.algorithms.auto.explanation import COMPARED_FEATURES, same_as, unlike_ddp
from pushreduce.algorithms.base.initial_model import keeping
from pushreduce.algorithms.base.local_update import needs_closure
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.hook_link import REFERENCE
from pushreduce.algorithms.worker.utilisation import UtilisationMeter
from pushreduce.algorithms.worker.worker import unfrozen
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import agent
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.gradients.hooks import promises
from pushreduce.gradients.hooks.promises import say_ddp_averages, say_once
from pushreduce.optimizer import process
from pushreduce.optimizer.guards.ddp import PassiveDDP
from pushreduce.optimizer.guards.parameters import sharding_of
from pushreduce.optimizer.speed.meter import SpeedMeter
from pushreduce.optimizer.speed.step_clock import StepClock, steps_in_state
from pushreduce.overrides import overriding
from pushreduce.run.ddp import connection, resumption, shared_files, torch_group, wrappers
from pushreduce.run.ddp.checkpoints import Checkpoints
from pushreduce.run.ddp.default_hook import DefaultHooks
from pushreduce.run.ddp.optimizer import AttachedOptimizer
from pushreduce.run.ddp.own_calls import OwnCalls
from pushreduce.run.ddp.request import RankRequest
from pushreduce.run.ddp.resumption import ResumePoint
from pushreduce.uncompiled import uncompiled

_STEP_OF_CHECK = 3
"""The optimizer step at which it is checked how the script trains, which is evident by then."""
_LATE_STEP_OF_CHECK = 30
"""The same for a script without a wrapper, which may first take some steps alone, as to find its batch size."""
_PASS_OF_CHECK = 100
"""The backward pass at which a script is checked if no optimizer has stepped, as when it updates weights by hand."""
_MIN_STREAK = 3
"""The number of consecutive steps after which a script's collective call counts as training, and not as evaluation."""
_STEP_ATTRIBUTES = ("step", "grad_scale", "found_inf")
"""The attributes that a scheduler, Accelerate or a `GradScaler` sets on an optimizer for the script's `step()`."""
_ALONE = (
    "the script trains without a DistributedDataParallel wrapper or any collective call, so each rank gets its own "
    "model: give it the options that it needs under torchrun, such as Lightning's num_nodes, or remove --ddp if it "
    "has a Trainer for one GPU"
)
_OWN_REDUCTIONS = (
    "warning: the script itself all-reduces as many values in a step as the model has weights, and no algorithm can "
    "hide that: remove that call if it averages the gradients, which DDP does too"
)
_DDP_REMEDY = "remove --algorithm and --setting, so that DDP goes on averaging"


class _Caller(Enum):
    """Who calls an optimizer's `step`."""

    SCRIPT = auto()
    PLAIN_OPTIMIZER = auto()
    """An optimizer without an algorithm, which steps its inner optimizers."""
    ALGORITHM = auto()


class _Call(NamedTuple):
    """The arguments of a script's call of `step`."""

    closure: Callable[[], Any] | None
    has_further_arguments: bool
    """Whether the script has passed anything besides a closure."""

    @classmethod
    def of(cls, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> _Call:
        """Describes a call of `step`. A first argument that is neither callable nor None is no closure."""
        first = arguments[0] if arguments else keywords.get("closure")
        if first is not None and not callable(first):
            return cls(closure=None, has_further_arguments=True)
        return cls(first, has_further_arguments=len(arguments) > 1 or bool(keywords.keys() - {"closure"}))


class Training:
    """Tracks one rank's DDP wrappers and optimizers, and gives them the hook or the algorithm that is wanted.

    Each of the script's optimizers is in one of two states:

    - Plain: DDP averages the gradients, and `step` is the optimizer's own. Every optimizer starts like this.
    - Attached: an `AttachedOptimizer` runs an algorithm in `step`. The DDP wrappers of its parameters become
      `PassiveDDP`, and send nothing. Nothing leads back.

    If the user has asked for such an algorithm, an optimizer becomes attached when it steps parameters of a wrapper
    that the script has called, unless there is an obstacle, such as a communication hook. All ranks decide alike,
    because DDP already needs them to use their wrappers in the same order.
    """

    def __init__(self, request: RankRequest, checkpoints: Checkpoints) -> None:
        self._request = request
        self._checkpoints = checkpoints
        self.wrappers = wrappers.Wrappers()
        self.default_hooks = DefaultHooks(request)
        self._attached: dict[Optimizer, AttachedOptimizer] = {}
        self._meters: WeakKeyDictionary[Optimizer, SpeedMeter] = WeakKeyDictionary()
        """The meter of each optimizer whose gradients are averaged over all ranks."""
        self._metered_bits: WeakKeyDictionary[Optimizer, list[int | None]] = WeakKeyDictionary()
        """The widths of the hooks for which each meter has begun to measure."""
        self._own_calls: WeakKeyDictionary[Optimizer, OwnCalls] = WeakKeyDictionary()
        self._utilisation = UtilisationMeter(request.size)
        self._resume_points = WeakIdKeyDictionary()
        """The `ResumePoint` of each optimizer that has loaded a state."""
        self._have_compared_resume_points = False
        self._has_stepped_wrapper = False
        """Whether an optimizer has stepped the parameters of a DDP wrapper that the script calls."""
        self._is_sharded = False
        self._caller = _Caller.SCRIPT
        self._num_steps = 0
        self._num_steps_with_wrapper = 0
        self._num_algorithm_steps = 0
        self._num_passes = 0
        self._first_sums: list[float] = []
        """The sum of each trained weight at the first backward pass."""
        self._is_finished = True
        """Whether `finish` has nothing to do, because no algorithm has taken a step since it last ran."""

    def build_wrapper(
        self, original: Callable[..., None], wrapper: Any, *arguments: Any, **keywords: Any
    ) -> None:
        """Runs DDP's constructor, which gives all ranks the weights of rank 0 even if an algorithm trains them."""

        def drain() -> None:
            parameters = set(wrapper.parameters())
            for optimizer, attached in self._attached.items():
                if not (attached.is_closed or parameters.isdisjoint(parameters_of(optimizer))):
                    attached.finish_keeping_edits()

        shared_files.before_call()
        self.wrappers.build(drain, original, wrapper, *arguments, **keywords)

    @uncompiled
    def before_first_forward(self, wrapper: DistributedDataParallel) -> None:
        """Gives a wrapper its communication hook, if one is wanted."""
        if self.default_hooks.are_wanted and process.is_initialised():
            self.default_hooks.add_to(wrapper, self.wrappers.trained_in([wrapper]))

    @uncompiled
    def step(self, plain: Callable[..., Any], optimizer: Optimizer, *arguments: Any, **keywords: Any) -> Any:
        """Handles a call of an optimizer's `step`: it runs the algorithm if there is one, and otherwise `plain`.

        `plain` is the original `step` of the optimizer's class.

        Raises:
            UsageError: If no algorithm can run this optimizer, and DDP has stopped averaging its gradients.
        """
        # An algorithm updates the weights through the script's optimizer, both in a step and in a drain.
        if self._caller is _Caller.ALGORITHM or any(
            attached.is_updating for attached in self._attached.values()
        ):
            return plain(optimizer, *arguments, **keywords)
        call = _Call.of(arguments, keywords)
        if self._caller is _Caller.SCRIPT:
            self._count_step(optimizer)
            if optimizer in self._attached or self._attach(optimizer, call):
                return self._step_algorithm(optimizer, call)
        # The optimizer stays plain, so it relies on the wrappers that average its parameters' gradients.
        ddp_wrappers = self.wrappers.around(parameters_of(optimizer))
        if _is_any_passive(ddp_wrappers):
            raise UsageError(
                f"an algorithm trains this model already, but cannot run its {type(optimizer).__name__}: {_DDP_REMEDY}"
            )
        with overriding(self, _caller=_Caller.PLAIN_OPTIMIZER):
            result = plain(optimizer, *arguments, **keywords)
        if self._caller is _Caller.SCRIPT and optimizer in self._meters:
            self._measure_plain_step(optimizer, ddp_wrappers)
            if self.default_hooks.are_on(ddp_wrappers):
                self._watch_own_reductions(optimizer)
        return result

    def _measure_plain_step(
        self, optimizer: Optimizer, ddp_wrappers: Sequence[DistributedDataParallel]
    ) -> None:
        meter = self._meters[optimizer]
        bits = self.default_hooks.settled_bits(ddp_wrappers)
        if None not in bits and bits != self._metered_bits.get(optimizer):
            self._metered_bits[optimizer] = bits
            meter.begin_choice()
        meter.clock.end_step(waits_for_gpu=False)
        meter.after_step()
        self._utilisation.speed_up = meter.speed_up
        totals = coordinator_of(process.own_communicator()).stopwatch.read()
        self._utilisation.count_step(totals.link + totals.calls + totals.files)

    def _meter_of(self, optimizer: Optimizer) -> SpeedMeter:
        """Returns the meter of an optimizer's steps. The first call is collective."""
        if optimizer not in self._meters:
            coordinator = coordinator_of(process.own_communicator())
            clock = StepClock(coordinator.stopwatch, parameters_of(optimizer)[0].device)
            clock.num_earlier_steps = steps_in_state(optimizer)
            self._meters[optimizer] = SpeedMeter(coordinator, clock)
            if self._request.algorithm not in SELF_CHOOSING:
                self._meters[optimizer].begin_named_algorithm()
        return self._meters[optimizer]

    def _count_step(self, optimizer: Optimizer) -> None:
        """Counts a step of the script, and at `_STEP_OF_CHECK` checks that the script trains through DDP."""
        self._num_steps += 1
        if self._num_steps == 2:
            self._checkpoints.note_training()
        if not connection.has_made_calls() and self._num_steps == 1:
            self._watch_for_training_alone()
        if self.wrappers:
            self._num_steps_with_wrapper += 1
            is_due = self._num_steps_with_wrapper == _STEP_OF_CHECK
        elif self._num_steps == _STEP_OF_CHECK:
            parameters = parameters_of(optimizer)
            # DeepSpeed's ZeRO gives the script's optimizer plain tensors, which hold its shards.
            has_zero = "deepspeed" in sys.modules and not all(
                isinstance(each, torch.nn.Parameter) for each in parameters
            )
            is_due = self._is_sharded = has_zero or bool(sharding_of([optimizer, *parameters]))
        else:
            is_due = self._num_steps == _LATE_STEP_OF_CHECK
        if is_due:
            self._check_use_of_ddp()

    def _step_algorithm(self, optimizer: Optimizer, call: _Call) -> Any:
        """Runs the script's closure and a step of the algorithm. Returns the closure's loss, or None without one."""
        attached = self._attached[optimizer]
        if call.has_further_arguments:
            raise UsageError(f"the script passes further arguments to its optimizer's step(): {_DDP_REMEDY}")
        # Attaching an optimizer closes any earlier one that shares a parameter with it.
        if attached.is_closed:
            raise UsageError(f"two of the script's optimizers train the same parameter: {_DDP_REMEDY}")
        # The closure runs outside the algorithm, because it may step other optimizers.
        with torch.enable_grad():
            loss = None if call.closure is None else call.closure()
        self._watch_own_calls(attached)
        self._num_algorithm_steps += 1
        with _set_aside(optimizer) as removed, overriding(self, _caller=_Caller.ALGORITHM):
            # A `GradScaler` sets `found_inf` after an overflow. All ranks see that in the same step, so all skip it.
            if not removed.get("found_inf"):
                self._is_finished = False
                attached.step_for_script(removed.get("grad_scale"))
        return loss

    @uncompiled
    def backward(self, plain: Callable[..., Any], tensors: Any, *arguments: Any, **keywords: Any) -> Any:
        """Runs torch's `backward`, and times the wait at its end if DDP itself averages the gradients."""
        self._count_pass()
        if self.wrappers.are_passive or not torch_group.is_default():
            return plain(tensors, *arguments, **keywords)
        with torch_group.timing_wait(tensors):
            return plain(tensors, *arguments, **keywords)

    def _count_pass(self) -> None:
        """Counts a backward pass, and checks a script that has made many of them without an optimizer step."""
        self._num_passes += 1
        shared_files.count_pass()
        promises.say_held_back()
        if self._num_steps or self._request.size == 1 or self.default_hooks.have_seen_wrapper:
            return
        if not self.wrappers:
            if self._num_passes == _PASS_OF_CHECK:
                self._check_use_of_ddp()
        elif self._num_passes.bit_count() == 1:  # Reading the weights makes the CPU wait for the GPU.
            sums = self.wrappers.sums_of_weights()
            if len(self._first_sums) != len(sums):
                self._first_sums = sums
            elif sums != self._first_sums:
                say_ddp_averages("the script updates its weights without an optimizer of torch's")

    def after_loading(self, optimizer: Optimizer) -> None:
        """Handles the script's call of an optimizer's `load_state_dict`.

        An attached optimizer restarts its algorithm at the next step, so all ranks must load a state. For a plain one,
        this only records the `ResumePoint`, which the ranks compare at their first step.
        """
        promises.is_resumed |= bool(optimizer.state)  # Accelerate loads an empty state into a new optimizer.
        if optimizer in self._attached:
            self._attached[optimizer].reset()
        else:
            earlier = self._resume_points.get(optimizer, ResumePoint())
            self._resume_points[optimizer] = earlier.after_loading(optimizer, self._checkpoints.last_file)

    # -- handing over to an algorithm ------------------------------------------------------------------------------

    def _attach(self, optimizer: Optimizer, call: _Call) -> bool:
        """Gives the optimizer an algorithm if possible, and returns whether it has one. It may be collective.

        It also checks that the ranks have resumed from the same step, and tells the user which model to expect.
        """
        ddp_wrappers = self.wrappers.around(parameters_of(optimizer))
        if not ddp_wrappers:
            return False
        # If the script calls only the module inside a wrapper, DDP averages nothing to take over.
        is_in_use = all(map(wrappers.has_averaged, ddp_wrappers))
        is_about_to_be_used = call.closure is not None
        if (is_in_use or is_about_to_be_used) and all(map(wrappers.spans_all_ranks, ddp_wrappers)):
            self._compare_resume_points(optimizer, ddp_wrappers)
        if not is_in_use or process.size() == 1:
            return False
        self._has_stepped_wrapper = True
        if all(map(wrappers.spans_all_ranks, ddp_wrappers)):
            self._meter_of(optimizer)
        if self.default_hooks.are_wanted:
            return False
        # Each entry is a reason why the averaging must stay with DDP, or "".
        obstacles = [*map(wrappers.obstacle_to_algorithm, ddp_wrappers), _obstacle_in(optimizer, call)]
        if obstacle := next(filter(None, obstacles), ""):
            if not _is_any_passive(ddp_wrappers):  # Otherwise `step` raises an error.
                say_ddp_averages(obstacle)
            return False
        meter = self._meter_of(optimizer)
        for wrapper in ddp_wrappers:
            wrappers.make_passive(wrapper)
        # The algorithm must synchronise the same tensors as DDP. `unfrozen` makes it include the parameters
        # that the script has frozen for the moment. `keeping` stops it from overwriting the buffers that DDP
        # leaves to each rank.
        with (
            _set_aside(optimizer),
            unfrozen(self.wrappers.trained_in(ddp_wrappers)),
            keeping(wrappers.own_buffers_in(ddp_wrappers)),
        ):
            attached = AttachedOptimizer(optimizer, wrappers.model_in(ddp_wrappers), self._request, meter)
        if not self._attached:
            shutdown.run_first_at_exit(self._finish_at_exit)
        self._attached[optimizer] = attached
        if self._request.algorithm not in SELF_CHOOSING:  # The others print their own line.
            say_once(_what_you_get(self._request.algorithm, attached))
        return True

    def _compare_resume_points(
        self, optimizer: Optimizer, ddp_wrappers: list[DistributedDataParallel]
    ) -> None:
        """Raises UsageError if the ranks have resumed from different steps, or have loaded different files.

        Only the first call compares them, and that call is collective.
        """
        if not self._have_compared_resume_points:
            self._have_compared_resume_points = True
            resume_point = self._resume_points.get(optimizer, ResumePoint())
            resumption.compare(
                coordinator_of(process.own_communicator()),
                resume_point,
                self._checkpoints,
                wrappers.model_in(ddp_wrappers),
                keeps_weights_equal=self.default_hooks.are_wanted,
            )

    # -- scripts whose communication no algorithm can hide ---------------------------------------------------------

    def _check_use_of_ddp(self) -> None:
        """Tells the user if the script does not train through DDP."""
        if self._request.size == 1 or self._has_stepped_wrapper or self.default_hooks.have_seen_wrapper:
            return
        has_other_hosts = process.is_initialised() and process.own_communicator().local_size < process.size()
        if self._is_sharded and self.default_hooks.are_wanted and has_other_hosts:
            promises.say_not_compressed("the script shards without FSDP2, so nothing is")
        elif connection.has_made_calls():
            say_ddp_averages("no optimizer steps the parameters of a DDP wrapper that the script calls")
        else:
            say_above_bars(f"pushreduce: warning: so far, {_ALONE}")
            self._watch_for_training_alone()

    def _watch_for_training_alone(self) -> None:
        if self._request.size > 1:
            # `init_process_group` installs this hook too, but such a script may never call it.
            shutdown.install_exception_hook(usage_errors_in_one_line=True)
            shutdown.run_first_at_exit(self._refuse_training_alone)

    def _refuse_training_alone(self) -> None:
        """Ends a script with an error if its ranks have never communicated. It runs when Python exits."""
        if not (connection.has_made_calls() or shutdown.has_failed()):
            sys.excepthook(UsageError, UsageError(_ALONE), None)

    def _watch_own_calls(self, attached: AttachedOptimizer) -> None:
        """Warns if the script gathers a matrix or all-reduces a model's worth of values in step after step."""
        calls = attached.own_calls
        num_trained = sum(
            optimizer.algorithm.parameters.num_elements for optimizer in self._attached.values()
        )
        calls.count_step(num_trained)
        # `compares_features` says that the loss is known to compare the ranks' features. That case has been
        # dealt with when the optimizer was attached, so this warns only of a script that may do so unnoticed.
        may_compare = calls.gathering_streak >= _MIN_STREAK and not attached.compares_features
        if may_compare and not attached.algorithm.holds_shared_weights:
            say_once(
                "warning: the script gathers a matrix from all ranks in every step, but each rank computes with its "
                "own weights. That is harmless for metrics. If the loss compares the ranks' features, it may learn "
                f"nothing: then {_DDP_REMEDY}"
            )
        if calls.reducing_streak >= _MIN_STREAK and self.wrappers.are_passive:
            say_once(_OWN_REDUCTIONS)

    def _watch_own_reductions(self, optimizer: Optimizer) -> None:
        """Warns if the script all-reduces a model's worth of values in step after step, beside a hook."""
        if optimizer not in self._own_calls:
            self._own_calls[optimizer] = OwnCalls(coordinator_of(process.own_communicator()))
        calls = self._own_calls[optimizer]
        calls.count_step(self.wrappers.num_weights)
        if calls.reducing_streak >= _MIN_STREAK:
            say_once(_OWN_REDUCTIONS)

    # -- the end ---------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Drains the algorithms, and says how far rank 0's weights were from the ranks' mean. It is collective."""
        connection.has_made_calls()  # Its answer must outlast the script's process group.
        # A rank that is exiting with an error or after a signal must not wait for the others.
        if self._is_finished or shutdown.has_failed() or agent.has_signal():
            return
        self._is_finished = True
        coordinator = coordinator_of(process.own_communicator())
        with coordinator.without_time_limit():  # Rank 0 may evaluate and upload for hours.
            own = self._num_algorithm_steps, PassiveDDP.has_joined
            _refuse_unequal_steps(coordinator.all_gather_object("the end of the script", own))
        running = [attached for attached in self._attached.values() if not attached.is_closed]
        # One drain may include all algorithms, so all weights first get their training device and dtype.
        with ExitStack() as stack:
            for attached in running:
                stack.enter_context(attached.as_in_training())
            distances = [attached.finish_and_measure() for attached in running]
        if not all(attached.algorithm.holds_shared_weights for attached in running):
            say_once(
                "during training, rank 0 evaluates and saves its own weights. After the last step, their distance from "
                f"the ranks' mean was {max(distances):.1%} of how far that mean has moved"
            )

    def _finish_at_exit(self) -> None:
        """Runs `finish` when Python exits, and reports its error like any uncaught one.

        Python would only print an error of an exit handler, and then exit with code 0.
        """
        try:
            self.finish()
        except Exception as error:
            sys.excepthook(type(error), error, error.__traceback__)


def _refuse_unequal_steps(reports: Sequence[tuple[int, bool]]) -> None:
    """Raises UsageError if the ranks' numbers of steps differ, unless any says that it has used `join()`."""
    steps, have_joined = zip(*reports, strict=True)
    if min(steps) < max(steps) and not any(have_joined):
        most = max(steps)
        fewest = min(steps)
        raise UsageError(
            f"rank {steps.index(most)} has taken {most} steps and rank {steps.index(fewest)} only {fewest}, so the "
            "model is not DDP's: give all ranks the same checkpoint and the same number of batches. If each decides "
            f"by its own evaluation, average that first, or {_DDP_REMEDY}"
        )


def _is_any_passive(ddp_wrappers: Sequence[torch.nn.Module]) -> bool:
    return any(isinstance(wrapper, PassiveDDP) for wrapper in ddp_wrappers)


def _what_you_get(name: str, attached: AttachedOptimizer) -> str:
    """Returns the message that says how the model of the algorithm that the user has named compares with DDP's."""
    algorithm = attached.algorithm
    if attached.compares_features and not algorithm.holds_shared_weights:
        return (
            f"warning: with {name}, you get a different model from DDP's, which may learn nothing, because "
            f"{COMPARED_FEATURES}: remove --algorithm and --setting, so that auto chooses"
        )
    # An algorithm that `forecasts` applies the same mean gradients on all ranks, and each rank computes with
    # its forecast of the result.
    model = f"nearly {same_as(REFERENCE)}" if algorithm.forecasts else f"a different model from {REFERENCE}"
    return f"with {name}, you get {model}. {unlike_ddp(has_equal_weights=algorithm.holds_shared_weights)}"


def _obstacle_in(optimizer: Optimizer, call: _Call) -> str:
    """Returns why the optimizer needs DDP's mean gradient, or ""."""
    name = type(optimizer).__name__
    if sharding := sharding_of([optimizer]):
        return f"the optimizer uses {sharding}"
    if call.has_further_arguments:
        return f"{name}.step() takes further arguments"
    # `needs_closure` holds if the closure is mandatory, as for LBFGS. Trainers also pass one to ordinary
    # optimizers. That is accepted for a class that `is_local` knows to step from its own rank's gradient.
    if needs_closure(optimizer) or (call.closure is not None and not is_local(type(optimizer))):
        return f"{name} may compute several gradients in a step"
    return ""


@contextmanager
def _set_aside(optimizer: Optimizer) -> Iterator[dict[str, Any]]:
    """Returns a context in which the optimizer lacks the `_STEP_ATTRIBUTES`. It yields their values by name.

    They are meant for the script's one call of `step`, whereas an algorithm may call `step` any number of times.
    """
    attributes = vars(optimizer)
    removed = {name: attributes.pop(name) for name in _STEP_ATTRIBUTES if name in attributes}
    try:
        yield removed
    finally:
        attributes.update(removed)
