"""The base class of all algorithms, which is their interface to a training loop."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import geometric_mean
from typing import Any, TypedDict, Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.batch_queue import Claimant
from pushreduce.algorithms.base.consensus_buffers import average_buffers
from pushreduce.algorithms.base.finite import FiniteCheck
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.initial_model import broadcast_model
from pushreduce.algorithms.base.local_update import LocalUpdater, rate_of, refuse_closure, rescale_to_mean
from pushreduce.algorithms.base.progress import DeviceTimer, Progress, Stats, Timed
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.base.trainable_set import TrainableSet
from pushreduce.algorithms.base.waiting import Waits, until
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.communication.interface.remedies import remedy
from pushreduce.settings.format_version import Content, Migrations, check_format, migrate, with_format

_STATISTICS_MOMENTUM = 0.1
"""The momentum of the running average `statistics_weight`. It is BatchNorm's default."""
_IN_CONSENSUS = "the consensus model has replaced this worker's model: leave consensus() first"

Recorder = Callable[[dict[str, Any]], None]
"""Receives the events of a trace as JSON-serialisable dictionaries."""


class Shared(TypedDict, total=False):
    """The keyword arguments that every algorithm accepts in addition to its own settings."""

    max_grad_norm: float | None
    """Clips the gradient of each update to this L2 norm. By default, gradients are not clipped."""
    skip_non_finite: bool
    """Skips an update whose gradient is not finite, as a GradScaler does. By default, such a gradient is an error."""
    scaler: torch.amp.GradScaler | None
    """The scaler that scaled the loss. `step` unscales the gradients, skips an overflow and updates the scale.
    All-reduce SGD averages the gradients first, so all its ranks skip the same steps. Otherwise each rank decides."""
    recorder: Recorder | None
    """Receives the events of a trace. By default, no trace is recorded."""
    parameters: Sequence[nn.Parameter] | None
    """The parameters to synchronise. By default, these are all parameters of the model."""


class Algorithm(ABC):
    """One worker of a distributed training algorithm. It wraps a model and its optimizer.

    The constructor is collective. It broadcasts rank 0's parameters and buffers where they differ, so that all ranks
    start from the same model. It also turns the trainable parameters into views of one flat buffer, so call it after
    `model.to(device)`.

    Args:
        model: the model to train. Tied parameters are synchronised once, and frozen or rank-local ones never.
        optimizer: any torch optimizer over the model's parameters. Its state stays local.
        communicator: this rank's connection to a real or simulated cluster.
        settings: the algorithm's own settings, or None for its defaults.
        seed: the seed of the algorithm's random choices. It must be the same on all ranks.
        shared: see `Shared`.

    Raises:
        ValueError: if the model has no trainable parameters or is on several devices, or if the optimizer trains
            parameters of another model or needs a closure (LBFGS). `step` raises it on one rank if the optimizer's
            parameters are no longer the synchronised ones.
        FloatingPointError: from `step` or `finish`, if a gradient of this rank is not finite. On accelerators it is
            raised one step later, but always before `finish()` returns.
    """

    trains_alone = False
    """Whether the algorithm could deadlock beside another one in the same process. See `group.py`."""
    replicas_are_identical = False
    """Whether all ranks apply the same mean gradients, so that weights are never averaged."""
    forecasts = False
    """Whether such ranks hold their own forecasts of the weights between two steps, until `finish()`."""
    has_centre = False
    """Whether the consensus model is a further model, and not the workers' mean. See `part_of_centre`."""
    has_own_pace = False
    """Whether workers take different numbers of steps, and share out the data accordingly. See `deal_batches_to`."""
    follows_shares = False
    """Whether all ranks take the same steps, and may compute unequal parts of a batch. See `weigh_by`."""
    relative_batch_size = 1.0
    """This worker's batch size over the mean of all workers'. Hosts may have unequal numbers of ranks."""
    statistics_weight = 1.0
    """The weight of this rank's running statistics in the consensus model. It follows the rank's recent shares."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: Any = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        refuse_closure(optimizer)
        if unknown := shared.keys() - Shared.__annotations__.keys():
            raise TypeError(f"unknown arguments {', '.join(sorted(unknown))}")
        self.model = model
        self.optimizer = optimizer
        self.communicator = communicator
        local = rank_local_tensors(model)
        self.parameters = FlatParameters(
            (
                parameter
                for parameter in shared.get("parameters") or model.parameters()
                if parameter not in local
            ),
            as_on_gpu=communicator.mixes_devices,
        )
        self.updater = LocalUpdater(
            optimizer,
            self.parameters.parameters,
            max_grad_norm=shared.get("max_grad_norm"),
            skip_non_finite=shared.get("skip_non_finite", False),
            scaler=shared.get("scaler"),
        )
        self.worker_of_rank = list(range(communicator.size))
        """The worker that each rank belongs to. Each rank is one worker, unless whole hosts are (`host_worker.py`)."""
        self.progress = Progress(size=communicator.size)
        self.stats = Stats()
        device = self.parameters.computes_on
        self.device_timer = DeviceTimer(self.stats, device) if device.type == "cuda" else None
        """The timer of `stats` on a GPU. On a CPU, the communicator's clock is used."""
        self._late_reads = LateReads()
        self._num_steps = 0  # Only steps with a gradient count.
        self._trainable_set = TrainableSet(model, optimizer, self.parameters)
        self._finite_checks: list[FiniteCheck] = []
        self._finite = self.new_finite_check()
        self._deferred = DeferredUpdate()
        self._recorder = shared.get("recorder")
        self._stop_wanted = False
        self._in_consensus = self._closed = False
        self._unfinished = Unfinished()
        communicator.at_end(self._unfinished.describe)
        self._algorithm_group = group_of(communicator)
        self.number = self._algorithm_group.join()
        """The index of this algorithm among those that this process runs on the communicator."""
        broadcast_model(communicator, model)
        self._set_up_worker(settings, seed)
        communicator.take_bytes_on_wire()  # The start-up does not count.

    # -- methods that a training loop calls ------------------------------------------------------------------------

    def step(self, num_samples: int, *, loss_divisor: int | None = None) -> None:
        """Takes one step of the algorithm. Call it once per mini-batch, right after `backward()`.

        It reads the gradients in `.grad` and does not clear them. When it returns, the model's parameters are the
        point at which the next gradient is to be computed.

        Args:
            num_samples: the number of samples from which the gradients were computed.
            loss_divisor: the number by which the summed loss was divided, which must be the same on all ranks. If it
                is None, the loss is the mean over this rank's samples. When batch sizes differ between ranks, as with
                sentences, a shared divisor saves gradient-averaging algorithms a second all-reduce.

        Raises:
            ValueError: if `num_samples` is below 1 (call `skip_step` instead), or if gradients are averaged and the
                ranks pass different divisors.
        """
        if num_samples < 1:
            raise ValueError(
                f"a step needs the gradient of at least one sample, got {num_samples}: pass a positive number, "
                "or, if you use an Algorithm directly, call skip_step() instead"
            )
        self._begin_step()
        self._take_divisor(num_samples, loss_divisor)
        self._step(num_samples)
        self._unfinished.count_step()
        self.stats.bytes_on_wire += self.communicator.take_bytes_on_wire()

    def skip_step(self) -> None:
        """Replaces `step` when this rank has no gradient. The rank still sends what the others wait for."""
        self._begin_step()
        self._skip_step()
        self._unfinished.count_step()
        self.stats.bytes_on_wire += self.communicator.take_bytes_on_wire()

    def accumulating(self) -> AbstractContextManager[None]:
        """Returns a context in which `backward()` only accumulates. Use it for all but a step's last backward pass."""
        return nullcontext()

    def finish(self) -> None:
        """Completes all communication in flight. It is collective and idempotent, and `step()` may follow it.

        Ranks may call it after different numbers of steps. A rank keeps serving the others until all have called it.

        If a process runs several algorithms on one communicator, this finishes all that have taken or skipped a step
        (see `group.py`). A rank without any batch must therefore call `skip_step()` once on each. All ranks must create
        and finish their algorithms in the same order.
        """
        self._algorithm_group.finish(self.communicator, self)

    def deal_batches_to(self, claimant: Claimant) -> None:
        """Makes the steps fill this rank's queue of batches, if `has_own_pace`. All ranks call it before a step."""

    def weigh_by(self, shares: Sequence[float]) -> None:
        """Tells the algorithm each rank's share of the coming step's batch, if it `follows_shares`."""
        own = shares[self.communicator.rank]
        self.relative_batch_size = own * len(shares)
        self.progress.share = own or self.progress.share
        self.statistics_weight += _STATISTICS_MOMENTUM * (self.relative_batch_size - self.statistics_weight)

    def request_stop(self) -> None:
        """Asks all ranks to stop, without waiting. They see `progress.stop_requested` once the request reaches them."""
        self._stop_wanted = True

    def withdraw_stop(self) -> None:
        """Cancels every rank's `request_stop`. Call it on all ranks after `finish()`."""
        self.refuse_in_flight()
        self._stop_wanted = self.progress.stop_requested = False

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Temporarily replaces this worker's model by the mean model of all workers.

        It is collective and calls `finish()` first. BatchNorm's running statistics are pooled over the workers.
        """
        self.finish()
        with self.consensus_after_finish():
            yield

    @contextmanager
    def consensus_after_finish(self) -> Iterator[None]:
        """Loads the consensus model, as `consensus()` does, directly after a `finish()`. It is collective."""
        # Buffers are remembered by identity, because an evaluation may replace one, such as a table of positions.
        local = rank_local_tensors(self.model)
        own_buffers = [(buffer, buffer.clone()) for buffer in self.model.buffers() if buffer not in local]
        with self._parameters_averaged():
            average_buffers(self.model, self.communicator, self.statistics_weight)
            self._in_consensus = True
            try:
                yield
            finally:
                self._in_consensus = False
                for buffer, own in own_buffers:
                    buffer.copy_(own)

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state, apart from that of the model and the optimizer. It does not communicate.

        As in a model's state dictionary, the tensors are the live ones. Copy them to keep them beyond the next step.

        Raises:
            RuntimeError: if messages may be in flight. Call `finish()` first.
            FloatingPointError: see `refuse_unreported_non_finite`.
        """
        self.refuse_in_flight()
        self.refuse_unreported_non_finite()
        common = {"agreed_samples": self.progress.agreed_samples, "num_steps": self._num_steps}
        return with_format({**common, **self._state()})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the result of `state_dict()`. Restore the model first.

        Raises:
            RuntimeError: if messages may be in flight, or if the algorithm cannot return to an earlier round.
            ValueError: if the state was written by another algorithm or by a newer release.
        """
        self.refuse_in_flight()
        state = migrate_algorithm_state(state)
        try:
            agreed_samples = state["agreed_samples"]
            num_steps = state["num_steps"]
            self._restore(state)
        except KeyError as error:
            raise ValueError(
                f"the state of {type(self).__name__} needs {error}, so it was saved by another algorithm or an earlier "
                "version: start from its consensus model instead"
            ) from error
        self.progress.agreed_samples = agreed_samples
        self._num_steps = num_steps

    def begin_at(self, samples: int) -> None:
        """Restarts from the model's current parameters, as if `samples` samples had been seen.

        The parameters must be equal on all ranks. All other counts, such as SGP's rounds, start at 0.
        """
        self.progress.agreed_samples = samples

    def begin_from(self, state: dict[str, Any]) -> None:
        """Works like `begin_at`, but keeps what all ranks' states have in common, such as an outer momentum.

        Args:
            state: any one rank's result of `state_dict()` in the current format. All ranks' must be from one drain.
        """
        self.begin_at(state["agreed_samples"])

    def common_state(self) -> dict[str, torch.Tensor]:
        """Returns the live tensors that are equal on all ranks and that `begin_at` resets, such as an outer momentum.

        They are valid even while messages are in flight, so a checkpoint of a single rank can hold them.
        """
        return {}

    def close(self) -> None:
        """Frees the algorithm's communication resources after `finish()`. It is collective and idempotent.

        They are also freed when the process exits, so only a process that continues needs to call this.
        """
        self._closed = True
        self._algorithm_group.leave(self)

    def discard_state(self) -> None:
        """Drops the copies of the weights after `close()`, to make room for the algorithm that replaces this one."""

    def part_of_centre(self) -> torch.Tensor:
        """Returns a new vector in host memory whose sum over the ranks is the centre. It does not communicate."""
        return torch.zeros(self.parameters.num_elements, dtype=self.parameters.payload_dtype, device="cpu")

    def without_forecast(self) -> AbstractContextManager[None]:
        """Returns a context with the shared weights in place, if it `forecasts`. It does not communicate."""
        return nullcontext()

    def discard_forecast(self) -> list[nn.Parameter]:
        """Restores the shared weights, if it `forecasts`. Returns the parameters that no script had overwritten."""
        return []

    @property
    def holds_shared_weights(self) -> bool:
        """Whether all ranks have the same parameters between any two steps."""
        return self.replicas_are_identical and not self.forecasts

    @property
    def is_in_flight(self) -> bool:
        """Whether messages may be in flight, so that `state_dict()` would be incomplete."""
        return self._unfinished.has_steps

    def refuse_in_flight(self) -> None:
        """Raises RuntimeError if `is_in_flight` is true."""
        if self.is_in_flight:
            raise RuntimeError("the last steps may be in flight: call finish() first")

    def refuse_unreported_non_finite(self) -> None:
        """Raises FloatingPointError if an accelerator's last step was not finite. Call it before saving anything.

        It waits for the device, but does not communicate.
        """
        for check in self._finite_checks:
            if (step := check.peek()) is not None:
                raise FloatingPointError(
                    f"step {step} was not finite on rank {self.communicator.rank}, so its state must not be saved: "
                    "resume from an earlier state with a lower learning rate"
                )
        self._late_reads.read_all()

    def has_outdated_parameters(self) -> bool:
        """Returns whether the optimizer's groups have changed, or one of its parameters has been unfrozen."""
        return self._trainable_set.has_changed()

    def refuse_moved_parameters(self) -> None:
        """Raises ValueError if the optimizer's parameters are no longer the synchronised ones."""
        self._trainable_set.check(self.parameters)

    # -- methods that every algorithm implements -------------------------------------------------------------------

    @abstractmethod
    def _step(self, num_samples: int) -> None:
        """Takes the local step, and sends, waits for and applies the algorithm's messages."""

    @abstractmethod
    def _finish(self) -> Waits[None]:
        """Completes all communication. It is a generator that yields wherever it has to wait (see `waiting.py`)."""

    # -- methods that an algorithm may override --------------------------------------------------------------------

    def _set_up_worker(self, settings: Any, seed: int) -> None:
        """Creates the algorithm's own state, at the end of the constructor. It is collective."""

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        """Temporarily replaces this worker's parameters by the mean over all workers. It is collective."""
        if self.replicas_are_identical:
            yield
            return
        own = self.parameters.new_payload()
        self.parameters.copy_to(own)
        self.parameters.copy_from(self.communicator.average(own, self._name("consensus.weights")))
        try:
            yield
        finally:
            self.parameters.copy_from(own)

    def _skip_step(self) -> None:
        """Sends what other ranks wait for in a step for which this rank has no gradient."""

    def _state(self) -> dict[str, Any]:
        """Returns the algorithm's own entries of `state_dict()`."""
        return {}

    def _restore(self, state: dict[str, Any]) -> None:
        """Restores the entries of `_state()` from a complete `state_dict()`."""

    def _take_divisor(self, num_samples: int, loss_divisor: int | None) -> None:
        """Rescales the gradients so that they are the mean over this rank's samples."""
        rescale_to_mean(self.parameters.parameters, num_samples, loss_divisor)

    def _take_optimizer_step(self) -> None:
        self.updater.step()

    @property
    def active_updater(self) -> LocalUpdater:
        """The updater that runs the optimizer. It is `updater`, unless this algorithm delegates to another one."""
        return self.updater

    def _has_news(self) -> bool:
        """Returns whether `_answer` would do anything."""
        return False

    def _answer(self, *, asks: bool) -> None:
        """Serves other ranks, without touching the parameters, while this rank waits in another algorithm.

        Args:
            asks: whether to send a message even if this rank has nothing new to report.
        """

    # In most algorithms, a rank's n-th step waits only for what the others send in their first n steps, so all ranks
    # can reach a barrier after equally many steps. In a few, it may wait for what another rank would send in a later
    # step. If that rank is at a barrier, the two deadlock. These algorithms override the next three members.

    @property
    def awaited(self) -> int | None:
        """Identifies what this rank's step may be waiting for. It is None if no step ever needs assistance."""
        return None

    def can_assist(self, awaited: int) -> bool:
        """Returns whether `assist` would help a rank that reports `awaited`, without waiting for any rank."""
        return False

    def assist(self) -> None:
        """Sends, between two steps, what another rank waits for. It changes no parameter or optimizer state."""

    # -- building blocks for algorithms ----------------------------------------------------------------------------

    def _local_update(self) -> None:
        """Runs the optimizer on the gradients in `.grad`, and checks that the new parameters are finite."""
        with self._timed("local_update_seconds"):
            self._take_optimizer_step()
            self.check_finite(self._finite, self.parameters.health)
            self._late_reads.read_due()  # A bad gradient is reported first, because it would fail these checks too.

    def _run[T](self, waits: Waits[T]) -> T:
        """Runs a waiting generator to its end. Meanwhile, this process's other algorithms serve the other ranks."""
        return self._algorithm_group.run(self.communicator, self, waits)

    def _wait(self, handle: Handle) -> torch.Tensor:
        """Returns `handle.wait()`. Meanwhile, this process's other algorithms serve the other ranks."""
        if self._algorithm_group.unfinished.keys() - {self.number}:
            self._run(until(handle.done))
        return handle.wait()

    def _name(self, what: str) -> str:
        """Returns a name for an all-reduce that no other algorithm of this process uses."""
        return f"{what}.{self.number}"

    def name_of(self, parameter: torch.Tensor) -> str:
        """Returns a parameter's name, for use in an error message."""
        return self._trainable_set.name(parameter)

    def _record(self, event: str, **facts: Any) -> None:
        """Adds an event to the trace that the oracle replays."""
        if self._recorder is not None:
            self._recorder({"event": event, **facts})

    def _timed(self, counter: str) -> Timed:
        """Returns a context that adds its duration to a counter of `stats`, and appears in a profiler's trace."""
        return Timed(self.stats, counter, self.communicator.clock, self.device_timer)

    @property
    def _learning_rate(self) -> float:
        """The learning rate of the first parameter group that trains, or 0 if none does."""
        return next(filter(None, (rate_of(group) for group in self.optimizer.param_groups)), 0.0)

    @property
    def _compared_learning_rate(self) -> float:
        """One number by which ranks compare all groups' rates. In a geometric mean, low rates count as much as high."""
        rates = [rate for group in self.optimizer.param_groups if (rate := rate_of(group)) > 0]
        return geometric_mean(rates) if len(set(rates)) > 1 else max(rates, default=0.0)

    @property
    def _step_number(self) -> int:
        """The number of the current step, counted from 1."""
        return self._num_steps + 1

    def new_finite_check(self) -> FiniteCheck:
        """Returns a new check, whose last result `finish()` reads."""
        self._finite_checks.append(FiniteCheck())
        return self._finite_checks[-1]

    def check_finite(self, check: FiniteCheck, tensors: Sequence[torch.Tensor]) -> None:
        """Raises FloatingPointError if the `tensors` of the current step are not finite."""
        if (step := check.look(tensors, self._step_number)) is not None:
            self._refuse_non_finite(step)

    def _refuse_non_finite(self, step: int) -> None:
        raise FloatingPointError(
            f"the gradient at step {step} is not finite on rank {self.communicator.rank}, or its update overflowed"
        )

    # -- internals -------------------------------------------------------------------------------------------------

    def _begin_step(self) -> None:
        """Runs the checks that must come before a step sends or changes anything."""
        self._refuse_unready()
        self.refuse_moved_parameters()
        self._algorithm_group.begin_step(self)
        self._late_reads.begin_step()
        self._deferred.apply_to(self.parameters)

    def _finishing(self) -> Waits[None]:
        self._deferred.apply_to(self.parameters)
        yield from self._finish()

    def _end_finish(self) -> None:
        """Runs the checks that may raise, once no other rank waits for this one."""
        self._unfinished.finish()
        self.stats.bytes_on_wire += self.communicator.take_bytes_on_wire()
        for check in self._finite_checks:
            if (step := check.settle()) is not None:
                self._refuse_non_finite(step)
        self._late_reads.read_all()
        if self.device_timer is not None:
            self.device_timer.read(wait=True)

    def _refuse_unready(self) -> None:
        if self._in_consensus:
            raise RuntimeError(_IN_CONSENSUS)
        if self._closed:
            raise RuntimeError("the algorithm has been closed: create a new one")


def migrate_algorithm_state(state: Content) -> Content:
    """Returns a result of `Algorithm.state_dict()` in the current format. The tensors are not copied.

    Raises:
        FormatError: the format is too new.
    """
    version = check_format(state, "the algorithm's state", unversioned=2 if "num_steps" in state else 1)
    return with_format(migrate(state, version, _STATE_MIGRATIONS))


def _state_from_format_1(state: Content) -> Content:
    """Converts the states of SGD-AR and of ranks that do not lead their host. The others did not change."""
    if "round" not in state:
        return {"num_steps": 0, **state}
    # SGD-AR takes one round per step, and it had no error feedback because it could not round gradients.
    return {"num_steps": state["round"], "rests": {}, **state}


_STATE_MIGRATIONS: Migrations = {1: _state_from_format_1}


class Unfinished:
    """Tracks one algorithm's steps and `finish()` calls. It outlives the algorithm, because it is read at exit."""

    def __init__(self) -> None:
        self._num_steps = 0
        self._is_finished = False

    def count_step(self) -> None:
        """Records a step. From then on, other ranks may wait for this rank's next step."""
        self._num_steps += 1
        self._is_finished = False

    def finish(self) -> None:
        """Records that no rank waits for this one until it takes another step."""
        self._is_finished = True

    @property
    def has_steps(self) -> bool:
        """Whether steps have been taken since the last `finish()`."""
        return self._num_steps > 0 and not self._is_finished

    def describe(self) -> str:
        """Returns the message for `Communicator.at_end`, which is empty if the algorithm has been finished."""
        if self._is_finished:
            return ""
        steps = "1 step" if self._num_steps == 1 else f"{self._num_steps} steps"
        return remedy(
            f"ended without finish() after {steps}: call finish() or consensus() on every rank",
            if_unchanged=f"ended in the middle of training, after {steps}: let all ranks take the same steps",
        )


class DeferredUpdate:
    """The change that `Algorithm.assist` would have made to the parameters.

    Between two steps the parameters must stay as they are: autograd may be using them, or the script may have swapped
    in other weights for an evaluation.
    """

    def __init__(self) -> None:
        self._change: torch.Tensor | None = None

    @contextmanager
    def collecting(self, parameters: FlatParameters, weights: torch.Tensor) -> Iterator[None]:
        """Redirects all reads and writes of `parameters` to `weights`, and remembers how `weights` changed.

        Args:
            weights: a new payload that holds the weights as the algorithm last saw them.
        """
        change = -weights if self._change is None else self._change.sub_(weights)
        with parameters.redirected_to(weights):
            yield
        self._change = change.add_(weights)

    def apply_to(self, parameters: FlatParameters) -> None:
        """Adds the collected change, if there is one."""
        if self._change is not None:
            parameters.add_(self._change)
            self._change = None
