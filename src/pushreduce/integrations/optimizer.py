"""An algorithm in the form that every trainer knows: a torch optimizer, whose step is the algorithm's.

This file handles what a trainer does with an optimizer: closures, overflows that `GradScaler` finds, groups, hooks and
state. The algorithm and the checks around it are in `worker/`.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any, Literal, NoReturn, cast

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.interface.agreement import agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations import process, trainers
from pushreduce.integrations.choice import settings_of
from pushreduce.integrations.collectives.coordinator import coordinator_of, without_autograd
from pushreduce.integrations.worker import state as algorithm_state
from pushreduce.integrations.worker.combined_optimizer import CombinedOptimizer, parts_of
from pushreduce.integrations.worker.consensus import consensus
from pushreduce.integrations.worker.parameters import layout_of, parameters_of, refuse_sharded
from pushreduce.integrations.worker.worker import Worker

__all__ = ["DistributedOptimizer", "without_autograd"]


class DistributedOptimizer(torch.optim.Optimizer):
    """`optimizer`, stepping together with the other ranks' by an algorithm. The constructor is collective.

    Groups, state, defaults and any further attributes are those of `optimizer`. All ranks begin with rank 0's model and
    optimizer state. Make it after `model.to(device)`, because the parameters move into one flat buffer.

    Under all-reduce SGD, gradients are averaged when `backward()` ends, as under DDP. Under the other algorithms they
    are the rank's own until `step()`, and a step that `GradScaler` skips is skipped on this rank only.

    Args:
        optimizer: any torch optimizer over parameters of `model`, or a list of optimizers that share them out.
        model: its trainable parameters are synchronised.
        algorithm: a name of `--algorithm`.
        samples_per_step: what a step counts as where `step` is not told; 1: progress is counted in steps.
        worker: "process", or "host" after `init(worker="host")`.
        seed: of what the algorithm draws at random; the same on all ranks.
        max_grad_norm: clip the gradient of an update, averaged where the algorithm averages gradients, to this L2 norm.
        skip_non_finite: leave out the update of a step whose gradient is not finite; default: end all ranks.
        communicator: among whom; None: all ranks, after `init()`.
        settings: the algorithm's own, by their names on the command line (`tau_max=5`).

    Raises:
        ValueError: in one line, on all ranks alike: settings that are wrong, settings or models that differ between
            ranks, a sharded model, or as for `Algorithm`.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        model: nn.Module,
        algorithm: str = algorithms.DEFAULT,
        *,
        samples_per_step: int = 1,
        worker: Literal["process", "host"] = "process",
        seed: int = 0,
        max_grad_norm: float | None = None,
        skip_non_finite: bool = False,
        communicator: Communicator | None = None,
        **settings: Any,
    ) -> None:
        self.communicator = ranks = communicator or process.own_communicator()
        coordinator = coordinator_of(ranks)
        coordinator.meet("DistributedOptimizer()")
        wrapped: Any = build_on_all(
            ranks, lambda: CombinedOptimizer(optimizer) if isinstance(optimizer, list | tuple) else optimizer
        )

        def choose() -> tuple[Any, ...]:
            if any(isinstance(each, DistributedOptimizer) for each in parts_of(wrapped)):
                raise ValueError("the optimizer is a DistributedOptimizer already: wrap its own, once")
            if samples_per_step < 1:
                raise ValueError(f"samples_per_step is {samples_per_step}: a step has at least one")
            refuse_sharded(model, *parts_of(wrapped))
            layout = hashlib.sha256(repr(layout_of(model, wrapped)).encode()).digest()
            return (
                layout,
                settings_of(algorithm, settings),
                algorithm,
                worker,
                seed,
                max_grad_norm,
                skip_non_finite,
            )

        chosen = agree(ranks, choose)
        if any(each[1:] != chosen[0][1:] for each in chosen):
            raise UsageError("DistributedOptimizer's arguments differ between ranks: give all the same")
        if any(each[0] != chosen[0][0] for each in chosen):
            raise UsageError(
                "the ranks' models or optimizers differ in their tensors' shapes, types or requires_grad, or in their "
                "groups: build the same on all ranks"
            )
        # Torch's constructor makes hooks and names. It also sets groups, state and defaults, which are thrown away.
        self.wrapped = cast(torch.optim.Optimizer, SimpleNamespace())
        super().__init__([{"params": []}], {})
        self.wrapped = wrapped
        self.samples_per_step = samples_per_step
        self.name = algorithm
        self.trainer_unscales = False
        """A trainer sets this while it unscales gradients by itself, to be told that this optimizer does not."""

        def build(parameters: list[nn.Parameter]) -> Algorithm:
            return algorithms.build(
                algorithm,
                model,
                wrapped,
                ranks,
                chosen[0][1],
                worker=worker,
                seed=seed,
                drop_in=True,
                parameters=parameters,
                max_grad_norm=max_grad_norm,
                skip_non_finite=skip_non_finite,
            )

        self._worker = Worker(coordinator, model, wrapped, build)
        trainers.register(self)

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm, with its `progress` and `stats`."""
        return self._worker.algorithm

    @property
    def is_closed(self) -> bool:
        """Whether `close()` has been called."""
        return self._worker.is_closed

    # -- what is the wrapped optimizer's ---------------------------------------------------------------------------

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The wrapped optimizer's groups; schedulers change their rates in place."""
        return self.wrapped.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:
        self.wrapped.param_groups = groups

    @property
    def state(self) -> defaultdict[torch.Tensor, Any]:
        """The wrapped optimizer's state, which stays local."""
        return self.wrapped.state

    @state.setter
    def state(self, state: defaultdict[torch.Tensor, Any]) -> None:
        self.wrapped.state = state

    @property
    def defaults(self) -> dict[str, Any]:
        """The wrapped optimizer's defaults."""
        return self.wrapped.defaults

    @defaults.setter
    def defaults(self, defaults: dict[str, Any]) -> None:
        self.wrapped.defaults = defaults

    def zero_grad(self, set_to_none: bool = True) -> None:
        """As the wrapped optimizer does it."""
        self.wrapped.zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Refused, because the communication buffer was laid out when this optimizer was made.

        Raises:
            ValueError: always.
        """
        if "_worker" in vars(self):  # else it is torch's constructor that calls
            raise UsageError(
                "add_param_group after DistributedOptimizer was made: the new parameters would not travel; give the "
                "wrapped optimizer all groups before, or call finish() and close() and make another "
                "DistributedOptimizer"
            )

    def __getattr__(self, name: str) -> Any:
        """Further public methods and attributes are the wrapped optimizer's."""
        if name.startswith("_") or name in ("wrapped", "found_inf", "grad_scale"):
            raise AttributeError(f"DistributedOptimizer has no attribute {name!r}")
        value = getattr(self.wrapped, name)
        return self._worker.updates.guarded(name, value) if callable(value) else value

    def __setattr__(self, name: str, value: Any) -> None:
        is_own = name.startswith("_") or name in vars(self) or hasattr(type(self), name)
        if not is_own and "_worker" in vars(self) and name in vars(self.wrapped):
            setattr(self.wrapped, name, value)
        else:
            super().__setattr__(name, value)

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise TypeError(
            "a DistributedOptimizer cannot be copied or pickled, because it is connected to the other ranks: save or "
            "copy its state_dict()"
        )

    # -- steps -----------------------------------------------------------------------------------------------------

    def step(self, closure: Callable[[], Any] | None = None, *, num_samples: int | None = None) -> Any:
        """A step of the algorithm with the gradients as they are in `.grad`.

        Args:
            closure: computes the loss and the gradients; called once, before.
            num_samples: samples that the gradients are the mean of; None: `samples_per_step`.

        Returns:
            What the closure returned.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for each in parts_of(self.wrapped):  # else its scheduler warns when an update comes a step later
            each._opt_called = True  # type: ignore[attr-defined]
        if self._overflows():
            for parameter in parameters_of(self):
                parameter.grad = None
            self._worker.step(None)
        else:
            self._worker.step(self.samples_per_step if num_samples is None else num_samples)
        return loss

    def no_sync(self) -> AbstractContextManager[None]:
        """As DDP's: inside it, `backward()` sends nothing. It saves time under all-reduce SGD, and is never needed."""
        return self._worker.no_sync()

    def synchronize(self) -> None:
        """As Horovod's: under all-reduce SGD, `.grad` holds the mean over ranks afterwards. Collective."""
        self._worker.average_gradients()

    def skip_synchronize(self) -> AbstractContextManager[None]:
        """Horovod scripts call `step()` inside it. It does nothing, since gradients are not averaged twice anyway."""
        return nullcontext()

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Makes `GradScaler` call `step` even after an overflow, unless all ranks see that overflow and skip it."""
        early = self._worker.early_average
        return not self.trainer_unscales and not (early is not None and early.is_averaged)

    def _overflows(self) -> bool:
        """Whether `GradScaler`, which calls `step`, found an overflow; divides by its scale if that is to be done."""
        found, scale = getattr(self, "found_inf", None), getattr(self, "grad_scale", None)
        if found is not None and found.item():
            return True
        if scale is not None:
            inverse = scale.double().reciprocal().float()
            for gradient in self._gradients():
                gradient.mul_(inverse.to(gradient.device))
        return False

    def _gradients(self) -> Iterator[torch.Tensor]:
        return (parameter.grad for parameter in parameters_of(self) if parameter.grad is not None)

    # -- collective calls ------------------------------------------------------------------------------------------

    def consensus(self) -> AbstractContextManager[None]:
        """Inside it the model is the mean of all workers', and afterwards the worker's own. Collective; drains first.

        If the parameters are changed inside, as by `load_state_dict`, they stay as they are.
        """
        return consensus(self._worker)

    def finish(self) -> None:
        """Drains all that is in flight, answering ranks that still step. Collective, idempotent; `step` may follow."""
        self._worker.finish()

    def drain(self) -> None:
        """`finish`, or nothing inside `consensus()`, where nothing is in flight."""
        if not self._worker.is_in_consensus:
            self.finish()

    def reset(self) -> None:
        """Restarts the algorithm at the next step, from the parameters as they are then. All ranks call it."""
        self._worker.request_restart()

    def close(self) -> None:
        """Gives back what the algorithm holds of the cluster, after `finish()`. Collective, idempotent.

        Only a process that goes on needs it: the end of the process does so, too.
        """
        self._worker.close()

    # -- state -----------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """The wrapped optimizer's state, and the algorithm's. Local, and allowed at any time.

        Straight after `finish()` it includes this rank's own state: if every rank saves it beside its own model, the
        run resumes exactly. At any other time one rank's is enough, and all ranks resume from the model saved with it.
        """
        return self._state_dict(with_own=not self._worker.is_in_consensus)

    def consensus_state_dict(self) -> dict[str, Any]:
        """What `state_dict` gives inside `consensus()`. Local."""
        return self._state_dict(with_own=False)

    def _state_dict(self, *, with_own: bool) -> dict[str, Any]:
        part = algorithm_state.save(self._worker, self.name, with_own=with_own)
        return {**self.wrapped.state_dict(), algorithm_state.KEY: part}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores `state_dict()`, or a state of the wrapped optimizer alone. Local; load on all ranks.

        The model may be loaded before or after it: the algorithm restarts at the next step, from the model as it is.

        Raises:
            ValueError: a rank's own state under another algorithm, or a state from a later release.
        """
        algorithm_state.load(self._worker, self.name, state_dict.get(algorithm_state.KEY))
        self.wrapped.load_state_dict(
            {key: each for key, each in state_dict.items() if key != algorithm_state.KEY}
        )

    # Their hooks get the wrapped optimizer, which saves and loads.

    def register_state_dict_pre_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_state_dict_pre_hook(hook, prepend)

    def register_state_dict_post_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_state_dict_post_hook(hook, prepend)

    def register_load_state_dict_pre_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_load_state_dict_pre_hook(hook, prepend)

    def register_load_state_dict_post_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_load_state_dict_post_hook(hook, prepend)
