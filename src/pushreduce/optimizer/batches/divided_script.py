"""What divided batches need in a user's script, beyond what they need in `pushreduce train`.

Each rank computes a part of every batch. The ranks size their local batches by their step times, which they
exchange every few steps. `AutomaticChoice.describe` records the facts about the job on which the choice of settings
and the printed lines rest.
"""

from __future__ import annotations

from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.communication.interface.handles import Handle
from pushreduce.optimizer.batches.divided import DividedBatches
from pushreduce.optimizer.batches.divider import BatchDivider
from pushreduce.optimizer.batches.notices import Notices
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.speed.step_clock import StepClock


class DividedScript(DividedBatches, BatchDivider):
    """The base of the classes that divide the batches of a user's script.

    It describes the job, and tells the user what differs from training on one machine. It also keeps the
    exchange of speeds from hanging if the script stops at different steps on different ranks.

    Args:
        automatic: The object that chooses for `auto`, `forecast` or `streaming`, or None under other algorithms.
    """

    worker: GuardedWorker

    def __init__(
        self, worker: GuardedWorker, clock: StepClock, automatic: AutomaticChoice | None, batch_size: int
    ) -> None:
        super().__init__(worker, batch_size, wait=self._wait_for_speeds)
        self.clock = clock
        self._automatic = automatic
        self.notices = Notices(self.ranks, automatic)
        self.set_least_rows(0)
        if automatic is not None:
            automatic.shares = self.shares
        self._announce()

    def _announce(self) -> None:
        """Tells the user if the algorithm does not allow unequal local batches."""
        if self._automatic is None and not self.worker.algorithm.follows_shares:
            self.notices.say(
                "this algorithm divides each batch equally, and its result is not that of one machine: choose "
                "the algorithm auto for that"
            )

    def set_least_rows(self, least: int) -> None:
        """Changes the rows that even the slowest rank gets. All ranks call it before the same batch.

        A value as large as the batch gives equal local batches.
        """
        self.shares.least = least
        self.notices.describe(batch_size=self.batch_size, least_rows=least)

    def note_loss_scaling(self) -> None:
        self.notices.note_loss_scaling()

    def _wait_for_speeds(self, handle: Handle) -> None:
        """Waits for an exchange of speeds. Raises CoordinationError if a rank has stopped too early to take part."""
        coordinator = self.worker.coordinator
        # `left_behind` returns a text such as "rank 1 waits in finish()" if a rank has entered a collective
        # call after fewer steps than this one has taken. Otherwise its text is empty.
        self.ranks.wait_until(lambda: handle.done() or bool(coordinator.left_behind()))
        if not handle.done() and (who := coordinator.left_behind()):
            raise CoordinationError(
                f"{who}, with fewer steps than rank {self.ranks.rank}, but ranks that divide each batch must all "
                "take every step: load checkpoints and end training on all ranks at once"
            )

    def at_drain(self) -> None:
        """Completes the exchange of speeds, unless a rank has taken fewer steps and so may not have begun it."""
        if not self.shares.follow_speeds:  # The ranks exchange no speeds.
            return
        steps_by_rank = self.ranks.allgather(self.shares.num_steps)
        if len(set(steps_by_rank)) == 1:
            self.shares.settle()  # This waits for the exchange in flight.

    def close(self) -> None:
        """Completes all exchanges of speeds. It first prints the noted differences, if no line has done so."""
        self.notices.close()
        steps_by_rank = self.worker.coordinator.all_gather_object("close()", self.shares.num_steps)
        # A rank that has stopped earlier must still join the exchanges of the later steps.
        for _ in range(self.shares.num_steps, max(steps_by_rank)):
            self.shares.end_step()  # This counts a step, and starts the exchange that is due at it, if any.
        self.shares.settle()
