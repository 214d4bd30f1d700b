"""The contract between the training loop (or a user's own loop) and an algorithm, and what all algorithms share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from inspect import Parameter, signature
from typing import TYPE_CHECKING, Any, TypedDict, TypeVar

import torch
from torch import nn

from pushreduce._compat.formats.checkpoints import migrate_algorithm_state
from pushreduce._compat.formats.version import with_format
from pushreduce.algorithms.base.assisting import Assisting
from pushreduce.algorithms.base.consensus_buffers import average_buffers
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.progress import Progress
from pushreduce.algorithms.base.trainable_set import TrainableSet
from pushreduce.algorithms.base.unfinished import Unfinished
from pushreduce.algorithms.base.waiting import Waits, until
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.communication.interface.flat import FlatParameters

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")


Recorder = Callable[[dict[str, Any]], None]
"""Receives the events of a trace, as dictionaries that JSON can hold."""


class Shared(TypedDict, total=False):
    """What every algorithm takes beside its own settings."""

    max_grad_norm: float | None
    """Clip the gradient of an update to this L2 norm; None, the default: do not."""
    skip_non_finite: bool
    """Leave out the update of a step whose gradient is not finite, as a GradScaler does; default: end all ranks."""
    scaler: torch.amp.GradScaler | None
    """Of the loss whose gradients are given to `step`, which unscales them, leaves out what has overflowed and updates
    the scale. In SGD-AR gradients are averaged before, so all ranks leave out the same steps; else each its own."""
    recorder: Recorder | None
    """Receives the events of a trace; None, the default: no trace."""
    parameters: Sequence[nn.Parameter] | None
    """The parameters to synchronise; None, the default: all of the model's."""


class Algorithm(Assisting, ABC):
    """One worker of a decentralised algorithm, around a model and its optimizer.

    The constructor is collective: it broadcasts rank 0's parameters and buffers, so that all ranks begin at the same
    model. It moves the trainable parameters into one flat buffer that they alias from then on, so it must come after
    `model.to(device)`.

    Args:
        model: its parameters are synchronised; tied ones once, frozen ones not at all.
        optimizer: any torch optimizer over the model's parameters; its state stays local.
        communicator: real or simulated.
        settings: the algorithm's own section; None: its defaults.
        seed: of what the algorithm draws at random; the same on all ranks.
        shared: see `Shared`.

    Raises:
        ValueError: a model without trainable parameters, or on several devices; an optimizer that trains what is none
            of the model's, or wants a closure (LBFGS). In `step`, on one rank: what the optimizer trains is no longer
            what travels.
        FloatingPointError: in `step` and `finish`: a gradient of this rank is not finite. On accelerators one step
            late, but before `finish()` returns.
    """

    trains_alone = False
    """See `several.Member`."""
    replicas_are_identical = False
    """Whether all ranks apply the same mean gradients, so that weights are never averaged."""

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
        closure = signature(optimizer.step).parameters.get("closure")
        if closure is not None and closure.default is Parameter.empty:
            raise ValueError(
                f"{type(optimizer).__name__} evaluates the loss several times in a step, in a closure; ranks send one "
                "gradient a step: take another optimizer"
            )
        if unknown := shared.keys() - Shared.__annotations__.keys():
            raise TypeError(f"unknown arguments {', '.join(sorted(unknown))}")
        super().__init__(
            optimizer,
            communicator,
            FlatParameters(shared.get("parameters") or model.parameters()),
            max_grad_norm=shared.get("max_grad_norm"),
            skip_non_finite=shared.get("skip_non_finite", False),
            scaler=shared.get("scaler"),
        )
        self.model = model
        self._trainable_set = TrainableSet(model, optimizer, self.parameters)
        self.worker_of_rank = list(range(communicator.size))
        """Which worker each rank belongs to; every rank is one but where hosts are (`host_worker.py`)."""
        self.progress = Progress(size=communicator.size)
        self._recorder = shared.get("recorder")
        self._stop_wanted = False
        self._in_consensus = self._closed = False
        self._unfinished = Unfinished()
        communicator.at_end(self._unfinished.describe)
        self._algorithm_group = group_of(communicator)
        self.number = self._algorithm_group.join()
        """Among the algorithms of this process on this communicator."""
        for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
            communicator.broadcast(tensor.data, f"initial.{name}")

    # -- what a loop calls -----------------------------------------------------------------------------------------

    def step(self, num_samples: int, *, loss_divisor: int | None = None) -> None:
        """Takes one step of the algorithm; call it once per mini-batch, straight after `backward()`.

        Reads the gradients in `.grad` and leaves clearing them to the loop. On return the model's parameters are
        where the next gradient is to be taken.

        Args:
            num_samples: samples that the gradients are of.
            loss_divisor: what the sum of their losses was divided by, a number that all ranks share; None: their own
                number, so that the gradients are their mean. Where ranks' batches differ in size, as those of sentences
                do, it saves what averages gradients a second average.

        Raises:
            ValueError: that is less than one; see `skip_step`. Ranks have different divisors, and their gradients are
                averaged.
        """
        if num_samples < 1:
            raise ValueError(
                f"a step needs the gradient of at least one sample, got {num_samples}: leave it out"
            )
        self._begin_step()
        self._take_divisor(num_samples, loss_divisor)
        self._step(num_samples)
        self._unfinished.count_step()

    def skip_step(self) -> None:
        """In place of `step`, where this rank has no gradient to take one with."""
        self._begin_step()
        self._skip_step()
        self._unfinished.count_step()

    def accumulating(self) -> AbstractContextManager[None]:
        """Inside it `backward()` only adds to `.grad`: for all but the last backward pass of a step."""
        return nullcontext()

    def finish(self) -> None:
        """Drains all that is in flight. Collective, idempotent; `step()` may follow.

        Ranks may enter after different numbers of steps: inside, a rank keeps answering the others until all are in.
        Where a process has several algorithms on one communicator, this finishes all that have taken steps or left
        them out (`several.py`): a rank without any batch calls `skip_step()` once on each. They are to be made, and
        finished, in the same order on all ranks.
        """
        self._algorithm_group.finish(self.communicator, self)

    def request_stop(self) -> None:
        """Asks all ranks to stop, at the next agreement; `progress.stop_requested` then says so. Returns at once."""
        self._stop_wanted = True

    def withdraw_stop(self) -> None:
        """Takes back what any rank has asked for by `request_stop`. On all ranks, after `finish()`."""
        self.refuse_in_flight()
        self._stop_wanted = self.progress.stop_requested = False

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """The mean model of all workers in place of the worker's own; afterwards the worker's own again.

        Collective; drains first. The running statistics of BatchNorm are pooled over the workers
        (`consensus_buffers.py`).
        """
        self.finish()
        with self.consensus_after_finish():
            yield

    @contextmanager
    def consensus_after_finish(self) -> Iterator[None]:
        """`consensus()` for a caller that has just finished the algorithm. Collective."""
        # Not by name: an evaluation may put others in their place, such as the tables of longer texts.
        own_buffers = [(buffer, buffer.clone()) for buffer in self.model.buffers()]
        with self._parameters_averaged():
            average_buffers(self.model, self.communicator)
            self._in_consensus = True
            try:
                yield
            finally:
                self._in_consensus = False
                for buffer, own in own_buffers:
                    buffer.copy_(own)

    def state_dict(self) -> dict[str, Any]:
        """All state that is neither the model's nor the optimizer's. Local.

        Its tensors are those in use, as in a model's: copy what is to last beyond the next step.

        Raises:
            RuntimeError: while anything is in flight; call `finish()` first.
        """
        self.refuse_in_flight()
        common = {"agreed_samples": self.progress.agreed_samples, "num_steps": self._num_steps}
        return with_format({**common, **self._state()})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores `state_dict()`, the model having been restored.

        Raises:
            RuntimeError: while anything is in flight, or the algorithm cannot go back.
            ValueError: it is another algorithm's state, or a newer release's.
        """
        self.refuse_in_flight()
        state = migrate_algorithm_state(state)
        try:
            agreed_samples, num_steps = state["agreed_samples"], state["num_steps"]
            self._restore(state)
        except KeyError as error:
            raise ValueError(
                f"the state of {type(self).__name__} needs {error}: it is another algorithm's or an earlier version's; "
                "begin at its consensus model instead"
            ) from error
        self.progress.agreed_samples, self._num_steps = agreed_samples, num_steps

    def begin_at(self, samples: int) -> None:
        """Begins anew at the model's present parameters, equal on all ranks, as if `samples` had been seen.

        Only the samples go on: what an algorithm counts besides, such as SGP's rounds, begins at 0.
        """
        self.progress.agreed_samples = samples

    def close(self) -> None:
        """Gives back what the algorithm holds of the cluster, after `finish()`. Collective, idempotent.

        The end of the process does so, too: only a process that goes on needs it.
        """
        self._closed = True
        self._algorithm_group.leave(self)

    # -- what algorithms are made of -------------------------------------------------------------------------------

    @abstractmethod
    def _step(self, num_samples: int) -> None:
        """`step()` of the algorithm: the update, and what is sent and applied in it."""

    def _take_divisor(self, num_samples: int, loss_divisor: int | None) -> None:
        """Makes the gradients the mean of this rank's samples."""
        if loss_divisor not in (None, num_samples):
            gradients = [each.grad for each in self.parameters.parameters if each.grad is not None]
            torch._foreach_mul_(gradients, loss_divisor / num_samples)

    def _skip_step(self) -> None:  # nobody waits for a worker of most
        """What others wait for in a step of this rank, where it takes none."""

    def _state(self) -> dict[str, Any]:
        """The part of `state_dict()` that is the algorithm's own."""
        return {}

    def _restore(self, state: dict[str, Any]) -> None:  # of most there is something
        """Restores `_state()`, from all of `state_dict()`."""

    @property
    def is_in_flight(self) -> bool:
        """Whether messages may be in flight, so that `state_dict()` would be incomplete."""
        return self._unfinished.has_steps

    def refuse_in_flight(self) -> None:
        """Raises RuntimeError if `is_in_flight`."""
        if self.is_in_flight:
            raise RuntimeError("the last steps may be in flight: call finish() first")

    @abstractmethod
    def _parameters_averaged(self) -> AbstractContextManager[None]:
        """The mean of all workers' parameters in place of the own ones, then back. Collective."""

    @abstractmethod
    def _finish(self) -> Waits[None]:
        """`finish()`, as what it waits for."""

    def _finishing(self) -> Waits[None]:
        self._apply_deferred()
        yield from self._finish()

    def _end_finish(self) -> None:
        """Nobody waits for this rank any more."""
        self._unfinished.finish()
        for check in self._finite_checks:
            if (step := check.settle()) is not None:
                self._refuse_non_finite(step)

    def _has_news(self) -> bool:
        """Whether `_answer` would do anything."""
        return False

    def _answer(self, *, asks: bool) -> None:  # most have nothing to answer
        """What other ranks may wait for and what touches no parameters, while this one waits for something else.

        Args:
            asks: also with nothing new to say.
        """

    def _run(self, waits: Waits[T]) -> T:
        """Waits here, while the other algorithms of this process answer."""
        return self._algorithm_group.run(self.communicator, self, waits)

    def _wait(self, handle: Handle) -> torch.Tensor:
        """`handle.wait()`, likewise."""
        if self._algorithm_group.unfinished.keys() - {self.number}:
            self._run(until(handle.done))
        return handle.wait()

    def name_of(self, parameter: torch.Tensor) -> str:
        """A parameter's name, for a message."""
        return self._trainable_set.name(parameter)

    def _name(self, what: str) -> str:
        """Of an average: other algorithms of this process may have one under way of the same things."""
        return f"{what}.{self.number}"

    def _begin_step(self) -> None:
        """Before anything has been told to others in a step, or changed."""
        self._refuse_unready()
        self.refuse_moved_parameters()
        self._algorithm_group.begin_step(self)
        self._apply_deferred()

    def refuse_moved_parameters(self) -> None:
        """Raises ValueError if what the optimizer trains is no longer what is synchronised."""
        self._trainable_set.check(self.parameters)

    def _refuse_unready(self) -> None:
        if self._in_consensus:
            raise RuntimeError("the consensus model is in place of the worker's own: leave consensus() first")
        if self._closed:
            raise RuntimeError("the algorithm has been closed: make another one")

    def _record(self, event: str, **facts: Any) -> None:
        if self._recorder is not None:
            self._recorder({"event": event, **facts})
