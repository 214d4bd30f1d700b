"""Makes a host whose ranks shard the model one worker of an algorithm that averages weights.

FSDP has already averaged the gradients within the host when a step begins. The step is:

    every rank runs the real optimizer on its shards
    the leader's unchanged algorithm takes a step on the host's whole model (`shards.py`)
        in place of its optimizer's update, all ranks write their shards into that model
    every rank reads its shards back

To the rest of the engine, `model` and `parameters` are those of the whole model. Between steps, all ranks may read it.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms import spec
from pushreduce.algorithms.base.algorithm import Algorithm, DeferredUpdate, Shared
from pushreduce.algorithms.base.differing import differing, merge
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.initial_model import keeping
from pushreduce.algorithms.base.local_update import LocalUpdater, refuse_closure
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.communication.interface.agreement import AgreedError, build_on_all
from pushreduce.communication.interface.broadcast import broadcast_differing
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices.gpus import synchronise
from pushreduce.engine.host_worker import HostWorker
from pushreduce.engine.sharding.lockstep import Activity, Lockstep
from pushreduce.engine.sharding.shards import Shards, local_part, roots_of
from pushreduce.engine.sharding.support import check_sharded

if TYPE_CHECKING:
    from typing_extensions import Unpack


class _StandIn(torch.optim.SGD):
    """The whole model's optimizer, which shows an algorithm the real one's groups. Its step only calls `update`."""

    def __init__(self, real: torch.optim.Optimizer, shards: Shards, update: Callable[[], None]) -> None:
        self._real, self._shards, self._update = real, shards, update
        super().__init__(
            [{"params": [shards.whole_of[each] for each in group["params"]]} for group in real.param_groups]
        )
        # Algorithms ask only whether a parameter has a gradient, so one element can stand for all.
        self._gradients = [each.new_zeros(()).expand_as(each) for each in shards.flat.parameters]
        self.follow(has_gradients=False)

    def follow(self, *, has_gradients: bool) -> None:
        """Takes over the present options, and notes which parameters have gradients."""
        # LASGD's defaults depend on Nesterov momentum, but only on that of SGD.
        keys = ("lr", "weight_decay", *("momentum", "nesterov") * isinstance(self._real, torch.optim.SGD))
        for own, group in zip(self.param_groups, self._real.param_groups, strict=True):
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


class ShardedHostWorker(HostWorker):
    """One rank of a host that shards the model. Its ranks must all make the same passes, steps and other calls.

    Args:
        name, settings, seed: the algorithm among the hosts.
        model: a model to which `fully_shard` has been applied with the host's mesh.
        optimizer: an optimizer over its shards, which every rank runs.
        shared: see `Algorithm`. The host clips and skips its mean gradient.

    Raises:
        ValueError: on all ranks, for what `support.py` refuses, and as `HostWorker` does.
    """

    def __init__(
        self,
        name: str,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: Any,
        *,
        seed: int,
        **shared: Unpack[Shared],
    ) -> None:
        refuse_closure(optimizer)
        check_sharded(name, settings, model, optimizer, communicator)
        hosts = group_of(communicator).split_by_host(communicator)
        self._host, self._leaders = hosts.host, hosts.leaders
        self.shards = shards = build_on_all(communicator, lambda: Shards(model, hosts.host))
        shards.write()
        self._host.barrier()
        if self._leaders is not None:
            broadcast_differing(self._leaders, shards.flat.parameters, "initial.whole")
        self._stand_in = stand_in = _StandIn(optimizer, shards, self._collect_update)

        def build(leaders: Communicator) -> Algorithm:
            implementation = spec(name).load_implementation(settings)
            inner: Algorithm = implementation(shards.whole_model, stand_in, leaders, settings, seed=seed)
            return inner

        with shards.flat.handed_over(), keeping(set(shards.whole_of.values())):
            super().__init__(shards.whole_model, stand_in, communicator, build)
        self.settings, self._real_optimizer = settings, optimizer
        self._whole_updater = super().active_updater
        self.updater = self._shard_updater = _ShardUpdater(
            optimizer,
            shards.parameters,
            max_grad_norm=shared.get("max_grad_norm"),
            skip_non_finite=False,  # The host's ranks decide that together.
            scaler=None,
        )
        self._skips_non_finite = shared.get("skip_non_finite", False)
        self._loss_divisor: int | None = None
        self._postponed = DeferredUpdate()
        self.lockstep = Lockstep(hosts.host, roots_of(model))
        self.drain_leaves_shards = False
        """Whether a drain neither writes nor reads the shards, because its caller takes care of them."""
        self._follow()

    @property
    def active_updater(self) -> LocalUpdater:
        """That of the whole model, which is the one that belongs to `optimizer`."""
        return self._whole_updater

    def _make_exchange(self) -> None:
        """Does nothing, because FSDP exchanges the gradients."""

    def _connect(self) -> None:
        self._leaders_progress = self._host.shared(4, torch.float64)

    def _publish(self) -> None:
        with self._timed("communication_seconds"):
            self.shards.write()
        with self._timed("blocked_seconds"):
            self._host.barrier()

    def _follow(self) -> None:
        self._follow_progress()
        if not self.drain_leaves_shards:
            with self._timed("communication_seconds"):
                self.shards.read()
        with self._timed("blocked_seconds"):
            self._host.barrier()  # After this barrier, the leader may change the whole model and its deal again.

    # -- a step ----------------------------------------------------------------------------------------------------

    def refuse_moved_parameters(self) -> None:
        optimizer, whole_of = self._real_optimizer, self.shards.whole_of
        if len(optimizer.param_groups) != len(self._stand_in.param_groups) or any(
            each.requires_grad and not (each in whole_of and whole_of[each].requires_grad)
            for each in parameters_of(optimizer)
        ):
            raise UsageError(
                "parameters of a sharded model have been unfrozen or added during training: call finish() and close() "
                "on all ranks first, and create a new DistributedOptimizer afterwards"
            )

    def _take_divisor(self, num_samples: int, loss_divisor: int | None) -> None:
        self._loss_divisor = loss_divisor  # The factor depends on the other ranks' samples too.

    def _step(self, num_samples: int) -> None:
        self._num_steps += 1
        # One bad gradient reaches the shards of only some ranks, so -1 tells the others.
        is_bad = self._skips_non_finite and not self._shard_updater.gradients_are_finite()
        samples, counters = self._begin_round(Activity.STEP, -1 if is_bad else num_samples)
        self.lockstep.awaits_backward = False
        if min(samples) < 0:
            self._take_round_without_update(counters)
            return
        counters.samples = sum(samples)
        with self._timed("local_update_seconds"):
            self.shards.apply_held_back()
            self._weigh_gradients(samples)
            self.updater.step()
            synchronise(
                self.shards.parameters[0].device
            )  # Otherwise the copies' time would include the whole step.
        if (inner := self._inner) is None:
            with self._timed("local_update_seconds"):  # The leader's algorithm counts it there too.
                self._collect_update()
        else:
            self._stand_in.follow(has_gradients=True)
            # The algorithm would apply this first, and the shards would then overwrite it.
            self._postponed, inner._deferred = inner._deferred, self._postponed
            self._lead(inner, counters, num_samples, all_finishing=False)
        self._follow()

    def _weigh_gradients(self, samples: list[int]) -> None:
        """Turns FSDP's mean over the ranks into the mean over their samples, if the losses had a common divisor."""
        if self._loss_divisor is None:
            if max(samples) > min(samples) + 1 and self._inner is not None:
                warnings.warn(
                    "the ranks of a host have different numbers of samples, but FSDP gives their gradients equal "
                    "weights: use equal batches, or divide each summed loss by the mean number of samples of the ranks",
                    stacklevel=1,
                )
        elif (factor := self._loss_divisor * len(samples) / sum(samples)) != 1.0:
            for gradient in self._shard_updater.local_gradients():
                gradient.mul_(factor)

    def _collect_update(self) -> None:
        """Puts the updated shards into the whole model, at the point where the algorithm runs its optimizer."""
        self._host.barrier()  # Until here, the algorithm may read the weights from before the update.
        self.shards.write()
        self._host.barrier()
        self._postponed.apply_to(self.parameters)

    def _skip_step(self) -> None:
        self._take_round_without_update(self._begin_round(Activity.SKIP)[1])

    def _finish(self) -> Waits[None]:
        self._take_round_without_update(self._begin_round(Activity.DRAIN)[1], finishing=True)
        yield from ()

    def _begin_round(self, activity: Activity, num_samples: int = 0) -> tuple[list[int], ControlCounters]:
        """Returns the samples of each rank of the host, and counters that say whether any of them wants to stop."""
        self._publish_needs(finishing=activity is Activity.DRAIN)
        with self._timed("blocked_seconds"):
            samples, stops = self.lockstep.gather(activity, num_samples, self._stop_wanted)
        return samples, ControlCounters(stop_wanted=sum(stops))

    def _take_round_without_update(self, counters: ControlCounters, *, finishing: bool = False) -> None:
        if not self.drain_leaves_shards:
            self._publish()  # A script may have changed the shards since the last step.
        if self._inner is not None:
            self._stand_in.follow(has_gradients=not finishing)
            self._lead(self._inner, counters, 0, all_finishing=finishing)
        self._follow()

    # -- consensus and state ---------------------------------------------------------------------------------------

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        """If the shards are changed inside the context, they keep their new values."""
        with ExitStack() as leaders_context:

            def leave() -> None:
                are_changed = self.lockstep.any(Activity.LEAVE, self.shards.are_changed())
                leaders_context.close()
                self._host.barrier()
                if not are_changed:
                    self._follow()

            if self._inner is not None:
                leaders_context.enter_context(self._inner._parameters_averaged())
            self._follow()
            try:
                yield
            except AgreedError:  # After any other error, this rank may be the only one that leaves.
                leave()
                raise
            leave()

    def _restore(self, state: dict[str, Any]) -> None:
        self.lockstep.gather(Activity.RESTART)
        self._publish()
        super()._restore(state)
        self._follow()

    def begin_at(self, samples: int) -> None:
        self.lockstep.gather(Activity.RESTART)
        self._publish()
        if self._leaders is not None:  # Weights that the script has not replaced hold every host's own steps.
            whole = {str(index): each for index, each in enumerate(self.shards.flat.parameters)}
            merge(self._leaders, differing(self._leaders, whole).values(), torch.device("cpu"))
        super().begin_at(samples)
        self._follow()

    def load_whole(self, state: dict[str, Any]) -> None:
        """Loads the state dictionary of the whole model into the shards and the buffers. It is collective."""
        self.lockstep.gather(Activity.RESTART)
        self.model.load_state_dict(state)  # All ranks of the host write the same values.
        self._follow()

    def close(self) -> None:
        super().close()
        self.lockstep.close()
