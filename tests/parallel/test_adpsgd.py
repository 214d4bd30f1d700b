"""What AD-PSGD promises beyond what every algorithm does."""

from __future__ import annotations

import least_squares
import numpy as np
from catalogue import ADPSGD_AT_ONCE
from steps import build, step_along

from pushreduce import algorithms


def test_workers_agree_where_nothing_moves_them(ranks):
    """Exchanges alone bring workers that begin apart together: so every worker meets every other one's weights."""

    def body(communicator):
        algorithm = build(communicator, (algorithms.spec("adpsgd"), ADPSGD_AT_ONCE), {"lr": 0.25})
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
