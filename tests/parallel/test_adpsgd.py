"""Tests that are specific to AD-PSGD."""

from __future__ import annotations

import least_squares
import numpy as np
from steps import build, step_along
from variants import ADPSGD_BLOCKING

from pushreduce import algorithms


def test_workers_converge_without_gradients(ranks):
    """Exchanges alone make different workers converge, which shows that every worker's weights reach all others."""

    def body(communicator):
        algorithm = build(communicator, (algorithms.spec("adpsgd"), ADPSGD_BLOCKING), {"lr": 0.25})
        step_along(algorithm, float(communicator.rank))
        for _ in range(200):
            step_along(algorithm, 0.0)
            communicator.barrier()
        algorithm.finish()
        own = least_squares.vector(algorithm.model)
        algorithm.close()
        return own

    results = ranks.run(body)
    for own in results:
        np.testing.assert_allclose(own, results[0], rtol=1e-9, atol=1e-9)
