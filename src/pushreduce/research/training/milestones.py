"""The global sample counts at which a run evaluates, saves a checkpoint or ends."""

from __future__ import annotations

import math

from pushreduce.research.training.settings.training import TrainingSettings


class Milestones:
    """Tracks the run's next milestone. All ranks pass the same milestones in the same order.

    The ranks drain their messages at each milestone. An evaluation before the end is therefore none, unless
    `drains_to_evaluate`. It is an observation, for which each rank copies its weights when its own count gets there.

    Args:
        settings: The intervals and the length of the run.
        num_train_samples: The samples in one epoch.
        global_batch_size: The samples in one step of all ranks. This is the shortest interval, because the model does
            not change within a step.
    """

    def __init__(
        self,
        settings: TrainingSettings,
        num_train_samples: int,
        global_batch_size: int,
        *,
        drains_to_evaluate: bool,
    ) -> None:
        epochs = settings.checkpoint_every_epochs
        steps = settings.checkpoint_every_steps
        evaluations = [max(global_batch_size, settings.evaluate_every_epochs * num_train_samples)]
        self._observed_intervals = [] if drains_to_evaluate else evaluations
        self._intervals: dict[str, list[float]] = {
            "evaluate": evaluations if drains_to_evaluate else [],
            "checkpoint": [],
        }
        if epochs is not None:
            self._intervals["checkpoint"].append(max(global_batch_size, epochs * num_train_samples))
        if steps is not None:
            self._intervals["checkpoint"].append(steps * global_batch_size)
        self.end = max(1, round(settings.epochs * num_train_samples))
        self.max_observations = sum(math.ceil(self.end / each) for each in self._observed_intervals)
        self._last_passed = 0  # The last milestone passed, in global samples.
        self.mark_observed(0)

    @property
    def ended(self) -> bool:
        return self._last_passed >= self.end

    @property
    def is_last(self) -> bool:
        """Whether the next milestone is the end."""
        return self.next == self.end

    @property
    def next(self) -> int:
        """The global sample count of the next milestone."""
        return min(map(self._next_of, self._intervals))

    @property
    def next_actions(self) -> list[str]:
        """The actions due at the next milestone: "evaluate", "checkpoint" or both. Both are due at the end."""
        return [action for action in self._intervals if self._next_of(action) == self.next]

    def mark_observed(self, samples: int) -> None:
        """Notes the sample count of the last evaluation that this rank has begun."""
        self.last_observed = samples
        counts = [_next_multiple(interval, samples) for interval in self._observed_intervals]
        self.next_observation = min((count for count in counts if count < self.end), default=math.inf)
        """The global sample count of the next observation, or infinity if none comes before the end."""
        self.next_evaluation = min(self.next_observation, self._next_of("evaluate"))
        """The global sample count of the next evaluation of either kind."""

    def pass_next(self) -> None:
        observed = self.next if "evaluate" in self.next_actions else self.last_observed
        self._last_passed = self.next
        self.mark_observed(observed)

    def state_dict(self) -> dict[str, int]:
        return {"samples": self._last_passed, "observed": self.last_observed}

    def load_state_dict(self, state: dict[str, int], samples: int) -> None:
        """Restores the state of a checkpoint at this sample count. Of overdue observations, only the last remains."""
        self._last_passed = state["samples"]
        observed = state.get("observed", self._last_passed)  # Earlier releases drained for all.
        self.mark_observed(max([observed, *(samples - math.ceil(each) for each in self._observed_intervals)]))

    def _next_of(self, action: str) -> int:
        """Returns the next multiple of one of the action's intervals, or the end if that comes first."""
        return min([self.end, *(_next_multiple(each, self._last_passed) for each in self._intervals[action])])


def _next_multiple(interval: float, after: int) -> int:
    multiple = math.floor(after / interval)
    # Rounding to whole samples keeps floating-point error from separating milestones that should coincide.
    while round(multiple * interval) <= after:
        multiple += 1
    return round(multiple * interval)
