"""What LASGD promises beyond what every algorithm does."""

from __future__ import annotations

import least_squares
import numpy as np
import torch

from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.algorithms.lasgd.settings import LASGDSettings


def test_a_synchronisation_keeps_the_mean(ranks):
    """With a learning rate of 0 nothing but synchronisations moves the workers, and those must not move the mean."""

    def body(communicator):
        model = least_squares.model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        algorithm = LASGD(model, optimizer, communicator, LASGDSettings(tau_max=2))
        with torch.no_grad():  # after the broadcast: workers that differ
            model.weight += torch.arange(least_squares.NUM_FEATURES) * (communicator.rank + 1)
        before = least_squares.vector(model)
        for step in range(6):
            least_squares.backward(model, communicator.rank, step)
            algorithm.step(5)
        algorithm.finish()
        return before, least_squares.vector(model)

    results = ranks.run(body)
    mean = np.mean([before for before, _ in results], axis=0)
    for _, after in results:
        np.testing.assert_allclose(after, mean, rtol=1e-13, atol=1e-14)
