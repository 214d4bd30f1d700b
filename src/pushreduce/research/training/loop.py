"""The training loop, which is the same for every algorithm on a real, an emulated or a simulated cluster.

The loop takes steps until it reaches a milestone, and then saves a checkpoint or ends. In between, it lets
`job_figures.py` observe the run. It names no algorithm, launcher or signal, which `cli/train.py` passes in.

A milestone is a count of global samples, that is, of the samples processed by all ranks together. Each rank stops
stepping when its own estimate of that count reaches the milestone. It then calls `worker.finish()`, which returns
once all ranks have called it. At that point the ranks agree on the count and on any stop request, so they all take the
same action. Ranks that share out the data (`shared_data.py`) instead stop when they have used all their batches from
before the milestone. Ranks that divide each batch (`global_batches.py`) know the count from their steps.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple, NoReturn, cast

import torch
from torch import nn

from pushreduce.algorithms.auto.explanation import since_resuming
from pushreduce.algorithms.base.progress import phase
from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import JoinError
from pushreduce.optimizer.speed.fastest_host import FastestHostWatch
from pushreduce.optimizer.speed.widths import report_width
from pushreduce.research.training import divergence
from pushreduce.research.training.compute.autocast import autocast
from pushreduce.research.training.compute.step_times import Times, step_times_of
from pushreduce.research.training.global_batches import StepPlan, job_of
from pushreduce.research.training.job_figures import JobFigures
from pushreduce.research.training.joining import LiveHosts
from pushreduce.research.training.memory import out_of_memory
from pushreduce.research.training.reporting.metrics import MetricsRecord
from pushreduce.research.training.reporting.pending_losses import PendingLosses, StepFacts
from pushreduce.research.training.reporting.profile import StepProfile
from pushreduce.research.training.reporting.whole_job import SpeedUp
from pushreduce.research.training.run import Run
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.run import Settings
from pushreduce.workloads.interface import Workload

logger = logging.getLogger(__name__)


# The smallest positive float16. The loss scale falls below it only after at least 40 consecutive skipped steps.
_MIN_LOSS_SCALE = 2.0**-24


class TrialStep(NamedTuple):
    seconds: float
    num_samples: int
    bytes_sent: int


class TrainingLoop(Run):
    """Runs the training on one rank.

    It takes the arguments of `Run` and one more.

    Args:
        stop_signal: Returns the number of a signal that has requested a stop, or None.

    Raises:
        ValueError: The settings do not fit the data or the checkpoint. All ranks raise the error.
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
        # This is collective, so it comes before the files, which one rank alone may fail to open.
        observer = communicator.open_observer()
        self.clock = communicator.clock
        self.stop_signal = stop_signal
        self._clock_started = 0.0
        self._job = job_of(settings, workload, model)
        self._fastest_host: FastestHostWatch | None = None
        if settings.resume:
            with self.account.during("resume"):
                self.resumed_from_samples = self._restore_run_state()
        self.record = MetricsRecord(
            run_directory.metrics(communicator.rank) if communicator.rank in self.recorded_ranks else None,
            self.run_metadata,
            keep_until_step=self.num_steps if settings.resume else None,
            on_failure=self.on_disk_failure,
        )
        self._losses = PendingLosses(self._show_step)
        self._times = step_times_of(self.algorithm)
        leader = self._worker.live_leader
        self._live_hosts = LiveHosts(leader, self._must_stop) if leader else None
        self.figures = JobFigures(
            self, observer, self.record, self._live_hosts, lambda: self.stop_signal() is not None
        )
        self._generation = 0
        self._has_asked_for_pause = False
        self._may_skip_milestone = not settings.resume
        self._samples_before_drain = 0
        """The largest sample count before a drain, which is a lower limit for the schedule.

        With --join, a drain leaves out the steps that have yet to be sent, but the schedule must not go back.
        """
        self.speed_up = SpeedUp(communicator)
        self._own: torch.Tensor | None = None
        """This worker's parameters from before a drain, until the evaluation that compares them with the consensus."""
        num_profiled = settings.training.profile_steps if communicator.rank == 0 else 0
        self._profile = StepProfile(num_profiled, run_directory.profile, device)
        if self.trace:
            self.trace.save_initial(self.algorithm.parameters.parameters)

    def run(self) -> bool:
        """Trains until the end or a stop request, and returns whether the end was reached. Call it on all ranks."""
        self.model.train()
        self.account.begin("training")
        self._last_checkpoint_at = self.clock.now()
        try:
            with self.explaining_failures():
                while not self.milestones.ended:
                    self._leave_to_fastest_if_due()
                    self._train_until_drained()
                    progress = self.algorithm.progress
                    with self._evaluating():
                        is_complete = self.figures.complete()
                    if not (is_complete or progress.stop_requested):
                        self.algorithm.request_stop()  # A signal has interrupted an observation.
                        continue
                    is_timed = progress.stop_requested and self._withdraw_timed_stop()
                    if progress.stop_requested:
                        disk_recovered = self._pause_for_checkpoint(self.record)
                        if not disk_recovered or any(
                            self.communicator.allgather(self.stop_signal() is not None)
                        ):
                            self.account.begin("exit")
                            self.record.close()
                            return False
                        self.algorithm.withdraw_stop()
                    if self._is_at_milestone(is_timed=is_timed):
                        self._act_on_milestone(is_timed=is_timed)
                    elif is_timed:
                        self._own = None
                        self._pause_for_checkpoint(self.record)
                self.account.begin("exit")
                self._save_final_model()
                self.record.close()
                return True
        finally:
            self._profile.close()
            # The file is still open only after an error, and that error is the one to report.
            with suppress(OSError):
                self.record.close()
            if self.trace:
                self.trace.close(self.algorithm.parameters.parameters)

    @contextmanager
    def explaining_failures(self) -> Iterator[None]:
        """Ends the job with one line after an error that only this rank may have met."""
        try:
            yield
        except FloatingPointError as error:
            rate = self.settings.optimizer.rate_option
            # A loss, or weights that the algorithm holds, received or was about to send, are not finite.
            message = f"{error}: lower {rate}, {divergence.REMEDY}"
            with suppress(OSError):  # If the disk is full, `message` is still the error to report.
                divergence.marker_of(self.run_directory.path).write_text(f"{message}\n")
            self._abort(message)
        except torch.OutOfMemoryError:
            self._abort(out_of_memory(self.settings, self.workload))
        except JoinError as error:
            self.communicator.abort(f"error: {error}", exit_code=2)
        except OSError as error:  # Only this rank has met the full disk or the unreadable file.
            self._abort(
                f"{error.filename or self.run_directory.path}: {error.strerror or error}; fix the problem, then "
                "rerun with --resume"
            )
        except Exception:
            # A rank that exits may terminate the others before they have written their part of a checkpoint.
            self.checkpoints.await_others(self.settings.training.grace_seconds)
            raise

    def take_trial_steps(self, limit: int) -> list[TrialStep]:
        """Takes the place of `run` in a dry run. Call it on all ranks."""
        steps: list[TrialStep] = []
        stats = self.algorithm.stats
        self.view = None
        self.model.train()
        while len(steps) < limit and self._has_step_left():
            start = self.clock.now()
            bytes_before = stats.bytes_sent
            num_samples = self._step()
            self._losses.fetch_all()  # It waits for the device.
            steps.append(TrialStep(self.clock.now() - start, num_samples, stats.bytes_sent - bytes_before))
        self._drain()
        self.record.close()
        return steps

    def watch_fastest_host(self) -> None:
        """Lets the fastest host train alone if the divided steps prove to be slower, as `auto` promises."""
        self._fastest_host = FastestHostWatch()

    def _leave_to_fastest_if_due(self) -> None:
        """Replaces the algorithm if the run has lost time to its fastest host. All ranks call it after a drain."""
        order = self.divided_order
        step = self._fastest_host.losing_step if self._fastest_host else None
        if step is None or order is None or self._job is None:
            return
        # A run of a named algorithm does not import the code that chooses.
        from pushreduce.algorithms.auto.choice import choose_fastest_host

        self._fastest_host = None
        rest = self._job._replace(num_steps=max(self._job.num_steps - self.num_steps, 1))
        choice = choose_fastest_host(
            self.communicator, self.model, self.optimizer, self._worker.parameters, rest, step
        )
        if choice is None:
            return
        with self.account.during("measurement"):
            order.draw_equally_far()
            self._replace_algorithm(choice.candidate.options)
        self._times = step_times_of(self.algorithm)
        self.figures.follow_algorithm()
        if self.view:
            self.view.follow(self.settings)
        if self.communicator.rank == 0:
            logger.info("from step %d on, %s", self.num_steps + 1, choice.reason)

    def _drain(self) -> None:
        self._worker.finish()
        if self.divided_order is not None:
            self.divided_order.shares.settle()

    def _train_until_drained(self) -> None:
        """Takes steps until a milestone, a change of algorithm or a stop request, and then drains the algorithm."""
        progress = self.algorithm.progress
        step_started = time.monotonic()
        self._own = None
        with self._counting_wall_time():
            while not progress.stop_requested and self._has_step_left() and not self._is_fastest_host_due():
                step_started = time.monotonic()
                self._step()
                self._observe(self._count_for_observations())
                self._has_asked_for_pause |= self._is_checkpoint_overdue()
                if self._must_stop() or self._has_asked_for_pause:
                    self.algorithm.request_stop()
            self._losses.fetch_all()
            if not (progress.stop_requested or self._is_fastest_host_due()):
                self._observe(self.milestones.next)  # The drain would bring the workers closer first.
        if self._worker.live is not None:
            self._samples_before_drain = max(self._samples_before_drain, progress.samples)
        with self.account.during("drains"):
            self._own = self._own_parameters() if "evaluate" in self.milestones.next_actions else None
            bytes_before = self.algorithm.stats.bytes_on_wire
            with self._counting_wall_time():
                self._drain()
            self.figures.add_drain(self.algorithm.stats.bytes_on_wire - bytes_before)
            self._drain_seconds = time.monotonic() - step_started
            self._abort_if_diverged()

    def _observe(self, samples: int) -> None:
        """Begins the observations up to this global sample count, and continues earlier ones, off the clock."""
        figures = self.figures
        if samples >= self.milestones.next_observation or figures.is_due:
            self._losses.fetch_all()
            paused_at = self.clock.now()
            with self._evaluating():
                self.optimizer.zero_grad()  # The gradients' memory serves for the copies.
                figures.observe_until(samples, self.wall_seconds + paused_at - self._clock_started)
                figures.advance_observations()
            self._clock_started += self.clock.now() - paused_at
        with self._explaining_bad_data():
            figures.report_if_due()

    def _count_for_observations(self) -> int:
        """Returns the global sample count. Identical replicas get the same, because they average no weights."""
        if self.algorithm.replicas_are_identical and self.divided_order is None:
            return self.algorithm.progress.agreed_samples
        return self._samples_so_far()

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        with self._explaining_bad_data(), self.account.during("evaluation"):
            yield

    @contextmanager
    def _explaining_bad_data(self) -> Iterator[None]:
        try:
            yield
        except AgreedError:
            raise
        except ValueError as error:  # Only this rank has met the unreadable file.
            self._abort(str(error))

    def _is_fastest_host_due(self) -> bool:
        return self._fastest_host is not None and self._fastest_host.losing_step is not None

    def _has_step_left(self) -> bool:
        """Returns whether this rank takes another step before the next milestone."""
        if self.shared_order is not None:
            return self.shared_order.has_batch_before(self.milestones.next)
        return self._samples_so_far() < self.milestones.next

    def _samples_so_far(self) -> int:
        """Returns the number of samples that all ranks together have trained on.

        Ranks that divide each batch need the same count. All-reduce SGD has it, also if the batches differ.
        """
        order = self.divided_order
        if order is None or (order.divider.is_exact and not self.algorithm.forecasts):
            return self.algorithm.progress.samples
        return order.samples

    def _is_at_milestone(self, *, is_timed: bool) -> bool:
        """Returns whether the ranks have reached the next milestone. All ranks call it after a drain."""
        if self._worker.live is not None and self.milestones.is_last:
            return all(self.communicator.allgather(self._worker.live.queue.has_ended))
        if self.shared_order is not None:
            return not any(
                self.communicator.allgather(self.shared_order.may_get_batch_before(self.milestones.next))
            )
        if self.divided_order is not None:
            return not any(self.communicator.allgather(self._has_step_left()))
        # A fast rank may have overestimated the global count, so that the milestone is still ahead.
        return self.algorithm.progress.samples > self.milestones.next - (
            1 if is_timed else self.global_batch_size
        )

    def _must_stop(self) -> bool:
        return self.stop_signal() is not None or self._is_stopped_by_disk()

    def _withdraw_timed_stop(self) -> bool:
        """Cancels a stop if it was requested only to agree on the step of a checkpoint by time. It is collective."""
        own = self._has_asked_for_pause, self._must_stop()
        self._has_asked_for_pause = False
        are_overdue, must_stop = zip(*self.communicator.allgather(own), strict=True)
        if is_timed := any(are_overdue) and not any(must_stop):
            self.algorithm.withdraw_stop()
        return is_timed

    # One training step

    def _step(self) -> int:
        """Returns the number of samples that this rank has trained on."""
        clock = self.clock
        stats = self.algorithm.stats
        bytes_before = stats.bytes_sent
        on_wire_before = stats.bytes_on_wire
        samples_before = self._samples_so_far()
        has_rejoined = self._has_rejoined()
        if not has_rejoined:
            samples_before = max(samples_before, self._samples_before_drain)
        self._samples_before_drain = 0
        if self._worker.live is not None:
            self._generation = self._worker.live.generation
            self._job_throughput.add(samples_before, clock.now(), has_rejoined=has_rejoined)
        part = None if self.parts is None else self.parts.begin_step()
        with self._times.computing():
            learning_rate = self.learning_rate(samples_before)
            self.figures.update_size.add_rate(learning_rate)
            for group in self.optimizer.param_groups:
                group["lr"] = learning_rate
            loss, num_samples = self._forward_backward(part)
        with phase("algorithm_step"), self._measuring_last_update(samples_before):
            if self.divided_order is not None and part is not None:
                self.divided_order.divider.step(num_samples, part.shares, loss_divisor=self.samples_per_step)
            else:
                self._worker.step(num_samples or None, loss_divisor=self.samples_per_step)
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
            loading_seconds=0.0,
            compute_seconds=0.0,
            local_update_seconds=0.0,
            communication_seconds=0.0,
            blocked_seconds=0.0,
            bytes_sent=stats.bytes_sent - bytes_before,
            bytes_on_wire=stats.bytes_on_wire - on_wire_before,
        )
        if has_rejoined:
            facts["follows_gap"] = True
        self._times.end_step(partial(self._add_times, facts, part))
        if self.parts is not None:
            self.parts.end_step()
        report_width(self.algorithm, self._job, self._say_width)
        if self._fastest_host is not None and self.divided_order is not None:
            self._fastest_host.add_step(self.algorithm, self.divided_order.shares)
        self._losses.add(loss, facts)
        return num_samples

    def _has_rejoined(self) -> bool:
        """Returns whether this host has taken over the job's model since its last step began."""
        return self._worker.live is not None and self._worker.live.generation != self._generation

    def _say_width(self, line: str) -> None:
        logger.info("%s", since_resuming(line) if self.settings.resume else line)

    def _add_times(self, facts: StepFacts, part: StepPlan | None, times: Times) -> None:
        facts.update(cast(StepFacts, times))
        if self.divided_order is not None and part is not None:
            self.divided_order.shares.add_times(
                part.num_rows,
                facts["loading_seconds"] + facts["compute_seconds"],
                facts["local_update_seconds"] + facts["communication_seconds"],
            )
        if warning := self.speed_up.add(facts):
            logger.warning(warning)

    def _measuring_last_update(self, samples: int) -> AbstractContextManager[None]:
        """Measures the step's update if this rank expects the step to be the last before an evaluation."""
        milestones = self.milestones
        is_last = samples + self.global_batch_size >= milestones.next_evaluation
        if self.shared_order is not None and milestones.next_evaluation == milestones.next:
            is_last = not self.shared_order.may_get_batch_before(milestones.next)
        return self.figures.update_size.measuring() if is_last else nullcontext()

    def _show_step(self, loss: float, facts: StepFacts) -> None:
        self._times.read()  # The loss has arrived, so the device has finished this step.
        self.figures.add_step(loss, facts)
        record = self.record.step(loss if facts["num_samples"] else math.nan, facts)
        if self.view:
            self.view.step(record)
            if self._live_hosts is not None:
                self._live_hosts.show(self.view, record["samples"], self.clock.now())

    def _forward_backward(self, part: StepPlan | None = None) -> tuple[torch.Tensor, int]:
        """Runs the forward and backward passes of one step.

        Afterwards, `.grad` holds the gradient of the summed per-sample losses divided by `samples_per_step`.

        Returns:
            The mean loss as a tensor on the device, and the number of samples that this rank processed.
        """
        num_passes = self.settings.optimizer.accumulation_steps if part is None else len(part.micro_batches)
        self.optimizer.zero_grad()
        if part is not None and not part.num_rows:
            self._load(self.batches.__next__)
            loss = torch.zeros((), device=self.device)
            # The others' gradients are scaled, and a scaler cannot undo that before its first use.
            return loss if self.scaler is None else self.scaler.scale(loss), 0
        losses = []
        num_samples = 0
        for index in range(num_passes):
            batch = self._load(self.batches.__next__)
            if self.shared_order is not None and part is None:
                self.shared_order.count_used()
            is_last = index + 1 == num_passes
            share = 1.0 if part is None else part.shares[self.communicator.rank] / num_passes
            with (
                self.emulated_compute.spending(self.num_steps, share),
                nullcontext() if is_last else self._worker.no_sync(),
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

    def _load[T](self, read: Callable[[], T]) -> T:
        try:
            with self._times.loading(), phase("load"):
                return read()
        except ValueError as error:  # Only this rank has met the unreadable file.
            self._abort(str(error))

    def _own_parameters(self) -> torch.Tensor:
        """Returns a copy in host memory. On a CPU, it takes the place of the gradients."""
        self.optimizer.zero_grad()
        return self.rank_model.copy_weights()

    def _abort_if_diverged(self) -> None:
        """Aborts a diverged run before it is saved. No loss reveals a bad last step before a milestone."""
        if self.scaler is not None and self.scaler.get_scale() < _MIN_LOSS_SCALE:
            self._abort(
                f"many consecutive steps up to step {self.num_steps} were skipped, because the gradients were not "
                "finite even at the smallest loss scale: use --autocast bfloat16"
            )
        if not self.algorithm.parameters.are_finite():
            raise FloatingPointError(f"the parameters are not finite after step {self.num_steps}")

    def _abort(self, message: str) -> NoReturn:
        """Terminates all ranks because of an error that only this rank has seen. Existing files stay as they are."""
        with suppress(OSError):  # If the disk is full, `message` is still the error to report.
            self.record.close()
        self.checkpoints.await_others(self.settings.training.grace_seconds)
        self.communicator.abort(
            f"error: rank {self.communicator.rank}: {message} (newest checkpoint: {self.checkpoints.newest or 'none'})",
            exit_code=2,
        )

    @contextmanager
    def _counting_wall_time(self) -> Iterator[None]:
        self._clock_started = self.clock.now()
        yield
        self.wall_seconds += self.clock.now() - self._clock_started

    # Milestones

    def _act_on_milestone(self, *, is_timed: bool) -> None:
        if self._worker.live is not None and self._has_missed_milestone():
            self._own = None
            self.milestones.pass_next()
            return
        due = self.milestones.next_actions
        if (own := self._own) is not None:
            self._own = None
            self._job_throughput.add(self.algorithm.progress.samples, self.clock.now())
            with self._evaluating():
                is_complete = self.figures.evaluate_drained(own)
            if not is_complete:
                # The evaluation could outlast the grace period, so save a checkpoint first and evaluate after resuming.
                self.algorithm.request_stop()
                return
        self.milestones.pass_next()
        if "checkpoint" in due or is_timed:
            self._pause_for_checkpoint(self.record)

    def _has_missed_milestone(self) -> bool:
        """Returns whether the other hosts had passed the milestone when this one joined."""
        # The first after a resume is kept, because a stop may have interrupted its evaluation.
        may_skip = self._may_skip_milestone
        self._may_skip_milestone = True
        return (
            may_skip
            and not self.milestones.is_last
            and all(self.communicator.allgather(self._has_rejoined()))
        )
