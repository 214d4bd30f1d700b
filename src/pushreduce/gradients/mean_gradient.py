"""The default end of a divided step: all ranks get the mean of their gradients in `.grad`.

The caller says which backward pass is the last and which weight it has, so each bucket of gradients leaves as soon as
that pass has filled it. When the passes have ended, a rank sends its remaining buckets and a small report. It then
waits for the means, which have the same bits on all ranks. Plain optimizers therefore keep all weights equal.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from operator import methodcaller
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from pushreduce import torch_private
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.base.algorithm import migrate_algorithm_state
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.local_update import rate_of, restore_sparse_gradients
from pushreduce.algorithms.base.progress import DeviceTimer, Stats, Timed
from pushreduce.algorithms.base.shares import Shares
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.worker.coordinator import AFTER_UNFREEZING, coordinator_of, without_autograd
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.compression.bit_chooser import BitChooser
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.gradient_sender import GradientSender, buckets_for
from pushreduce.compression.setting import Compression
from pushreduce.gradients.combiner import Combiner
from pushreduce.gradients.progress import Progress
from pushreduce.gradients.replicas import Replicas
from pushreduce.gradients.reports import Report, ReportExchange
from pushreduce.gradients.splitting.split import scale_gradients
from pushreduce.gradients.trained_parameters import TrainedParameters
from pushreduce.optimizer import trainers
from pushreduce.optimizer.batches.notices import Notices
from pushreduce.optimizer.collectives.sync_batchnorm import synchronise_batchnorm
from pushreduce.optimizer.guards import ddp
from pushreduce.optimizer.guards.parameters import refuse_sharded
from pushreduce.optimizer.guards.rank_local import refuse_outside
from pushreduce.optimizer.resuming import plain_optimizer
from pushreduce.optimizer.resuming.part import notice_of_other
from pushreduce.optimizer.resuming.saved_state import own_state_in
from pushreduce.optimizer.same_model import compare_code, compare_tensors, describe_tensors
from pushreduce.overrides import overriding
from pushreduce.settings.format_version import check_format
from pushreduce.uncompiled import uncompiled

_ALL_TAKE_EVERY_STEP = (
    "all ranks must take every step, so load checkpoints and end training on all ranks at once"
)
_WAIT = methodcaller("wait")


class MeanGradient(Combiner):
    """Averages the gradients of a model's divided steps. The constructor is collective.

    It stores one model size for the buckets, and compression adds one for the residuals.

    Args:
        optimizer: The script's plain optimizer, which this class never steps.
        compression: The format of the gradients. With "auto", the ranks of a single host average exactly.
        has_residuals: See `GradientBuckets`.
    """

    compares_batches = follows_shares = True
    has_mean_gradient = holds_shared_weights = True

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        compression: Compression,
        *,
        has_residuals: bool = True,
    ) -> None:
        self.model = model
        self.optimizer = optimizer
        self.communicator = communicator
        self.coordinator = coordinator_of(communicator)
        self.number = group_of(communicator).join()
        self.worker_of_rank = range(communicator.size)
        self.stats = Stats()
        self.before_closing = lambda: None
        self.is_automatic = compression.is_auto
        is_one_host = communicator.local_size == communicator.size
        self._compression = Compression() if compression.is_auto and is_one_host else compression
        self._has_residuals = has_residuals
        self.awaits_first_step = True
        """Whether the trainer has yet to ask `successor_of` about its loaded state."""
        self._num_builds = 0
        self._buckets: GradientBuckets | None = None
        self._sender: GradientSender
        self._hooks: list[RemovableHandle] = []
        self.has_own_checkpoint = False
        """Whether this rank has loaded residuals of its own, so that its checkpoint differs from that of rank 0."""
        self._weight: float | None = None
        """The weight with which gradients leave, during the last pass."""
        self._is_in_step = self._is_in_consensus = False
        self._loaded: dict[str, Any] | None = None
        """A state of the buckets that waits for the next step."""
        with self.coordinator.stopwatch.setting_up():
            compare_code(self.coordinator, model, "DividedStep()")
            refuse_sharded(model, optimizer)
            ddp.keep_wrappers_passive(model)
            compare_tensors(
                communicator, communicator.allgather(describe_tensors(model, optimizer)), optimizer
            )
            self._trained = TrainedParameters(model, optimizer)
            self._replicas = Replicas(communicator, model, optimizer, self.parameters, str(self.number))
        self.device_timer = DeviceTimer(self.stats, self.device) if self.device.type == "cuda" else None
        self.shares = Shares(self, 1, wait=lambda handle: self._wait_for_ranks(handle.done))
        self.progress = Progress(self.coordinator, self.shares, self.device, is_automatic=self.is_automatic)
        self.clock = self.progress.clock
        self.notices = Notices(communicator, self.progress)
        if communicator.size > 1:
            synchronise_batchnorm(model, self.coordinator, self.device)
        self.coordinator.other_steppers.append(self)
        trainers.open_means.add(self)

    @property
    def device(self) -> torch.device:
        return self.parameters[0].device

    @property
    def parameters(self) -> list[nn.Parameter]:
        """The parameters whose gradients are averaged."""
        return self._trained.parameters

    @property
    def is_closed(self) -> bool:
        return self not in trainers.open_means

    @property
    def shared_writes(self) -> Collection[torch.Tensor]:
        return self._replicas.norm_limits.weights

    @property
    def bit_chooser(self) -> BitChooser | None:
        """What chooses the number of bits for "auto". It is None for another format, or if nothing is sent."""
        return None if self.works_alone or self._buckets is None else self._buckets.chooser

    # -- a step ----------------------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        if self._is_in_step:
            return
        self._is_in_step = True
        if self._buckets is None:
            self.progress.begin_training(self.optimizer)
        if self._buckets is None or self._trained.have_changed() or not self._sender.fit():
            self._build_buckets()
        self._take_loaded_state()

    def divide(self, num_rows: int) -> tuple[int, ...]:
        return self.shares.draw(num_rows)

    def accumulating(self) -> AbstractContextManager[None]:
        if self._buckets is not None and self._buckets.is_in_flight:
            raise UsageError(
                "an error has interrupted this rank's last step after some gradients had left: let it end the script"
            )
        return nullcontext()  # Nothing leaves outside `last_pass`.

    @contextmanager
    def last_pass(self, weight: float) -> Iterator[None]:
        self._weight = None if self.works_alone else weight
        try:
            yield
        finally:
            self._weight = None
        # The caller now multiplies `.grad` by the slice's weight, which the sent copies have already.
        self._sender.allow_scaling()

    @uncompiled
    def _gradient_is_ready(self, index: int, _: torch.Tensor) -> None:
        """Sends a parameter's bucket if the last pass has filled it. Autograd calls this after each gradient."""
        if self._weight is None:
            return
        clock = self.communicator.clock
        began_at = clock.now()
        self._sender.add(index, self._weight)
        if self.device_timer is None:  # A GPU keeps computing meanwhile.
            self.stats.communication_seconds += clock.now() - began_at

    def combine(self, counts: Sequence[int], factor: float, checksum: int, *, steps_next: bool) -> bool:
        with without_autograd():
            self.coordinator.count_round()
            if self.works_alone:
                scale_gradients(self.parameters, factor)
            elif not self._average(factor, checksum):
                for parameter in self.parameters:
                    parameter.grad = None
                return False
        if not self.has_new_loss:  # Otherwise the step goes on, with a check and new passes.
            self._is_in_step = False
            self.progress.end_step(self)
        return True

    def _average(self, factor: float, checksum: int) -> bool:
        """Puts the means in `.grad`, unless the step must be repeated. Returns whether the checksums were equal."""
        refuse_outside(self._trained.outside)
        with self._timed("communication_seconds"):
            exchange = ReportExchange(self.coordinator, f"reports.{self.number}", self._report(checksum))
            self._sender.send_remaining(factor)
            self._replicas.send_statistics()
        with self._timed("blocked_seconds"):
            self._wait_for_ranks(exchange.done)
            reports = exchange.wait()
            # All ranks have sent everything by now. Waiting for a handle, unlike polling it, lets the CPU run ahead.
            means = self._sender.receive(_WAIT)
            self._replicas.share_buffers(reports)
        assert self._buckets is not None
        have_same_batches = len({report.batch_checksum for report in reports}) == 1
        self.has_new_loss = have_same_batches and any(report.has_new_loss for report in reports)
        is_discarded = self.has_new_loss or not have_same_batches
        have_unfrozen = any(report.has_new_parameters for report in reports)
        if is_discarded or have_unfrozen or any(report.must_resend for report in reports):
            # These means are not the step's. Each rank still has its own gradients, because only copies travel.
            self._buckets.reset_residuals()
            if have_unfrozen:
                self._build_buckets()
                self._take_loaded_state()
            return have_same_batches if is_discarded else self._average(factor, checksum)
        with self._timed("communication_seconds"):
            self._place(means, reports)
        with self._timed("blocked_seconds"):
            self._replicas.before_update()
        self._replicas.take_rates(reports[0].learning_rates)
        return True

    def _report(self, checksum: int) -> Report:
        buffers = self._replicas.buffers
        groups = self.optimizer.param_groups[: self._trained.num_groups]  # All reports are equally long.
        return Report(
            batch_checksum=checksum,
            has_new_parameters=self._trained.have_changed(),
            buffer_layout=buffers.layout(),
            has_new_buffers=buffers.have_changed(),
            has_new_loss=self.sees_new_loss,
            must_resend=self._sender.changed() is not None,
            learning_rates=[rate_of(group) for group in groups],
            has_gradient=[parameter.grad is not None for parameter in self.parameters],
        )

    def _place(self, means: Sequence[torch.Tensor], reports: Sequence[Report]) -> None:
        """Copies the means into `.grad`. A parameter that no rank has used keeps None, so that it is not updated."""
        assert self._buckets is not None
        are_used = map(any, zip(*(report.has_gradient for report in reports), strict=True))
        gradients, sources, unused = [], [], {}
        for index, (parameter, mean, is_used) in enumerate(
            zip(self.parameters, means, are_used, strict=True)
        ):
            if not is_used:
                unused[index] = mean
                continue
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            gradients.append(parameter.grad)
            sources.append(mean)
        if gradients:  # The means belong to the buckets, which the next step overwrites.
            torch_private.foreach_copy_(gradients, sources)
        if unused:
            self._buckets.keep_discarded(unused)
        for part in parts_of(self.optimizer):
            restore_sparse_gradients(part)

    def mean_async(self, loss: torch.Tensor) -> Callable[[], torch.Tensor]:
        handle = self.communicator.average_async(loss, f"loss.{self.number}")

        def wait() -> torch.Tensor:
            with self._timed("blocked_seconds"):
                if self.works_alone:  # No reports have shown that all ranks are in this step.
                    self._wait_for_ranks(handle.done)
                return handle.wait()

        return wait

    def stop_sending(self) -> None:
        self.works_alone = True
        self._replicas.settle()

    def _wait_for_ranks(self, is_done: Callable[[], bool]) -> None:
        """Waits for a message of all ranks, and raises CoordinationError if one has left the steps."""
        self.coordinator.wait_in_round(is_done, _ALL_TAKE_EVERY_STEP)

    def _timed(self, counter: str) -> Timed:
        return Timed(self.stats, counter, self.communicator.clock, self.device_timer)

    # -- the parameters ----------------------------------------------------------------------------------------------

    def _build_buckets(self) -> None:
        """Builds the buckets in the first step, and again after the script has unfrozen a layer. It is collective."""
        # The script may have frozen a layer between the constructor and the first step.
        earlier = [] if self._buckets is None else self.parameters
        trained = TrainedParameters(self.model, self.optimizer, earlier)
        parameters = trained.parameters
        with self.coordinator.stopwatch.setting_up(), without_autograd():
            call = AFTER_UNFREEZING if earlier else "the first step"
            if len(set(self.coordinator.all_gather_object(call, zlib.crc32(trained.layout().encode())))) > 1:
                raise UsageError(
                    "the ranks train different parameters: unfreeze and add layers on all ranks and between two "
                    "steps, because a rank may not run every forward pass"
                )
            if earlier:
                self._loaded = self._loaded or self._residuals_for(parameters)
            self._remove_hooks()
            self._trained = trained
            self._num_builds += 1
            self._replicas.follow(parameters)
            self._buckets, layout = buckets_for(
                self.communicator,
                parameters,
                self._compression,
                overlaps=not self._compression.rank,  # Low-rank factors are too small for several messages.
                name=f"gradients.{self.number}.{self._num_builds}",
                has_residuals=self._has_residuals,
            )
            if earlier:  # A new layer may be a SyncBatchNorm.
                synchronise_batchnorm(self.model, self.coordinator, self.device)
        self._sender = GradientSender(self._buckets, parameters, layout, self.stats)
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(partial(self._gradient_is_ready, index))
            for index, parameter in enumerate(parameters)
            if parameter.requires_grad
        ]

    def _residuals_for(self, parameters: Sequence[nn.Parameter]) -> dict[str, Any]:
        """Returns a state of the buckets with the residuals of those parameters that remain, at their new places."""
        place_of = {parameter: index for index, parameter in enumerate(parameters)}
        by_parameter = {self.parameters[index]: rest for index, rest in self.state_dict()["rests"].items()}
        return {"rests": {place_of[each]: rest for each, rest in by_parameter.items() if each in place_of}}

    def _remove_hooks(self) -> None:
        for hook in self._hooks:
            hook.remove()

    # -- the state -----------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's live state, whose entry "rests" holds the residuals by parameter index."""
        return self._loaded or ({"rests": {}} if self._buckets is None else self._buckets.state_dict())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a result of `state_dict` at the next step."""
        self._loaded = state
        self.has_own_checkpoint = self.communicator.rank > 0

    def _take_loaded_state(self) -> None:
        """Gives the buckets a loaded state, or the residuals that a `DistributedOptimizer` has left in a checkpoint."""
        if part := plain_optimizer.take_waiting(self.optimizer):
            check_format(part, "the optimizer's state")
            if part["algorithm"] == ALL_REDUCE.algorithm:
                if own := own_state_in(part, self.communicator):
                    self.has_own_checkpoint = self.communicator.rank > 0
                    self._loaded = self._loaded or {"rests": {}, **migrate_algorithm_state(own)}
            elif part["algorithm"] is not None:
                self.notices.say(notice_of_other(part["algorithm"]))
        if (state := self._loaded) is None:
            return
        self._loaded = None
        sizes = {index: parameter.numel() for index, parameter in enumerate(self.parameters)}
        assert self._buckets is not None
        # A state of other parameters is left out, which loses less than one step's gradient.
        if all(sizes.get(index) == rest.numel() for index, rest in state["rests"].items()):
            with without_autograd():
                self._buckets.load_state_dict(state)

    # -- between the steps ---------------------------------------------------------------------------------------------

    @contextmanager
    def consensus(self, *_: object) -> Iterator[None]:
        """Returns the context in which a trainer evaluates or saves. All ranks enter it, and it may be nested.

        The ranks hold the same model anyway, unless each works alone. They then take that of rank 0.
        """
        if self._is_in_consensus:  # A callback may save or evaluate on a single rank there.
            yield
            return
        with account_of(self.communicator).during("evaluation"), overriding(self, _is_in_consensus=True):
            self.settle()
            with self.coordinator.stopwatch.during("evaluation"):
                yield

    def settle(self) -> None:
        """Completes the small messages in flight. It is collective."""
        self.coordinator.barrier("the end of the steps")
        with without_autograd():
            self.shares.settle()
            self._replicas.settle()
            self._replicas.norm_limits.share()  # An evaluation may have shrunk rows.
            if self.works_alone:
                self._replicas.take_model_of_rank_0()
        self.progress.settle()

    def close(self) -> None:
        """Ends the training. It is collective, and a second call does nothing."""
        if self.is_closed:
            return
        self.before_closing()
        self.notices.close()
        self.settle()
        self._remove_hooks()
        self._buckets = None
        self.coordinator.other_steppers.remove(self)
        trainers.open_means.remove(self)
        ddp.release_wrappers(self.model)
