"""IsoLoCo and SparseLoCo against values that can be computed by hand. Other tests compare them with the oracle."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from pushreduce.algorithms.components.hidden_matrices import hidden_matrices
from pushreduce.algorithms.localsgd.isotropic import make_isotropic
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of
from pushreduce.workloads.language.model import GPT, SIZES

ISOLOCO = {"outer": "isoloco", "compression": "2bit", "local_steps": 2, "staleness": 1}
SPARSELOCO = {"outer": "sparseloco", "compression": "topk:0.01", "local_steps": 2}


def build(communicator, model, **options):
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    return build_algorithm("localsgd", model, optimizer, communicator, settings_of("localsgd", options))


@pytest.mark.parametrize("shape", [(20, 50), (50, 20)])
def test_singular_values_become_their_mean(shape):
    left, _, right = torch.linalg.svd(torch.randn(shape, generator=torch.Generator().manual_seed(0)), False)
    values = torch.logspace(0, -2, 20)
    matrix = left * values @ right
    make_isotropic(matrix)
    torch.testing.assert_close(matrix, values.mean() * left @ right, rtol=0, atol=2e-4)


def test_directions_without_a_change_stay_unchanged():
    for matrix in (torch.zeros(8, 8), torch.ones(8, 8)):
        expected = matrix / 8
        make_isotropic(matrix)
        torch.testing.assert_close(matrix, expected, rtol=0, atol=1e-3)


def test_embeddings_and_output_layers_are_not_hidden():
    def names(model):
        hidden = set(hidden_matrices(model))
        return [name for name, each in model.named_parameters() if each in hidden]

    assert names(nn.Sequential(nn.Conv1d(1, 1, 1), nn.Linear(4, 8), nn.Linear(8, 2))) == ["1.weight"]
    assert names(nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 4), nn.Linear(4, 9))) == ["1.weight"]
    of_gpt = names(GPT(SIZES["gpt-nano"], 256, 256))
    assert len(of_gpt) == 5 * SIZES["gpt-nano"].num_layers
    assert all(name.startswith("blocks") for name in of_gpt)


def test_isoloco_refuses_a_model_without_hidden_matrices():
    def body(communicator):
        with pytest.raises(ValueError, match="use --outer nesterov"):
            build(communicator, nn.Linear(4, 4), outer="isoloco")

    SimulatedCluster(2).run(body)


def test_sparseloco_needs_top_k():
    with pytest.raises(ValueError, match='add compression="topk'):
        settings_of("localsgd", {"outer": "sparseloco", "compression": "2bit"})


def test_sparseloco_divides_by_the_senders_and_decays_the_rest():
    def body(communicator):
        model = nn.ParameterList([torch.zeros(5)])
        options = {"compression": "topk:0.0001", "local_steps": 1, "outer_lr": 0.5, "outer_momentum": 0.5}
        algorithm = build(communicator, model, outer="sparseloco", **options)  # Each sends two values.
        moves = [[7.0, 7, 0, 4, 0], [14.0, 0, 14, 0, 0]][communicator.rank]
        ends = []
        for move in (moves, [0.0] * 5):
            model[0].grad = -torch.tensor(move)
            algorithm.step(1)
            algorithm.finish()
            ends.append(model[0].tolist())
        return ends

    for first, second in SimulatedCluster(2).run(body):
        assert first == pytest.approx([5.25, 3.5, 7, 0, 0])
        assert second == pytest.approx([5.25, 3.5, 7, 1, 0])


@pytest.mark.parametrize("options", [ISOLOCO, SPARSELOCO], ids=["isoloco", "sparseloco"])
def test_no_message_is_sent_in_full_and_finish_changes_nothing_twice(options):
    def body(communicator):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(128, 128), nn.Linear(128, 2))
        algorithm = build(communicator, model, **options)
        for step in range(3):
            for each in model.parameters():
                each.grad = torch.randn(
                    each.shape, generator=torch.Generator().manual_seed(step + communicator.rank)
                )
            algorithm.step(1)
        algorithm.finish()
        weights, residual = model[0].weight.clone(), algorithm.state_dict()["rests"][0].clone()
        with algorithm.consensus():
            assert torch.equal(model[0].weight, weights)
        assert residual.any()
        assert torch.equal(algorithm.state_dict()["rests"][0], residual)
        assert (
            algorithm.stats.bytes_sent
            < 0.08 * algorithm.stats.messages * 4 * algorithm.parameters.num_elements
        )
        with pytest.raises(ValueError, match="residuals"):
            build(communicator, model, outer="nesterov").load_state_dict(algorithm.state_dict())
        return weights

    assert torch.equal(*SimulatedCluster(2).run(body))


@pytest.mark.parametrize(
    ("saved", "resumed", "is_kept"),
    [
        ("slowmo", "slowmo", True),
        ("nesterov", "isoloco", True),
        ("slowmo", "nesterov", False),
        ("nesterov", "slowmo", False),
    ],
)
def test_the_outer_momentum_is_resumed_only_in_its_own_unit(saved, resumed, is_kept):
    def body(communicator):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
        first = build(communicator, model, outer=saved, local_steps=1)
        model(torch.ones(4)).sum().backward()
        first.step(1)
        first.finish()
        second = build(communicator, model, outer=resumed, local_steps=1)
        second.load_state_dict(first.state_dict())
        return bool(second.state_dict()["outer_momentum"].any())

    assert SimulatedCluster(2).run(body) == [is_kept] * 2
