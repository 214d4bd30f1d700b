"""`DistributedOptimizer`, which presents an algorithm to a training loop as a torch optimizer.

This module handles the optimizer interface that trainers rely on: closures, `GradScaler` overflows, parameter groups,
hooks and state dictionaries. `worker.py` runs the algorithm, and the checks around it are in `guards/`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any, Literal, NoReturn, cast

import torch
from torch import nn
from torch.utils.data import DataLoader
from torch.utils.hooks import RemovableHandle

from pushreduce import algorithms, torch_private
from pushreduce.algorithms.auto.candidates import SCALED
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.local_update import clear_gradients, with_copied_gradients
from pushreduce.algorithms.components.combined_optimizer import CombinedOptimizer, parameters_of, parts_of
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.gossip_facts import describe_graph_of
from pushreduce.algorithms.worker.membership.report import HostState
from pushreduce.algorithms.worker.sharding import is_sharded
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.agreement import agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer import joining, process, trainers
from pushreduce.optimizer.batches.script import ScriptBatches, refuse_without_local_steps
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice, JoiningChoice, Takeover
from pushreduce.optimizer.choice.synchronous_choice import SynchronousChoice
from pushreduce.optimizer.choice.timed_choice import TimedChoice
from pushreduce.optimizer.guards.worker import GuardedWorker, refuse_unsupported_sharding
from pushreduce.optimizer.keywords import (
    check_automatic,
    check_division,
    keyword_spelling,
    refusing_named_parameters,
    settings_of,
)
from pushreduce.optimizer.resuming import plain_optimizer
from pushreduce.optimizer.resuming.part import STATE_KEY, StateKeeper, is_own, keeping_own, outline_of, split
from pushreduce.optimizer.same_model import compare_code, compare_tensors, describe_tensors
from pushreduce.uncompiled import uncompiled, uncompiled_context


class DistributedOptimizer(torch.optim.Optimizer):
    """Wraps a torch optimizer so that all ranks train one model together. It replaces `DistributedDataParallel`.

    It runs the algorithm that you name. To get the model of one machine instead, use `DividedStep`.

    Create it on every rank, after `init()` and after `model.to(device)`, because it moves the parameters into one flat
    buffer. All ranks start from the model and optimizer state of rank 0. `param_groups`, `state`, `defaults` and all
    other public attributes are those of the wrapped optimizer, so learning-rate schedulers work as usual.

    Under all-reduce SGD, the gradients are averaged during `backward()`, as under DDP. Under the other algorithms,
    `.grad` holds this rank's own gradients until `step()`, and an overflow that `GradScaler` finds skips the step on
    this rank only. Under most algorithms the ranks' weights differ during training, so evaluate and save inside
    `consensus()`.

    Example:
        ```python
        pushreduce.init()
        optimizer = pushreduce.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model, "streaming")
        loader = optimizer.prepare(loader)
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss_function(model(inputs), targets).backward()
            optimizer.step()
        with optimizer.consensus():
            if pushreduce.rank() == 0:
                torch.save(model.state_dict(), "model.pt")
        ```

    Args:
        optimizer: A torch optimizer over parameters of `model`, or a list of optimizers with disjoint parameters. As
            under DDP, each rank keeps its own copy of any other tensor that it trains.
        model: The model whose trainable parameters are synchronised. Do not wrap it in DDP. It may be sharded
            with `fully_shard` over `host_mesh()`, which makes each host one worker.
        algorithm: The name of the algorithm, as for `pushreduce train --algorithm`. "auto" is all-reduce SGD in as
            many bits as the link has time for. "forecast" and "streaming" hide the time of slower links, but change the
            training. They measure the link and the first steps, and print the settings that they have chosen.
        samples_per_step: The number of samples that a step counts as if `step` is not given `num_samples`. With the
            default of 1, progress is counted in steps.
        worker: With "process", every rank is a worker of the algorithm. With "host", the ranks of a host form one
            worker, which requires `init(worker="host")`. "streaming" makes this choice itself.
        seed: The seed for the algorithm's random choices. It must be the same on all ranks.
        max_grad_norm: If it is given, the gradient is clipped to this L2 norm before each update. Algorithms that
            average gradients clip the mean gradient, and the others clip this rank's gradient.
        skip_non_finite: If it is True, an update whose gradient contains NaN or infinity is skipped. By default, such
            a gradient ends all ranks with an error.
        communicator: The ranks that train together. If it is None, all ranks that `init()` connected take part.
        join: The hosts of a job whose hosts come and go, such as "node0,node1,node2". Each host is started by itself,
            at any time, with the job's secret in `PUSHREDUCE_SECRET`. It needs `algorithm="streaming"`, and
            implies `pace="own"`. The ranks, and so all collective calls, are then those of this host.
        divide_batches: Announces a `DividedBatchSampler`, or with `join` a `SharedBatchSampler` whose batches the
            hosts divide. `prepare` does not need it.
        **settings: The algorithm's settings, named like its command-line flags, with underscores. Several algorithms
            share the following ones. `compression` is the format of messages, such as "bfloat16", "2bit",
            "topk:0.03" or "lowrank:4". `staleness` is the number of steps that training may continue while a message is
            in flight. `compression_rank` is the rank of the low-rank approximation that is sent.
            `allreduce_warmup_steps` is the number of initial steps that average over all workers. `residual` ("late" or
            "feedback") says whether the part of a gradient that compression leaves out is applied one step late or is
            added to the next gradient. A setting that the chosen algorithm does not have is an error.
            With `pace="own"`, which "streaming" and "localsgd" accept, a fast rank takes more steps instead of waiting.
            "streaming" also accepts `outer="whitened"`, whose local steps move farther and suit pre-training. With
            either of these or with `join`, "auto" means "streaming".

    Raises:
        ValueError: On all ranks, if a setting is invalid, if the arguments or models differ between ranks, if the
            model is sharded in another way, or if the algorithm does not support the model or the optimizer.
    """

    _takeover: Takeover | None = None
    """What is known from the start, if the optimizer takes over a job that has begun."""

    @refusing_named_parameters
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
        join: str | Sequence[str] | None = None,
        divide_batches: bool = False,
        **settings: Any,
    ) -> None:
        self.communicator = ranks = communicator or process.own_communicator()
        coordinator = coordinator_of(ranks)
        began_at = coordinator.stopwatch.unbooked_time()
        compare_code(coordinator, model, "DistributedOptimizer()")
        wrapped: Any = build_on_all(
            ranks, lambda: CombinedOptimizer(optimizer) if isinstance(optimizer, list | tuple) else optimizer
        )

        if join is not None:
            join = join if isinstance(join, str) else ",".join(map(str, join))
            settings = build_on_all(ranks, lambda: joining.settings_for(algorithm, settings))
            joining.close_earlier_in_notebook(coordinator)
        is_automatic = algorithm in algorithms.SELF_CHOOSING

        def check_arguments() -> tuple[tuple[bytes, bool], Any, tuple[Any, ...]]:
            """Checks the arguments, and returns what the ranks compare."""
            if any(isinstance(part, DistributedOptimizer) for part in parts_of(wrapped)):
                raise ValueError(
                    "the optimizer is a DistributedOptimizer already: pass a plain torch optimizer"
                )
            if samples_per_step < 1:
                raise ValueError(f"samples_per_step is {samples_per_step}: it must be at least 1")
            if is_automatic:
                check_automatic(algorithm, settings, worker, is_sharded=is_sharded(model))
            elif settings.get("measure_link") and join is None:
                raise ValueError(
                    'measure_link has no effect without join: pass algorithm="streaming" instead'
                )
            refuse_unsupported_sharding(coordinator, model, wrapped)
            check_division(
                settings, divide_batches, is_sharded(model), has_own_choice=is_automatic or join is not None
            )
            pace = "equal" if divide_batches and join is None else settings.get("pace", "equal")
            own_settings = {**settings, "pace": pace} if is_automatic else settings_of(algorithm, settings)
            others = (algorithm, worker, seed, max_grad_norm, skip_non_finite, join, divide_batches)
            return describe_tensors(model, wrapped), own_settings, others

        loaded = plain_optimizer.take_waiting(wrapped)
        facts = agree(ranks, lambda: (*check_arguments(), outline_of(loaded), is_own(loaded, ranks)))
        tensors_by_rank, settings_by_rank, others_by_rank, outlines, are_own = zip(*facts, strict=True)
        arguments_by_rank = list(zip(settings_by_rank, others_by_rank, strict=True))
        if any(of_rank != arguments_by_rank[0] for of_rank in arguments_by_rank):
            raise UsageError(
                "DistributedOptimizer's arguments differ between ranks: pass the same on all ranks"
            )
        agreed_settings = settings_by_rank[0]
        compare_tensors(ranks, tensors_by_rank, wrapped)
        # Torch's constructor sets up the hooks. It also assigns groups, state and defaults, which this placeholder
        # absorbs.
        self.wrapped = cast(torch.optim.Optimizer, SimpleNamespace())
        super().__init__([{"params": []}], {})
        self.wrapped = wrapped
        self.samples_per_step = samples_per_step
        self.name = algorithm
        """The name of the running algorithm."""
        automatic: AutomaticChoice | None = None
        if is_automatic:
            job = self._takeover.job if self._takeover else Job() if divide_batches else None
            name = algorithms.meant_by(algorithm, settings)
            if join is not None:
                automatic = JoiningChoice(ranks, model, wrapped, settings.get("outer", SCALED))
            elif name == algorithms.AUTO:
                automatic = SynchronousChoice(ranks, model, wrapped, job)
            else:
                automatic = TimedChoice(name, ranks, model, wrapped, job, **agreed_settings)
        elif is_sharded(model) and algorithms.spec(algorithm).is_baseline:
            from pushreduce.algorithms.worker.sharding.synchronous import (
                refuse_unequal_hosts,  # Only sharding needs it.
            )

            # `auto` waits until the first pass, because a loaded state may hold another choice.
            refuse_unequal_hosts(ranks.allgather(ranks.local_size))
        self._automatic = automatic
        self.leave_trainers_consensus: Callable[[], None] | None = None
        """Leaves the `consensus()` that a trainer has entered for a script's hooks, which may go on training."""
        self.trainer_unscales = False
        """Whether a trainer is unscaling the gradients itself, so that this optimizer does not claim to do so."""

        def build(parameters: list[nn.Parameter]) -> Algorithm:
            own = agreed_settings
            unit = worker
            if join is not None:
                joining.refuse_second(coordinator, is_rebuilt="_worker" in vars(self))
            if automatic is not None:
                chosen = automatic.for_parameters(parameters)
                self.name = chosen.algorithm
                keywords = chosen.settings
                unit = keywords.get("worker", "process")
                own = settings_of(
                    self.name, {key: value for key, value in keywords.items() if key != "worker"}
                )
            with keyword_spelling(self.name):
                return build_algorithm(
                    self.name,
                    model,
                    wrapped,
                    ranks,
                    own,
                    worker=unit,
                    seed=seed,
                    drop_in=True,
                    join=join,
                    parameters=parameters,
                    max_grad_norm=max_grad_norm,
                    skip_non_finite=skip_non_finite,
                )

        with keeping_own(model, wrapped, all(are_own)):
            self._worker = GuardedWorker(coordinator, model, wrapped, build)
            self.state_keeper = StateKeeper(self._worker, self.name, automatic)
            has_own_pace = join is not None or (settings.get("pace") == "own" and not divide_batches)
            self.batches = ScriptBatches(
                self,
                self.state_keeper,
                automatic,
                is_announced=divide_batches,
                has_own_pace=has_own_pace,
                meter=self._takeover.meter if self._takeover else None,
            )
            if outlines[0]:
                self.state_keeper.load(loaded if all(are_own) or ranks.rank == 0 else outlines[0])
        self._given_name = algorithms.meant_by(algorithm, settings, needs_local_steps=join is not None)
        self._register(has_loaded_part=bool(outlines[0]))
        if "graph" in settings and ranks.rank == 0 and (line := describe_graph_of(self.algorithm)):
            say_above_bars(f"pushreduce: {line}")
        coordinator.stopwatch.add("set_up", coordinator.stopwatch.unbooked_time() - began_at)

    def _register(self, *, has_loaded_part: bool) -> None:
        """Makes this optimizer known to the code that saves its state, and to the trainers' checks."""
        if not has_loaded_part and plain_optimizer.has_trained(self.wrapped):
            self.state_keeper.warn_of_missing(
                "the optimizer was wrapped with a state that lacks the algorithm's part",
                "load its state after pushreduce.init()",
            )
        plain_optimizer.keepers.add(self.state_keeper)
        trainers.register(self)

    @property
    def algorithm(self) -> Algorithm:
        """The running algorithm, which provides `progress` and `stats`."""
        return self._worker.algorithm

    @property
    def global_samples(self) -> int:
        """The number of samples that all ranks together have trained on, as counted by `step`. It does not communicate.

        It is exact after `finish()`, and otherwise an estimate that may fall slightly. Use it for schedules and for the
        end of training if the ranks take different numbers of steps.
        """
        return self.batches.global_samples()

    @property
    def hosts(self) -> list[HostState]:
        """With `join`, the name, state, speed and samples of every host so far. Only a host's first rank knows them."""
        leader = self._worker.live_leader
        return leader.rounds.report.hosts if leader else []

    @property
    def is_closed(self) -> bool:
        """Whether `close()` has been called."""
        return self._worker.is_closed

    # -- attributes of the wrapped optimizer -----------------------------------------------------------------------

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The wrapped optimizer's parameter groups. Schedulers change their learning rates in place."""
        return self.wrapped.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:
        self.wrapped.param_groups = groups

    @property
    def state(self) -> defaultdict[torch.Tensor, Any]:
        """The wrapped optimizer's state, such as its momentum. It is not exchanged during training."""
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
        """Resets the gradients by calling `zero_grad` of the wrapped optimizer."""
        clear_gradients(self.wrapped, set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group to the wrapped optimizer. All ranks must add the same groups."""
        if "_worker" in vars(self):  # Otherwise the caller is torch's constructor.
            self.wrapped.add_param_group(param_group)

    def __getattr__(self, name: str) -> Any:
        """Forwards all other methods and public attributes to the wrapped optimizer."""
        is_method = not name.startswith("__") and callable(
            getattr(type(vars(self).get("wrapped")), name, None)
        )
        if (name.startswith("_") and not is_method) or name in ("wrapped", "found_inf", "grad_scale"):
            raise AttributeError(f"DistributedOptimizer has no attribute {name!r}")
        value = getattr(self.wrapped, name)
        return self._worker.updates.guarded(name, value) if callable(value) else value

    def __setattr__(self, name: str, value: Any) -> None:
        is_mine = name.startswith("_") or name in vars(self) or hasattr(type(self), name)
        if not is_mine and "_worker" in vars(self) and name in vars(self.wrapped):
            setattr(self.wrapped, name, value)
        else:
            super().__setattr__(name, value)

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise TypeError(
            "a DistributedOptimizer cannot be copied or pickled, because it is connected to the other ranks: save or "
            "copy its state_dict()"
        )

    # -- steps -----------------------------------------------------------------------------------------------------

    def prepare(self, loader: DataLoader[Any], *schedulers: Any, epochs: int | None = None) -> Any:
        """Deals out the samples of one machine's loader to ranks that take local steps. All ranks must call it.

        Each rank gets an equal part of every batch. With `join` or `pace="own"`, each rank instead gets as many samples
        as it can train on, and the schedulers follow the samples of all. The loss must be a mean, or else go through
        `mark_loss`. The result is not one machine's model, for which there is `DividedStep`.

        Example:
            ```python
            loader, scheduler = optimizer.prepare(loader, scheduler)
            ```

        Args:
            loader: The training loader of one machine, with all the data and the whole batch size.
            *schedulers: The learning-rate schedulers of one machine, if there are any.
            epochs: The number of epochs of the whole run. Only `join` needs it.

        Returns:
            The loader and the schedulers to use from now on, or only the loader if no scheduler was passed.

        Raises:
            ValueError: On all ranks, if the algorithm averages gradients and the model is not sharded, or if the
                loader's batches cannot be divided or differ between the ranks.
        """
        refuse_without_local_steps(self._given_name, self._worker)
        prepared = self.batches.prepare(loader, schedulers, epochs)
        return prepared if schedulers else prepared[0]

    def step(self, closure: Callable[[], Any] | None = None, *, num_samples: int | None = None) -> Any:
        """Takes one step of the algorithm with the gradients in `.grad`.

        Args:
            closure: A function that computes the loss and the gradients. It is called once, before the step.
            num_samples: The number of samples that the gradients were averaged over. If it is None, those of a
                prepared loader are counted, and otherwise `samples_per_step` is used.

        Returns:
            The result of `closure`, or None if there is no closure.
        """
        if self.leave_trainers_consensus is not None:
            self.leave_trainers_consensus()
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        try:
            self._step(num_samples)
        except FloatingPointError as error:
            if ": " not in str(error):  # Otherwise it has a remedy already.
                error.args = (f"{error}: lower the learning rate, warm it up, or pass max_grad_norm",)
            raise
        return loss

    @uncompiled
    def _step(self, num_samples: int | None) -> None:
        # Without this, a scheduler warns about the order of calls if the first update is delayed.
        for part in parts_of(self.wrapped):
            torch_private.mark_as_stepped(part)
        scale = vars(self).get("grad_scale")  # A `GradScaler` sets this and `found_inf` for the step.
        found_inf = vars(self).get("found_inf")
        if found_inf is not None:
            self.batches.divider.note_loss_scaling()
        is_usable = (scale is None and found_inf is None) or self.algorithm.updater.unscale(scale, found_inf)
        self.batches.step(num_samples, is_usable=is_usable)

    def register_step_pre_hook(self, hook: Any) -> RemovableHandle:
        return super().register_step_pre_hook(partial(self._run_step_hook, hook))

    def register_step_post_hook(self, hook: Any) -> RemovableHandle:
        return super().register_step_post_hook(partial(self._run_step_hook, hook))

    def _run_step_hook(self, hook: Callable[..., Any], *arguments: Any) -> Any:
        with with_copied_gradients(parameters_of(self.wrapped)):
            return hook(*arguments)

    @uncompiled
    def no_sync(self) -> AbstractContextManager[None]:
        """Returns a context in which `backward()` does not communicate, like `no_sync()` of DDP.

        It makes gradient accumulation faster under all-reduce SGD. It is never needed for correctness.
        """
        return uncompiled_context(self._worker.no_sync)

    @uncompiled
    def synchronize(self) -> None:
        """Averages `.grad` over all ranks under all-reduce SGD, as in Horovod. All ranks must call it.

        It does nothing if the gradients are already averaged, or if the algorithm does not average them before
        `step()`.
        """
        self._worker.average_gradients()

    def skip_synchronize(self) -> AbstractContextManager[None]:
        """Returns a context that does nothing, for Horovod scripts. `step()` never averages gradients a second time."""
        return nullcontext()

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Makes `GradScaler` call `step` even after an overflow, unless all ranks see that overflow and skip it."""
        early = self._worker.early_average
        return not self.trainer_unscales and not (early is not None and early.is_averaged)

    # -- collective calls ------------------------------------------------------------------------------------------

    @uncompiled
    def consensus(self, *averages: object) -> AbstractContextManager[None]:
        """Returns a context in which the model holds the consensus weights, for evaluation or saving.

        The consensus model is the mean of all workers' models, and is identical on all ranks. All ranks must enter the
        context, even if only one of them uses the model. On entry, all communication in flight is completed. On exit,
        each worker gets its own weights back, unless you changed the parameters inside the context, for example with
        `load_state_dict`. In that case training continues from the changed parameters.

        Args:
            *averages: Averages of the weights (EMA, SWA) that each rank updates from its own model. Each is a module, a
                list or dictionary of tensors, or an object that holds one. All ranks get those of rank 0.
        """
        return uncompiled_context(lambda: self._worker.consensus(*averages))

    @uncompiled
    def finish(self) -> None:
        """Completes all communication that is in flight. All ranks must call it.

        Ranks may call it after different numbers of steps: a rank that is done keeps serving those that are still
        training. A second call does nothing, and training may continue afterwards.
        """
        if self.leave_trainers_consensus is not None:
            self.leave_trainers_consensus()
        self._worker.finish()

    def reset(self) -> None:
        """Restarts the algorithm at the next step, from the parameters as they are then. All ranks must call it."""
        self._worker.request_restart()

    @uncompiled
    def close(self) -> None:
        """Releases the algorithm's communication resources. All ranks must call it, after `finish()`.

        You need it only if the process continues with other work, because the resources are also released at exit. A
        second call does nothing.
        """
        if not self.is_closed:
            self.batches.divider.close()
        self._worker.close()

    # -- state -----------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the state of the wrapped optimizer and of the algorithm. It does not communicate.

        Directly after `finish()`, the result includes this rank's own algorithm state. If every rank saves it with its
        own model, the run resumes exactly. At any other time it is enough to save the state and the model of one rank,
        and all ranks then resume from that model. That does not hold for a sharded model, of which a rank has only a
        part.
        """
        return self._state_dict(with_own=True)

    def consensus_state_dict(self) -> dict[str, Any]:
        """Returns the state without this rank's own algorithm state, as `state_dict()` does inside `consensus()`."""
        return self._state_dict(with_own=False)

    @uncompiled
    def _state_dict(self, *, with_own: bool) -> dict[str, Any]:
        part = self.state_keeper.save(with_own=with_own)
        with plain_optimizer.without_parts():
            return {**self.wrapped.state_dict(), STATE_KEY: part}

    @uncompiled
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads a saved state. It does not communicate, but every rank must load one.

        You may load the model before or after this call, because the algorithm restarts only at the next step. With
        "auto", "forecast" or "streaming", the call is collective if the state holds other settings than those in use.

        Args:
            state_dict: The result of `state_dict()`, or the state of a plain optimizer like the wrapped one.

        Raises:
            ValueError: If the state includes a rank's own state for a different algorithm, or is from a later release.
        """
        plain, part = split(state_dict)
        self.state_keeper.load(part, is_strict=True)
        with plain_optimizer.without_parts():
            self.wrapped.load_state_dict(plain)

    # These hooks are registered on the wrapped optimizer, which does the saving and loading.

    def register_state_dict_pre_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_state_dict_pre_hook(hook, prepend)

    def register_state_dict_post_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_state_dict_post_hook(hook, prepend)

    def register_load_state_dict_pre_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_load_state_dict_pre_hook(hook, prepend)

    def register_load_state_dict_post_hook(self, hook: Any, prepend: bool = False) -> RemovableHandle:
        return self.wrapped.register_load_state_dict_post_hook(hook, prepend)
