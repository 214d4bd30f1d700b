"""Tests that the stored algorithm tables match the registry and the experiments, and that the specs are true."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from experiments.harness.tables.algorithm_table import choice_table, cost_table
from experiments.harness.tables.measured_accuracies import measured_accuracies
from pushreduce import algorithms
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.simulation import accuracy

ROOT = Path(__file__).parents[3]


def test_the_stored_tables_are_current() -> None:
    experiments = ROOT / "experiments"
    for name, text in (
        ("algorithms.md", choice_table(experiments)),
        ("costs_of_algorithms.md", cost_table()),
    ):
        assert (experiments / name).read_text() == text, "run scripts/algorithms --write"
        heading, _, *rows = text.split("\n\n")[0].splitlines()
        names = list(dict.fromkeys(row.split("`")[1] for row in rows))
        needs_no_measurement = name == "costs_of_algorithms.md"
        assert names == [each for each in algorithms.specs() if needs_no_measurement or each in names]
        assert all(row.count("|") == heading.count("|") for row in rows)


def test_each_measured_cell_holds_one_value() -> None:
    _, _, *rows = choice_table(ROOT / "experiments").split("\n\n")[0].splitlines()
    cells = {variant: values for _, variant, *values in (row.strip("| ").split(" | ") for row in rows)}
    assert len(cells) == len(rows)
    assert all(re.fullmatch(r"-|[+-]?\d+\.\d\d", value) for values in cells.values() for value in values)
    assert cells["SGD-AR"] == ["+0.00", "+0.00", "1.00", "1.00"]


def test_the_planners_accuracies_are_current() -> None:
    text = Path(accuracy.__file__).with_name(accuracy.FILE).read_text()
    assert text == measured_accuracies(ROOT / "experiments"), "run scripts/algorithms --write"


def test_every_spec_has_the_facts_for_the_tables() -> None:
    for spec in algorithms.specs().values():
        assert spec.payload_description
        assert spec.straggler
        assert spec.exact
        assert spec.choose_when
        settings = spec.settings() if spec.settings else None
        assert spec.memory_model_sizes(settings) > 0
        assert spec.payload_model_sizes(settings, [(8, 8)]) > 0


@pytest.mark.slow_except("allreduce", "lasgd", "sgp", "localsgd", "easgd")
@pytest.mark.parametrize("name", algorithms.specs())
def test_the_declared_traffic_matches_the_implementation(name: str) -> None:
    num_hosts, num_steps, width = 8, 24, 256

    def body(communicator) -> int:
        model = torch.nn.Linear(width, width, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        algorithm = build_algorithm(name, model, optimizer, communicator, None)
        for _ in range(num_steps):
            optimizer.zero_grad()
            model(torch.randn(8, width)).square().mean().backward()
            communicator.clock.sleep(1.0)
            algorithm.step(8)
        in_steps = algorithm.stats.bytes_on_wire
        algorithm.finish()
        return in_steps

    model_sizes = sum(SimulatedCluster(num_hosts).run(body)) / (num_hosts * num_steps * 4 * width**2)
    # An eighth of an all-reduce or of the sharded data stays on its host, and the last exchange has only begun.
    assert model_sizes == pytest.approx(algorithms.spec(name).traffic_model_sizes, rel=0.3)


@pytest.mark.parametrize("rest", ["late", "feedback"])
def test_powersgd_sends_what_it_says_for_the_model_at_hand(rest: str) -> None:
    spec, shapes = algorithms.spec("powersgd"), [(64, 16, 3, 3), (3, 200), (300,), ()]
    settings = spec.settings(gradient_rest=rest)

    def body(communicator) -> float:
        model = torch.nn.ParameterList(torch.randn(shape) for shape in shapes)
        algorithm = build_algorithm("powersgd", model, torch.optim.SGD(model), communicator, settings)
        sum(each.square().sum() for each in model).backward()
        algorithm.step(1)
        model_sizes = algorithm.stats.bytes_sent / sum(each.nbytes for each in model)
        algorithm.finish()
        return model_sizes

    sent, _ = SimulatedCluster(2).run(body)
    # Control counters add a little.
    assert sent == pytest.approx(spec.payload_model_sizes(settings, shapes), abs=0.003)


def test_every_spec_has_an_implementation_an_oracle_and_a_cost_model() -> None:
    for spec in algorithms.specs().values():
        for part in (spec.implementation, spec.oracle, spec.cost_model):
            assert part is not None, f"{spec.name} cannot be replayed or planned"
            assert algorithms.load(part)
