"""The training loop: the same for every algorithm, on a real, an emulated and a simulated cluster.

Owns the order of a run: steps until a milestone, then what is due there (evaluation, checkpoint, end). Knows no
algorithm by name, no launcher and no signal; the entry point (`cli/train.py`) hands it those.

Milestones are counts of global samples. A rank leaves its steps when *it* believes that one is reached and enters
`algorithm.finish()`, which returns when all ranks have. All act there on what they know alike: a request to stop, or
the milestone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import NoReturn, TypeVar

import torch
from torch import nn

from pushreduce.algorithms.base.phases import phase
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training import run_state
from pushreduce.training.checkpoint_pause import is_stopped_by_disk, save_checkpoint
from pushreduce.training.compute.autocast import autocast
from pushreduce.training.evaluate import EvaluationStoppedError, evaluate
from pushreduce.training.reporting.metrics import MetricsRecord
from pushreduce.training.reporting.pending_losses import PendingLosses, StepFacts
from pushreduce.training.reporting.profile import StepProfile
from pushreduce.training.reporting.straggler import StragglerDetector
from pushreduce.training.reporting.update_size import UpdateSize
from pushreduce.training.run import Run
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.interface import Workload

logger = logging.getLogger(__name__)

T = TypeVar("T")

_SMALLEST_SCALE = 2.0**-24  # float16's smallest number: 40 steps left out in a row, or more


class TrainingLoop(Run):
    """One rank's run from its set-up to its end.

    Args: those of `Run`, and
        stop_signal: what asks for a stop, or None.

    Raises:
        ValueError: settings that do not fit the data or the checkpoint; on all ranks alike.
    """

    def __init__(
        self,
        settings: Settings,
        communicator: Communicator,
        workload: Workload,
        model: nn.Module,
        run_directory: RunDirectory,
        device: torch.device,
        stop_signal: Callable[[], int | None] = lambda: None,
        recorded_ranks: Sequence[int] | None = None,
    ) -> None:
        super().__init__(settings, communicator, workload, model, run_directory, device, recorded_ranks)
        self.clock = communicator.clock
        self.stop_signal = stop_signal
        self._clock_started = 0.0
        self._loading_seconds = 0.0  # of the step under way
        if settings.resume:
            self.resumed_from_samples = run_state.restore(self)
        self.record = MetricsRecord(
            run_directory.metrics(communicator.rank) if communicator.rank in self.recorded_ranks else None,
            self.run_metadata,
            keep_until_step=self.num_steps if settings.resume else None,
            on_failure=self.on_disk_failure,
        )
        self._losses = PendingLosses(self._show_step)
        self._update_size = UpdateSize(self.algorithm)
        self._stragglers = StragglerDetector(communicator)
        num_profiled = settings.training.profile_steps if communicator.rank == 0 else 0
        self._profile = StepProfile(num_profiled, run_directory.profile, device)
        if self.trace:
            self.trace.save_initial(self.algorithm.parameters.parameters)

    def run(self) -> bool:
        """Trains to the end, or until asked to stop. Returns whether the end was reached. Collective."""
        progress = self.algorithm.progress
        self.model.train()
        try:
            while not self.milestones.ended:
                with self._on_the_clock():
                    while progress.samples < self.milestones.next and not progress.stop_requested:
                        self._step()
                        if self.stop_signal() is not None or is_stopped_by_disk(self):
                            self.algorithm.request_stop()
                    self._fetch_losses(all_of_them=True)
                own = self._own_parameters() if "evaluate" in self.milestones.next_actions else None
                with self._on_the_clock(), self._non_finite_aborts():
                    self.algorithm.finish()
                self._refuse_non_finite()
                if progress.stop_requested:
                    disk_recovered = save_checkpoint(self, self.record)
                    if not disk_recovered or any(self.communicator.allgather(self.stop_signal() is not None)):
                        self.record.close()
                        return False
                    self.algorithm.withdraw_stop()
                if progress.samples <= self.milestones.next - self.global_batch_size:
                    continue  # the estimate of a rank that is ahead of the others ran ahead, too
                self._act_on_milestone(own)
            run_state.save_final_model(self)
            self.record.close()
            return True
        except OSError as error:  # a full disk or an unreadable file, met by this rank alone
            self._abort(
                f"{error.filename or self.run_directory.path}: {error.strerror or error}; put that right, then add "
                "--resume"
            )
        except Exception:
            # Who ends first may take the others along, before their part of a checkpoint is written.
            self.checkpoints.await_others(self.settings.training.grace_seconds)
            raise
        finally:
            self._profile.close()
            with suppress(OSError):  # closed already, but where another error is to be told
                self.record.close()
            if self.trace:
                self.trace.close(self.algorithm.parameters.parameters)

    # -- one step --------------------------------------------------------------------------------------------------

    def _step(self) -> None:
        clock, stats = self.clock, self.algorithm.stats
        start = clock.now()
        before = (stats.local_update_seconds, stats.communication_seconds, stats.blocked_seconds)
        bytes_before = stats.bytes_sent
        samples_before = self.algorithm.progress.samples
        self._loading_seconds = 0.0
        learning_rate = self.learning_rate(samples_before)
        for group in self.optimizer.param_groups:
            group["lr"] = learning_rate
        loss, num_samples = self._forward_backward()
        computed = clock.now()
        in_backward = stats.communication_seconds - before[1]  # SGD-AR posts from inside backward()
        elsewhere = in_backward + self._loading_seconds  # loading is the loop's own, no part of compute
        with self._non_finite_aborts(), phase("algorithm_step"), self._last_update_measured(samples_before):
            self.algorithm.step(num_samples, loss_divisor=self.samples_per_step)
        if self.moving_average is not None:
            self.moving_average.update()
        self._profile.end_step()
        self.num_steps += 1
        facts = StepFacts(
            step=self.num_steps,
            samples=samples_before,
            epoch=samples_before / self.workload.num_train_samples,
            wall_seconds=self.wall_seconds + clock.now() - self._clock_started,
            learning_rate=learning_rate,
            num_samples=num_samples,
            loading_seconds=self._loading_seconds,
            compute_seconds=computed - start - elsewhere,
            local_update_seconds=stats.local_update_seconds - before[0],
            communication_seconds=stats.communication_seconds - before[1],
            blocked_seconds=stats.blocked_seconds - before[2],
            bytes_sent=stats.bytes_sent - bytes_before,
        )
        self._losses.add(loss, facts)
        self._stragglers.add(facts)
        if self._losses.are_due:
            self._fetch_losses()

    def _last_update_measured(self, samples: int) -> AbstractContextManager[None]:
        """Around the step after `samples`, which this rank may believe to be the last before an evaluation."""
        is_last = samples + self.global_batch_size >= self.milestones.next
        if is_last and "evaluate" in self.milestones.next_actions:
            return self._update_size.measuring()
        return nullcontext()

    def _fetch_losses(self, *, all_of_them: bool = False) -> None:
        """Steps whose losses have come from the device become records; none is shown that is not finite."""
        try:
            if all_of_them:
                self._losses.fetch_all()
            else:
                self._losses.fetch()
        except FloatingPointError as error:
            self._abort_diverged(str(error))

    def _show_step(self, loss: float, facts: StepFacts) -> None:
        record = self.record.step(loss, facts)
        if self.view:
            self.view.step(record)

    def _forward_backward(self) -> tuple[torch.Tensor, int]:
        """Leaves in `.grad` the gradient of the samples' summed losses by `samples_per_step`.

        Returns:
            The mean loss, on the device, and this rank's samples.
        """
        num_passes = self.settings.optimizer.accumulation_steps
        self.optimizer.zero_grad()
        losses, num_samples = [], 0
        for index in range(num_passes):
            batch = self._load(self.batches.__next__)
            is_last = index + 1 == num_passes
            with (
                self.emulated_compute.spending(self.num_steps),
                nullcontext() if is_last else self.algorithm.accumulating(),
                phase("forward_backward"),
            ):
                with autocast(self.device, self.settings.training.autocast):
                    loss = self.workload.loss(self.model, batch) * (batch.num_samples / self.samples_per_step)
                (loss if self.scaler is None else self.scaler.scale(loss)).backward()
            if self.batches.read_ahead:
                self._load(self.batches.prefetch)
            losses.append(loss.detach())
            num_samples += batch.num_samples
        return sum(losses[1:], losses[0]) * (self.samples_per_step / num_samples), num_samples

    def _load(self, read: Callable[[], T]) -> T:
        start = self.clock.now()
        try:
            with phase("load"):
                what = read()
        except ValueError as error:  # an unreadable file, met by this rank alone
            self._abort(str(error))
        self._loading_seconds += self.clock.now() - start
        return what

    def _own_parameters(self) -> torch.Tensor:
        own = self.algorithm.parameters.new_payload()
        self.algorithm.parameters.copy_to(own)
        return own

    def _refuse_non_finite(self) -> None:
        """Where the last update before a milestone diverged, no loss has shown it, and it must not be saved."""
        if self.scaler is not None and self.scaler.get_scale() < _SMALLEST_SCALE:
            self._abort(
                f"step after step was left out up to step {self.num_steps}, since no gradient was finite however small "
                "the loss's scale: take --autocast bfloat16"
            )
        if not self.algorithm.parameters.are_finite():
            self._abort_diverged(f"the parameters are not finite after step {self.num_steps}")

    @contextmanager
    def _non_finite_aborts(self) -> Iterator[None]:
        """An algorithm that receives, or would send, weights that are not finite says so."""
        try:
            yield
        except FloatingPointError as error:
            self._abort_diverged(str(error))

    def _abort_diverged(self, what: str) -> NoReturn:
        self._abort(f"{what}: lower --base-lr, add --warmup-epochs or --max-grad-norm")

    def _abort(self, message: str) -> NoReturn:
        """Ends all ranks for a reason that this one alone knows; what is on disk stays as it is."""
        with suppress(OSError):  # where the disk is full, the reason to tell is already known
            self.record.close()
        self.checkpoints.await_others(self.settings.training.grace_seconds)
        self.communicator.abort(
            f"error: rank {self.communicator.rank}: {message} (newest checkpoint: {self.checkpoints.newest or 'none'})",
            exit_code=2,
        )

    @contextmanager
    def _on_the_clock(self) -> Iterator[None]:
        self._clock_started = self.clock.now()
        yield
        self.wall_seconds += self.clock.now() - self._clock_started

    # -- milestones ------------------------------------------------------------------------------------------------

    def _act_on_milestone(self, own: torch.Tensor | None) -> None:
        due = self.milestones.next_actions
        if (warning := self._stragglers.look()) and self.communicator.rank == 0:
            logger.warning(warning)
        if own is not None:
            try:
                self._evaluate(own)
            except EvaluationStoppedError:
                # It may outlast the grace: the checkpoint first, the evaluation after a resume.
                self.algorithm.request_stop()
                return
        self.milestones.pass_next()
        if "checkpoint" in due:
            save_checkpoint(self, self.record)

    def _evaluate(self, own: torch.Tensor) -> None:
        update_norm = self._update_size.mean_norm()
        result = evaluate(
            self.algorithm,
            self.workload,
            own,
            batch_norm=self.settings.training.batch_norm,
            moving_average=self.moving_average,
            stop_wanted=lambda: self.stop_signal() is not None,
        )
        samples = self.algorithm.progress.samples
        record = self.record.evaluation(
            step=self.num_steps,
            samples=samples,
            epoch=samples / self.workload.num_train_samples,
            wall_seconds=self.wall_seconds,
            measured=result.measured,
            headline_by_rank=result.headline_by_rank,
            consensus_distance=result.consensus_distance,
            update_norm=update_norm,
            shown=self.algorithm.stats.shown(self.run_metadata.shows),
        )
        if self.view:
            self.view.evaluation(record, result.samples)
