"""The weights of a host whose ranks shard the model.

FSDP has already averaged the gradients within the host when a step begins. The leader's unchanged algorithm takes its
step on the host's whole model (`shards.py`). In place of that model's optimizer, every rank runs the real one on its
shards, and weights move between the two only where the algorithm uses them (`on_demand.py`).

To the rest of pushreduce, `model` and `parameters` are those of the whole model. It is complete only after a drain.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.differing import differing, merge
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.initial_model import keeping
from pushreduce.algorithms.base.local_update import LocalUpdater, refuse_closure
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.worker.host_weights import Call, HostWeights
from pushreduce.algorithms.worker.sharding import synchronous
from pushreduce.algorithms.worker.sharding.lockstep import Activity, Lockstep
from pushreduce.algorithms.worker.sharding.on_demand import OnDemand
from pushreduce.algorithms.worker.sharding.shards import Shards, local_part, reshard, roots_of, shard_state
from pushreduce.algorithms.worker.sharding.support import check_frozen, check_sharded
from pushreduce.communication.interface.agreement import AgreedError, build_on_all
from pushreduce.communication.interface.broadcast import broadcast_differing
from pushreduce.communication.interface.communicator import Communicator, HostGroup
from pushreduce.communication.interface.errors import UsageError
from pushreduce.compression.link_probe import gather_async


class _StandIn(torch.optim.SGD):
    """The whole model's optimizer, which shows an algorithm the real one's groups. Its step only calls `update`."""

    def __init__(self, real: torch.optim.Optimizer, shards: Shards, update: Callable[[], None]) -> None:
        self.stands_in_for = real
        self._shards = shards
        self._update = update
        super().__init__(
            [
                {"params": [shards.whole_of[parameter] for parameter in group["params"]]}
                for group in real.param_groups
            ]
        )
        # Algorithms ask only whether a parameter has a gradient, so one element can stand for all.
        self._gradients = [
            parameter.new_zeros(()).expand_as(parameter) for parameter in shards.flat.parameters
        ]
        self.follow(has_gradients=False)

    def follow(self, *, has_gradients: bool) -> None:
        """Takes over the present options, and notes which parameters have gradients."""
        # LASGD's defaults depend on Nesterov momentum, but only on that of SGD.
        keys = ["lr", "weight_decay"]
        if isinstance(self.stands_in_for, torch.optim.SGD):
            keys += ["momentum", "nesterov"]
        for own, group in zip(self.param_groups, self.stands_in_for.param_groups, strict=True):
            own.update({key: group.get(key) for key in keys})
        for real, gradient in zip(self._shards.parameters, self._gradients, strict=True):
            self._shards.whole_of[real].grad = gradient if has_gradients and real.grad is not None else None

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self._update()


class _ShardUpdater(LocalUpdater):
    """Runs the real optimizer. Torch's own clipping already takes the norm over all shards of a DTensor."""

    def unscale(self, scale: torch.Tensor | None, found_inf: torch.Tensor | None) -> bool:
        if scale is not None or found_inf is not None:
            raise UsageError(
                "GradScaler is not supported with a sharded model: remove it, and compute in bfloat16"
            )
        return True

    def local_gradients(self) -> list[torch.Tensor]:
        """Returns this rank's shards of the gradients, without the empty ones."""
        return [shard for shard in map(local_part, self._gradients()) if shard.numel() > 0]

    def gradients_are_finite(self) -> bool:
        """Returns whether this rank's shards of the gradients are finite."""
        gradients = self.local_gradients()
        return not gradients or math.isfinite(sum_of(gradients))


class ShardedWeights(HostWeights):
    """One rank's shards. The ranks of a host must all make the same passes, steps and other calls.

    The constructor is collective. Create the worker inside `handed_over`, with `shards.whole_model` and `stand_in`.

    Args:
        name, settings: the algorithm among the hosts.
        model: a model to which `fully_shard` has been applied with the host's mesh.
        optimizer: an optimizer over its shards, which every rank runs.
        shared: see `Algorithm`. The host clips and skips its mean gradient.

    Raises:
        ValueError: on all ranks, for what `support.py` refuses.
    """

    updater: _ShardUpdater

    num_repeated = 0
    """The samples of the coming step that only repeat another rank's, and so are no progress."""

    def __init__(
        self,
        name: str,
        settings: Any,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        shared: Shared,
    ) -> None:
        refuse_closure(optimizer)
        check_sharded(name, settings, model, optimizer, communicator)
        self.frozen_checksums = check_frozen(model, communicator)
        hosts = group_of(communicator).split_by_host(communicator)
        self._all_ranks = communicator if name == ALL_REDUCE.algorithm else None
        """The job's ranks, if they average their gradients."""
        if self._all_ranks is not None:
            synchronous.average_shards(model, communicator, settings)
        self.optimizer = optimizer
        self._host = hosts.host
        self._leaders = hosts.leaders
        self.shards = shards = build_on_all(communicator, lambda: Shards(model, hosts.host))
        shards.write()
        self._host.barrier()
        if self._leaders is not None:
            broadcast_differing(self._leaders, shards.flat.parameters, "initial.whole")
        self.stand_in = _StandIn(optimizer, shards, lambda: self._on_demand.update())
        self.updater = _ShardUpdater(
            optimizer,
            shards.parameters,
            max_grad_norm=shared.get("max_grad_norm"),
            skip_non_finite=False,  # The host's ranks decide that together.
            scaler=None,
        )
        self._skips_non_finite = shared.get("skip_non_finite", False)
        self._num_updates = 0
        self._is_after_step = False
        self.is_updating = False
        self.drain_leaves_shards = False
        """Whether a drain neither writes nor reads the shards, because its caller takes care of them."""

    @contextmanager
    def handed_over(self) -> Iterator[None]:
        """Surrounds the creation of the worker, and then gives the shards the weights with which it starts."""
        with self.shards.flat.handed_over(), keeping(set(self.shards.whole_of.values())):
            yield
        self.lockstep = Lockstep(self._host, roots_of(self.shards.model))
        self.copy_from_leader()

    def allocate(self, worker: Algorithm, host: HostGroup) -> None:
        super().allocate(worker, host)
        self._finite = worker.new_finite_check()

    def connect(self) -> None:
        self._on_demand = OnDemand(self.shards, self._host, self._update)

    def close(self) -> None:
        self.lockstep.close()
        if self._all_ranks is not None:
            synchronous.stop_averaging(self.shards.model)

    # -- a round ---------------------------------------------------------------------------------------------------

    def check_parameters(self) -> None:
        optimizer = self.optimizer
        whole_of = self.shards.whole_of
        if len(optimizer.param_groups) != len(self.stand_in.param_groups) or any(
            parameter.requires_grad and not (parameter in whole_of and whole_of[parameter].requires_grad)
            for parameter in parameters_of(optimizer)
        ):
            raise UsageError(
                "parameters of a sharded model have been unfrozen or added during training: call finish() and close() "
                "on all ranks first, and create a new DistributedOptimizer afterwards"
            )

    def add_up(self, own: ControlCounters, loss_divisor: int | None, publish: Call) -> ControlCounters:
        activity = Activity.STEP if own.samples else Activity.DRAIN if own.finishing else Activity.SKIP
        # One bad gradient reaches the shards of only some ranks, so -1 tells the others.
        is_bad = own.samples and self._skips_non_finite and not self.updater.gradients_are_finite()
        with self._timed("blocked_seconds"):
            self.await_reads()
            samples, stops = self.lockstep.gather(activity, -1 if is_bad else own.samples, own.stop_wanted)
            publish()
            self._host.barrier()
        self.lockstep.awaits_backward &= not own.samples
        finishing, num_repeated = own.finishing * len(samples), self.num_repeated
        if self._all_ranks is not None and not finishing:
            row = samples[self._host.rank], own.stop_wanted, num_repeated if self._host.rank == 0 else 0
            with self._timed("blocked_seconds"):
                rows = gather_async(self._all_ranks, row, "shards.counters").wait()
            samples, stops, repeated = rows.round().long().T.tolist()
            num_repeated = sum(repeated)
        total = 0
        if min(samples) > 0:
            self._weigh_gradients(samples, loss_divisor)
            total = max(sum(samples) - num_repeated, 1)
            self.num_repeated = 0
        return ControlCounters(total, finishing, sum(stops))

    def await_reads(self) -> None:
        """Waits until the leader's GPU has read the whole model. After the next barrier, the ranks may write to it."""
        if (event := self._worker.parameters.last_read) is not None:
            event.synchronize()

    def _weigh_gradients(self, samples: list[int], loss_divisor: int | None) -> None:
        """Turns FSDP's mean over the ranks into the mean over their samples, if the losses had a common divisor."""
        if loss_divisor is None:
            if max(samples) > min(samples) + 1 and self._host.rank == 0:
                warnings.warn(
                    "the ranks have different numbers of samples, but FSDP gives their gradients equal "
                    "weights: use equal batches, or divide each summed loss by the mean number of samples of the ranks",
                    stacklevel=1,
                )
        elif (factor := loss_divisor * len(samples) / sum(samples)) != 1.0:
            for gradient in self.updater.local_gradients():
                gradient.mul_(factor)

    @contextmanager
    def leading(self, totals: ControlCounters) -> Iterator[None]:
        if self._host.rank == 0:
            self.stand_in.follow(has_gradients=not totals.finishing)
        if totals.finishing:
            if not self.drain_leaves_shards:
                self._publish()
            yield
            return
        self.shards.apply_held_back()
        self._is_after_step = True
        if self._host.rank == 0:
            with self._on_demand.leading(self._worker.parameters):
                yield
        else:
            yield
            self._on_demand.serve(self._timed)

    def _update(self) -> bool:
        self._num_updates += 1
        self.is_updating = True
        try:
            self.updater.step()
        finally:
            self.is_updating = False
        shards = [local_part(parameter) for parameter in self.shards.parameters]
        return self._finite.look(shards, self._num_updates) is None

    def _publish(self) -> None:
        """Completes the whole model."""
        with self._timed("communication_seconds"):
            self.shards.write()
        with self._timed("blocked_seconds"):
            self._host.barrier()

    def copy_from_leader(self) -> None:
        with self._timed("communication_seconds"):
            if self._is_after_step:
                if not self._on_demand.read_changed():
                    reshard(self.shards.model)
            elif not self.drain_leaves_shards:
                self.shards.read()
        self._is_after_step = False
        with self._timed("blocked_seconds"):
            self._host.barrier()

    # -- consensus and state ---------------------------------------------------------------------------------------

    @contextmanager
    def averaged(self, of_leader: AbstractContextManager[None], follow: Call) -> Iterator[None]:
        """Returns a context in which the shards hold the weights that the leader has inside `of_leader`.

        If the shards are changed inside the context, they keep their new values.
        """
        with ExitStack() as leaders_context:

            def leave() -> None:
                are_changed = self.lockstep.any(Activity.LEAVE, self.shards.are_changed())
                leaders_context.close()
                self._host.barrier()
                if not are_changed:
                    follow()

            leaders_context.enter_context(of_leader)
            follow()
            try:
                yield
            except AgreedError:  # After any other error, this rank may be the only one that leaves.
                leave()
                raise
            leave()

    @contextmanager
    def restarting(self, follow: Call, *, is_exact: bool) -> Iterator[None]:
        self.lockstep.gather(Activity.RESTART)
        self._publish()
        if self._leaders is not None and not is_exact:
            # Weights that the script has not replaced hold every host's own steps.
            whole = {str(index): parameter for index, parameter in enumerate(self.shards.flat.parameters)}
            merge(self._leaders, differing(self._leaders, whole).values(), torch.device("cpu"))
        yield
        follow()

    def load_whole(self, state: dict[str, Any]) -> None:
        """Loads the state dictionary of the whole model into the shards and the buffers. It is collective."""
        self.lockstep.gather(Activity.RESTART)
        self.shards.whole_model.load_state_dict(state)  # All ranks of the host write the same values.
        self._host.barrier()
        self.copy_from_leader()

    def accept_loaded(self) -> None:
        """Shards an optimizer state that a script has loaded whole, and checks its frozen weights. It is collective."""
        for part in parts_of(self.optimizer):
            shard_state(part)
        self.frozen_checksums = check_frozen(self.shards.model, self._worker.communicator)
