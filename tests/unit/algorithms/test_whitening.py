"""The whitened outer step and its fragments of rows. Other tests compare whole runs with the oracle."""

import numpy as np
import pytest
import torch
from choices_of_auto import NOT_WHITENED, WHITENED
from torch import nn

from pushreduce.algorithms.localsgd import oracle
from pushreduce.algorithms.streaming import whitening
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.interface.staging import Staging
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of


def noise(*shape, dtype=torch.float32):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0), dtype=dtype)


def whitened(matrix):
    whitening.whiten(result := matrix.clone(), torch.ones_like(matrix), Staging(matrix.device))
    return result


def test_singular_values_become_nearly_equal_and_the_norm_stays():
    left, _, right = torch.linalg.svd(noise(20, 50), False)
    matrix = left * torch.logspace(0, -0.8, 20) @ right
    values = (left.T @ whitened(matrix) @ right.T).diagonal()
    assert values.min() > 0.75 * values.max()
    torch.testing.assert_close(values.norm(), matrix.norm())


@pytest.mark.parametrize("scale", [0.0, 1e-12, 1.0, 1e12])
def test_an_update_of_rank_one_stays_as_it_is(scale):
    """IsoLoCo would divide it by the number of rows."""
    matrix = scale * noise(64, 1) @ noise(1, 80)
    assert torch.dist(whitened(matrix), matrix) <= 1e-3 * matrix.norm()


@pytest.mark.parametrize("scale", [1e-17, 1e-24, 1e-40])
def test_an_update_whose_squares_underflow_stays_negligible(scale):
    assert whitened(scale * noise(8, 9)).abs().max() < 1e-14


@pytest.mark.parametrize("shape", [(1, 5), (129, 140), (400, 386)])
def test_blocks_equal_those_of_the_oracle(shape, monkeypatch):
    monkeypatch.setattr(whitening, "_BATCH_ELEMENTS", 50_000)
    matrix = noise(*shape, dtype=torch.float64)
    np.testing.assert_allclose(whitened(matrix), oracle._whitened(matrix.numpy()), atol=1e-10)


@pytest.mark.parametrize(
    ("shapes", "ends"),
    [([(90, 10), (100,)], [0, 250, 500, 750, 1000]), ([(1, 2, 7)], [0, 7, 14]), ([(0,), ()], [0, 1])],
)
def test_fragments_split_large_parameters_between_rows(shapes, ends):
    assert FlatParameters(nn.Parameter(torch.zeros(each)) for each in shapes).row_ends(4) == ends


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
def test_each_part_of_a_kernel_is_whitened_by_its_output_channels(layout):
    change = noise(8, 3, 2, 2)

    def body(communicator):
        model = nn.Conv2d(3, 8, 2, bias=False).to(memory_format=layout)
        nn.init.zeros_(model.weight)
        settings = settings_of("localsgd", {"outer": "whitened", "outer_momentum": 0.0, "num_fragments": 2})
        algorithm = build_algorithm(
            "localsgd", model, torch.optim.SGD(model.parameters(), 1.0), communicator, settings
        )
        model.weight.grad = -change
        algorithm.step(1)
        algorithm.finish()
        return model.weight.detach().flatten(1)

    expected = torch.cat([whitened(half) for half in change.flatten(1).chunk(2)])
    torch.testing.assert_close(SimulatedCluster(2).run(body), [expected] * 2)


def test_rounding_errors_do_not_add_up_in_a_slow_parameter_beside_a_fast_one():
    def body(communicator):
        model = nn.ParameterList([torch.zeros(200), torch.zeros(32)])
        settings = settings_of(
            "localsgd", {"outer": "whitened", "local_steps": 1, "compression": "4bit:hadamard"}
        )
        algorithm = build_algorithm(
            "localsgd", model, torch.optim.SGD(model.parameters(), 1.0), communicator, settings
        )
        for _ in range(100):
            model[0].grad, model[1].grad = torch.randn(200), torch.full((32,), 1e-3)
            algorithm.step(1)
        algorithm.finish()
        return model[1].detach().std().item()

    # One message has an error of about 0.1. Without feedback, 100 of them and the momentum would make that 2.
    assert max(SimulatedCluster(2).run(body)) < 0.3


@pytest.mark.parametrize("compression", ["1bit", "topk:0.1", "lowrank:2"])
@pytest.mark.parametrize("candidate", [WHITENED, NOT_WHITENED])
def test_formats_that_need_error_feedback_are_refused(candidate, compression):
    with pytest.raises(ValueError, match="has no error feedback"):
        settings_of("localsgd", candidate.settings | {"compression": compression})


def test_offloading_does_not_silently_change_diloco():
    with pytest.raises(ValueError, match="offload also needs low_memory"):
        settings_of("localsgd", {"outer": "nesterov", "offload": True})
