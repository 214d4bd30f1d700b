"""Tests that the batched rules of experiments/screening take the same steps as the real implementations."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest
import torch
from torch import distributed
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

from experiments.screening.batched_rules import RULES, AveragedGradients
from experiments.screening.batched_training import perceptron, take_gradients
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.engine.worker import build_algorithm
from pushreduce.training.schedule import build_optimizer
from pushreduce.training.settings.command_line import parse
from pushreduce.training.settings.run import Settings

NUM_WORKERS, NUM_INPUTS, WIDTH = 8, 20, 12
RATES = np.linspace(0.1, 0.02, 12).tolist()
INPUTS = torch.from_numpy(np.random.default_rng(0).standard_normal((len(RATES), NUM_WORKERS, 3, NUM_INPUTS)))
TARGETS = INPUTS[..., :10].argmax(dim=-1)


def screened(settings: Settings) -> AveragedGradients:
    model = perceptron(NUM_INPUTS, WIDTH, seed=1).double()
    rule = RULES[settings.algorithm](list(model.parameters()), NUM_WORKERS, settings)
    for inputs, targets, rate in zip(INPUTS, TARGETS, RATES, strict=True):
        take_gradients(rule, inputs.flatten(0, 1), targets.flatten())
        rule.step(rate)
    return rule


@pytest.mark.parametrize(
    ("options", "sending_steps", "jitter"),
    [
        *(
            (options, 0.3, jitter)
            for jitter in (0.0, 0.1)
            for options in (
                "allreduce",
                "powersgd",
                "powersgd --residual feedback --compression-rank 2",
                "pipesgd",
                "pipesgd --staleness 2 --damped-share 0.2 --compression-rank 2",
                "lasgd --gradient-point 1",
                "lasgd --gradient-point 0.5",
                "sgp --momentum-correction 0.2",
                "localsgd --local-steps 4 --outer nesterov --outer-lr 0.7",
            )
        ),
        # These use a message as soon as it arrives, so they match only if no message is early.
        ("lasgd --tau-max 5 --gradient-point 0.65", 4.0, 0.1),
        ("sgp --tau 1 --momentum-correction 0.1", 0.7, 0.0),
    ],
)
def test_a_rule_matches_the_real_implementation(options: str, sending_steps: float, jitter: float) -> None:
    settings = parse(f"--seed 3 --weight-decay 0.01 --algorithm {options}".split())
    rule = screened(settings)

    def body(communicator: Communicator) -> torch.Tensor:
        rank, model = communicator.rank, perceptron(NUM_INPUTS, WIDTH, seed=1).double()
        optimizer = build_optimizer(settings.optimizer, model)
        algorithm = build_algorithm(
            settings.algorithm, model, optimizer, communicator, settings.of_algorithm, seed=settings.seed
        )
        random = np.random.default_rng(rank)
        for inputs, targets, rate in zip(INPUTS[:, rank], TARGETS[:, rank], RATES, strict=True):
            communicator.clock.sleep(random.lognormal(0.0, jitter))
            optimizer.param_groups[0]["lr"] = rate
            optimizer.zero_grad()
            cross_entropy(model(inputs), targets).backward()
            algorithm.step(len(targets))
        point = parameters_to_vector(model.parameters())
        algorithm.finish()
        return torch.stack([point, parameters_to_vector(model.parameters())]).detach()

    cluster = ClusterModel(
        num_hosts=NUM_WORKERS,
        link_bits_per_second=8 * rule.points[0].nbytes / sending_steps,
        latency_seconds=1e-4,
        step_seconds=1.0,
    )
    points, finished = torch.stack(simulated_cluster(cluster).run(body)).unbind(dim=1)
    torch.testing.assert_close(rule.points.expand_as(points), points, rtol=0, atol=1e-10)
    torch.testing.assert_close(rule.consensus(), finished.mean(dim=0), rtol=0, atol=1e-10)


@pytest.mark.parametrize("options", ["localsgd", "sgp --tau 2", "sgp --graph ring", "lasgd --optimizer adam"])
def test_options_that_no_rule_knows_are_refused(options: str) -> None:
    with pytest.raises(ValueError, match="the screening does not support --"):
        screened(parse(f"--algorithm {options}".split()))


def test_tracking_gives_every_worker_the_mean_of_constant_gradients_after_log_n_rounds() -> None:
    rule = RULES["tracking sgp"](
        [torch.zeros(NUM_INPUTS).double()], NUM_WORKERS, parse(["--algorithm", "sgp"])
    )
    gradients = INPUTS[0, :, 0]
    for _ in range(4):
        rule.gradients.copy_(gradients)
        rule.step(0.1)
    torch.testing.assert_close(rule.gradients, gradients.mean(dim=0).expand_as(gradients))


@pytest.fixture
def no_process_group_left() -> Iterator[None]:
    yield
    if distributed.is_initialized():
        distributed.destroy_process_group()


@pytest.mark.usefixtures("no_process_group_left")
@pytest.mark.parametrize("name", ["pytorch's powersgd", "alternating powersgd"])
def test_the_other_forms_of_powersgd_apply_a_low_rank_and_drop_nothing(name: str) -> None:
    options = "--algorithm powersgd --residual feedback --compression-rank 2"
    settings = parse(f"{options} --momentum 0 --no-nesterov --weight-decay 0".split())
    rule = RULES[name]([torch.zeros(WIDTH, NUM_INPUTS)], NUM_WORKERS, settings)
    gradient = INPUTS[:WIDTH, 0, 0].float()
    for _ in range(400):
        rule.gradients.copy_(gradient.flatten())
        rule.step(1 / 400)
    assert torch.linalg.matrix_rank(rule.gradients.view_as(gradient), rtol=1e-4) == 2
    assert (rule.consensus() + gradient.flatten()).norm() < 0.05 * gradient.norm()
