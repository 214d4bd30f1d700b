"""The table of algorithms in the repository is the one that the catalogue and the experiments give."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from experiments.tables.algorithm_table import choice_table, cost_table
from experiments.tables.choice_plot import draw_choice, read_points
from experiments.tables.measured_accuracies import measured_accuracies
from pushreduce import algorithms
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.simulated.exchange import Exchange
from pushreduce.simulation import accuracy

ROOT = Path(__file__).parents[3]


def test_the_tables_are_the_catalogues() -> None:
    experiments = ROOT / "experiments"
    for name, text in (
        ("algorithms.md", choice_table(experiments)),
        ("costs_of_algorithms.md", cost_table()),
    ):
        assert (experiments / name).read_text() == text, "run scripts/algorithms --write"
        heading, _, *rows = text.split("\n\n")[0].splitlines()
        assert [row.split("`")[1] for row in rows] == list(algorithms.specs())
        assert all(row.count("|") == heading.count("|") for row in rows)


def test_what_the_plan_knows_of_accuracy_is_the_experiments() -> None:
    text = Path(accuracy.__file__).with_name(accuracy.FILE).read_text()
    assert text == measured_accuracies(ROOT / "experiments"), "run scripts/algorithms --write"


def test_the_picture_has_room_for_every_name(tmp_path: Path) -> None:
    """Also once experiments are measured anew: drawing fails where a name would cover another."""
    draw_choice(ROOT / "experiments", tmp_path / "choice.png")
    assert {"SGD-AR", "DDP, PowerSGD(4)"} <= {point.system for point in read_points(ROOT / "experiments")}


def test_every_room_says_what_a_user_chooses_by() -> None:
    for spec in algorithms.specs().values():
        assert spec.travels
        assert spec.straggler
        assert spec.exact
        assert spec.choose_when
        settings = spec.settings() if spec.settings else None
        assert spec.memory_model_sizes(settings) > 0
        assert spec.payload_model_sizes(settings, [(8, 8)]) > 0


@pytest.mark.parametrize("name", algorithms.specs())
def test_the_traffic_that_a_room_declares_is_that_of_its_page(name: str, monkeypatch) -> None:
    num_hosts, num_steps, width = 8, 24, 256
    sent, put, meet = [], Exchange.put, Exchange.meet

    def counted_put(exchange, source, target, num_bytes, on_arrival):
        sent.append(num_bytes if source != target else 0)
        return put(exchange, source, target, num_bytes, on_arrival)

    def counted_meet(exchange, rank, key, kind, value, num_bytes, **more):
        sent.append(2 * num_bytes)  # on a long ring
        return meet(exchange, rank, key, kind, value, num_bytes, **more)

    monkeypatch.setattr(Exchange, "put", counted_put)
    monkeypatch.setattr(Exchange, "meet", counted_meet)

    def body(communicator) -> int:
        model = torch.nn.Linear(width, width, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        algorithm = algorithms.build(name, model, optimizer, communicator, None)
        at_start = sum(sent)
        for _ in range(num_steps):
            optimizer.zero_grad()
            model(torch.randn(8, width)).square().mean().backward()
            communicator.clock.sleep(1.0)
            algorithm.step(8)
        in_steps = sum(sent) - at_start
        algorithm.finish()
        return in_steps

    model_sizes = min(SimulatedCluster(num_hosts).run(body)) / (num_hosts * num_steps * 4 * width**2)
    # An eighth of what lies in shards is a host's own, and the last exchange has only begun.
    assert model_sizes == pytest.approx(algorithms.spec(name).traffic_model_sizes, rel=0.3)


@pytest.mark.parametrize("rest", ["late", "feedback"])
def test_powersgd_sends_what_it_says_for_the_model_at_hand(rest: str) -> None:
    spec, shapes = algorithms.spec("powersgd"), [(64, 16, 3, 3), (3, 200), (300,), ()]
    settings = spec.settings(gradient_rest=rest)

    def body(communicator) -> float:
        model = torch.nn.ParameterList(torch.randn(shape) for shape in shapes)
        algorithm = algorithms.build("powersgd", model, torch.optim.SGD(model), communicator, settings)
        sum(each.square().sum() for each in model).backward()
        algorithm.step(1)
        model_sizes = algorithm.stats.bytes_sent / sum(each.nbytes for each in model)
        algorithm.finish()
        return model_sizes

    sent, _ = SimulatedCluster(2).run(body)
    assert sent == pytest.approx(spec.payload_model_sizes(settings, shapes), abs=0.003)  # and some counters


def test_every_room_has_a_page_an_oracle_and_a_time_line() -> None:
    for spec in algorithms.specs().values():
        for part in (spec.implementation, spec.oracle, spec.cost_model):
            assert part is not None, f"{spec.name} can't be replayed, or planned"
            assert algorithms.load(part)
