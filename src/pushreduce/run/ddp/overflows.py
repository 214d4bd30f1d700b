"""Makes all ranks of a DDP script skip a step if the gradient of one is not finite.

Under DDP such a gradient spreads to all ranks in `backward()`, so each `GradScaler` lowers its scale, and each script
takes the same branch. An algorithm that communicates in the background knows only the rank's own gradient at that time.
The overflow is therefore shown later, in the same step on all ranks:

| Step | The rank with the overflow | All ranks |
| --- | --- | --- |
| k | Its script sees zeros, and it contributes no gradient | They send whether they had an overflow |
| k + 1 | | They read those reports, which have crossed the link during the step |
| k + 2 | | Their scripts see NaN in every gradient, and skip the step |

All ranks drain the algorithm's messages in flight at the end of training, or when a rank makes a collective call after
fewer steps than the others.
"""

from __future__ import annotations

import math

from pushreduce import torch_private
from pushreduce.algorithms.worker.direct import Arrival
from pushreduce.optimizer.batches.divider import BatchDivider
from pushreduce.optimizer.guards.worker import GuardedWorker

_STEPS_BETWEEN_LOCAL_REPORTS = 4
"""The number of steps between two reports if each rank has its own weights.

Such ranks may be some steps apart, and a report in every step would make them wait for each other.
"""


class SharedOverflows(BatchDivider):
    """Takes a rank's steps, and edits its gradients after each backward pass, so that all ranks overflow together.

    An overflow goes through three states:

    1. Hidden. The rank zeroes its gradients, and sets `_has_overflowed`.
    2. Reported. Each rank regularly sends that flag to all, in one byte, and then reads the previous
       round of reports. If any of those is set, every rank sets `_num_passes_to_spoil` and clears its flag.
    3. Shown. Every rank fills the gradients of that many backward passes with NaN. The round of reports
       that is still in flight repeats the same overflow, and is ignored.

    The constructor is collective.
    """

    def __init__(self, worker: GuardedWorker) -> None:
        self._worker = worker
        self._messages = worker.coordinator.open_direct()
        self._name = f"overflows.{worker.algorithm.number}"
        self._num_drains = 0
        self._num_unreported_steps = 0
        self._reports: Arrival | None = None
        """The reports of all ranks that are in flight."""
        self._are_reports_outdated = False
        """Whether the reports in flight were sent before the last overflow was shown, and so may repeat it."""
        self._is_alone = False
        """Whether another rank has run out of batches, and so sends no reports until the next drain."""
        self._has_overflowed = False
        """Whether this rank has hidden an overflow that the scripts have yet to see."""
        self._is_step_lost = False
        """Whether this rank has zeroed its gradients in the current step, and so contributes none."""
        self._num_passes = 0
        """The backward passes since the last step, except those that only accumulate, as under `no_sync()`."""
        self._num_passes_to_spoil = 0
        """The number of coming backward passes whose gradients are to be filled with NaN."""
        self._is_spoilt = False
        """Whether the latest backward pass of the current step was spoilt."""
        self._overflowed_rank = 0
        """The first rank that has reported the latest overflow, for the error message."""
        worker.passes.listen(self._after_pass)

    def _after_pass(self) -> None:
        """Spoils the gradients if an overflow is due to be shown, and otherwise hides a new overflow of this rank.

        Nothing needs hiding if the algorithm averages the gradients during `backward()`, as DDP does.
        """
        worker = self._worker
        if not worker.syncs_after_backward:  # The pass only accumulates, as under `no_sync()`.
            return
        was_spoilt = self._is_spoilt
        if was_spoilt:
            # The script has skipped the step after that pass. Clipping is only recorded for the coming step, so any
            # that the script has asked for must not carry over to this one.
            worker.forget_clipping()
            self._num_passes = 0
        self._num_passes += 1
        self._is_spoilt = self._num_passes_to_spoil > 0
        averages_in_backward = worker.early_average is not None and worker.early_average.averages_early
        if self._is_spoilt:
            self._num_passes_to_spoil -= 1
            torch_private.foreach_mul_(worker.gradients, math.nan)
        elif not averages_in_backward and not worker.algorithm.updater.gradients_are_finite():
            torch_private.foreach_zero_(worker.gradients)
            # After a spoilt pass, the NaN may be the one that this method wrote, which is no new overflow. A GAN, for
            # example, clears a network's gradients only before that network's next pass.
            if not was_spoilt:
                self._has_overflowed = True
                self._is_step_lost = True

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes the worker's step, and exchanges reports if they are due.

        Args:
            num_samples: It is ignored, because DDP gives all ranks the same weight.
            is_usable: Whether the gradients can be used, which they cannot after an overflow.

        Raises:
            FloatingPointError: If the script steps with spoilt gradients, instead of skipping the step.
        """
        worker = self._worker
        if self._is_spoilt and not worker.algorithm.updater.gradients_are_finite():
            raise FloatingPointError(
                f"the gradient of rank {self._overflowed_rank} was not finite a few steps ago, and the script "
                "does not skip such steps: lower the learning rate, or warm it up"
            )
        has_gradient = is_usable and not self._is_step_lost
        # Every rank counts as one sample. With None, a rank takes part in the step without a gradient.
        worker.step(1 if has_gradient else None)
        # If only some ranks have loaded weights, the others lose the steps that they have taken meanwhile,
        # and the loading ranks drop as many. The others do not repeat those steps, so they send no reports.
        if not worker.has_dropped_step:
            self._num_unreported_steps += 1
        has_own_weights = not worker.algorithm.replicas_are_identical
        period = _STEPS_BETWEEN_LOCAL_REPORTS if has_own_weights else 1
        if self._num_unreported_steps >= period and not self._is_alone:
            self._num_unreported_steps = 0
            self._messages.send_to_all(self._topic, bytes([self._has_overflowed]))
            self._read_earlier_reports()
        self._is_step_lost = False
        self._is_spoilt = False
        self._num_passes = 0

    @property
    def _topic(self) -> str:
        """The topic of the reports. It changes at a drain, before which the ranks may have sent unequally many."""
        return f"{self._name}.{self._num_drains}"

    def _read_earlier_reports(self) -> None:
        """Reads the previous round of reports, starts to receive the new one, and decides whether to spoil a step."""
        reports = self._await(self._reports)
        self._reports = self._messages.receive_async(self._topic, range(self._messages.communicator.size))
        if self._are_reports_outdated:
            self._are_reports_outdated = False
        elif any(reports):
            self._overflowed_rank = reports.index(True)
            # As many passes are spoilt as this step had, because one may not be enough: in a GAN, the other network's
            # pass may come first, and a script may accumulate without `no_sync()`.
            self._num_passes_to_spoil = max(self._num_passes, 1)
            self._are_reports_outdated = True
            self._has_overflowed = False

    def _await(self, reports: Arrival | None) -> list[bool]:
        """Waits for a round of reports, and returns for each rank whether it had an overflow.

        The list is empty if no round is in flight, or if a rank has run out of batches and will not report.
        """
        if reports is None:
            return []
        coordinator = self._worker.coordinator
        # `left_behind` names a rank that waits in a collective call after fewer steps than this one has
        # taken. During the wait, this rank does any work of the algorithm that the others need from it.
        with coordinator.stopwatch.during("link"):
            coordinator.wait_assisting(lambda: reports.done() or bool(coordinator.left_behind()))
        self._is_alone = not reports.done()
        if self._is_alone:
            return []
        return [any(report) for report in reports.wait()]  # A report is one byte, which is 1 or 0.

    def at_drain(self) -> None:
        """Forgets the reports in flight, and starts afresh under a new topic."""
        self._num_drains += 1
        self._num_unreported_steps = 0
        self._reports = None
        self._are_reports_outdated = False
        self._is_alone = False
