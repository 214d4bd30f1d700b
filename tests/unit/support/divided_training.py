"""What a trainer's adapter holds for its divided steps, for tests that run the passes themselves."""

from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.named_algorithm import combiner_of, stepped_by, successor_of, synchroniser_for


class DividedTraining:
    """One rank's training with `count` micro-batches in a step. "auto" and "allreduce" leave the optimizer plain."""

    def __init__(self, model, plain, ranks, count, algorithm="allreduce", **settings):
        self._count = count
        self._continue_with(synchroniser_for(model, plain, ranks, algorithm, settings))
        assert self.is_default == (algorithm in ("auto", "allreduce"))

    def _continue_with(self, synchroniser):
        self.synchroniser = synchroniser
        self.optimizer = stepped_by(synchroniser)
        self.divider = DividedMicroBatches(combiner_of(synchroniser), self._count)

    @property
    def is_default(self):
        return isinstance(self.synchroniser, MeanGradient)

    @property
    def name(self):
        """The name of the running algorithm."""
        return "allreduce" if self.is_default else self.synchroniser.name

    def hand_over_if_due(self):
        """Does what a trainer does before each step, and returns whether `auto` has left the default step."""
        successor = successor_of(self.synchroniser) if self.is_default else None
        if successor is not None:
            self._continue_with(successor)
        return successor is not None

    def update(self):
        self.optimizer.step()
        self.optimizer.zero_grad()

    def finish(self):
        """Completes all messages in flight."""
        if self.is_default:
            self.synchroniser.settle()
        else:
            self.synchroniser.finish()

    def end(self):
        self.finish()
        self.synchroniser.close()
