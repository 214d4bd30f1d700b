"""Programs of release 0.3.0 that reach streaming Local SGD through the classes of which it was a mode."""

import pytest
import torch
from torch import nn

from pushreduce.algorithms.components.control_counters import CountedMessage
from pushreduce.algorithms.families.weight_averaging import WeightAveraging
from pushreduce.algorithms.localsgd.algorithm import LocalSGD
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.engine.worker import build_algorithm

WHITENED = LocalSGDSettings(
    outer="whitened", local_steps=2, num_fragments=2, delay_steps=1, compression="4bit"
)


def train(build):
    """Returns rank 0's algorithm and weights after a run that is restored from its own state halfway."""

    def body(communicator):
        torch.manual_seed(0)
        model = nn.Linear(5, 4)
        algorithm = build(model, torch.optim.SGD(model.parameters(), 0.1), communicator, WHITENED)
        for step in range(6):
            model.zero_grad()
            model(torch.arange(5.0) / (2 + communicator.rank)).square().sum().backward()
            algorithm.step(1)
            if step == 2:
                algorithm.finish()
                algorithm.load_state_dict(algorithm.state_dict())
        with algorithm.consensus():
            return algorithm, model.weight.detach().clone()

    return SimulatedCluster(2).run(body)[0]


class Counting(LocalSGD):
    num_calls = 0

    def step(self, num_samples):
        self.num_calls += 1
        super().step(num_samples)


@pytest.mark.parametrize("kind", [LocalSGD, Counting])
def test_local_sgd_and_its_subclasses_still_take_the_streaming_settings(kind):
    algorithm, weights = train(kind)
    assert torch.equal(weights, train(lambda *arguments: build_algorithm("localsgd", *arguments))[1])
    assert isinstance(algorithm, kind)
    assert getattr(algorithm, "num_calls", 6) == 6


def test_an_own_algorithm_with_the_streaming_arguments_still_averages():
    class Averaging(WeightAveraging):
        def _step(self, num_samples):
            self._local_update()
            self._count_step(num_samples)
            self._after_local_step()

        def _after_local_step(self):
            self._send()
            self._synchronise()

        def _apply_mean(self, fragment):
            self.parameters.copy_from(fragment.mean, fragment.first)

    with pytest.warns(UserWarning, match="ignores streams and offload"):
        weights = train(lambda *arguments: Averaging(*arguments[:3], streams=True, offload=True))[1]
    assert torch.equal(weights, train(lambda *arguments: Averaging(*arguments[:3]))[1])


@pytest.mark.parametrize("keywords", [{}, {"compressed": None}, {"rounded": None}])
def test_a_counted_message_is_still_averaged_by_its_old_method(keywords):
    def body(communicator):
        message = CountedMessage(torch.full((3,), float(communicator.rank)), 1)
        return message.average_async(communicator, "x", **keywords).wait().tolist()

    assert SimulatedCluster(2).run(body) == [[0.5] * 3] * 2
