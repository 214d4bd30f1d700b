"""Error feedback in every format: nothing is lost, an overflow leaves no trace, and the state moves between formats."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from pushreduce.algorithms.oracles.compressed import compressed_mean
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.compressors import compressor_for, load_states, states_of
from pushreduce.compression.setting import compression_named

FORMATS = ["bfloat16", "float16", "8bit", "4bit", "2bit", "1bit", "2bit:hadamard", "topk:0.03", "lowrank:2"]
PARAMETERS = {
    0: torch.empty(20, 30, dtype=torch.float64).T,
    2: torch.empty(17, dtype=torch.float64),
    5: torch.empty(8, 4, 3, 3, dtype=torch.float64, memory_format=torch.channels_last),
}


def build(communicator, name, parameters=PARAMETERS, **options):
    return compressor_for(communicator, compression_named(name), parameters, **options)


def draw(random):
    return {i: torch.randn(each.shape, dtype=each.dtype, generator=random) for i, each in PARAMETERS.items()}


def average(compressor, values):
    return compressor.views(compressor.average_async(values, "x", out=compressor.new_mean()).wait())


def residuals_of(compressor):
    return {i: each.reshape(PARAMETERS[i].shape) for i, each in compressor.state_dict()["rests"].items()}


@pytest.mark.parametrize("name", FORMATS)
def test_the_values_equal_the_means_plus_the_residuals(name):
    def body(communicator):
        compressor, random = build(communicator, name), torch.Generator().manual_seed(communicator.rank)
        balance = {index: torch.zeros_like(each) for index, each in PARAMETERS.items()}
        for step in range(6):
            values = {i: each for i, each in draw(random).items() if (i + step + communicator.rank) % 4}
            means = average(compressor, values)
            for index in balance:
                balance[index] += values.get(index, 0.0) - means[index]
        for index, residual in residuals_of(compressor).items():
            assert residual.any()
            balance[index] -= residual
        assert compressor.num_bytes < 0.5 * 8 * compressor.num_elements
        return balance, means

    results = SimulatedCluster(3).run(body)
    for index in PARAMETERS:
        assert sum(balance[index] for balance, _ in results).abs().max() < 1e-13
        assert all(means[index].equal(results[0][1][index]) for _, means in results)


@pytest.mark.parametrize("name", FORMATS)
def test_an_overflow_on_one_rank_reaches_all_and_leaves_no_trace(name):
    def body(communicator):
        random = torch.Generator().manual_seed(communicator.rank)
        compressor, values = build(communicator, name, may_overflow=True), draw(random)
        if communicator.rank == 1:
            values[0].mul_(1e30)[3, 4] = torch.inf
        assert not average(compressor, values)[0].isfinite().all()
        values = draw(random)
        torch.testing.assert_close(
            average(compressor, values), average(build(communicator, name), values), rtol=0, atol=0
        )

    SimulatedCluster(2).run(body)


def test_a_residual_moves_to_other_formats_and_pieces_or_is_refused():
    def body(communicator):
        low_rank = build(communicator, "lowrank:2")
        average(low_rank, draw(torch.Generator().manual_seed(communicator.rank)))
        pieces = [build(communicator, "2bit", {index: each}) for index, each in PARAMETERS.items()]
        load_states(pieces, states_of([low_rank]))
        assert residuals_of(pieces[2])[5].equal(residuals_of(low_rank)[5])
        for others in ([low_rank], []):  # Neither keeps a residual for the vector.
            with pytest.raises(ValueError, match="resume with the run's own --compression"):
                load_states(others, states_of(pieces))
        # Commit 0a30a58 saved flat residuals in the parameter's memory order.
        load_states(pieces, {"rests": {0: torch.arange(600.0)}})
        assert residuals_of(pieces[0])[0].T.flatten().tolist() == list(range(600))
        assert not residuals_of(pieces[2])[5].any()

    SimulatedCluster(2).run(body)


def test_sparse_bytes_are_those_of_an_all_reduce_with_the_same_traffic():
    def body(communicator):
        return build(communicator, "topk:0.5", {0: torch.empty(4096)}).num_bytes

    message_bytes = 2 * 2048 + 4
    assert 2 * (4 - 1) / 4 * SimulatedCluster(4).run(body)[0] == (4 - 1) * message_bytes


def test_the_oracle_leaves_each_error_on_the_same_rank_in_a_long_message():
    values = np.random.default_rng(0).standard_normal((2, 1_200_000))

    def body(communicator):
        own = {0: torch.from_numpy(values[communicator.rank])}
        compressor = build(communicator, "bfloat16", own)
        average(compressor, own)
        return compressor.feedback.residuals[0].numpy()

    assert abs(SimulatedCluster(2).run(body) - compressed_mean(values, "bfloat16")[1]).max() < 1e-14
