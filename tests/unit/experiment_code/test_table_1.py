"""Tests the counterparts of the LASGD paper's tables 1 and 3."""

import pytest
import yaml

from experiments.lasgd_paper.accuracy import analyse
from experiments.lasgd_paper.accuracy.learning_curves import figures
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training.settings.command_line import parse


def test_the_tables_of_90_epochs_have_our_figures_beside_the_papers():
    top1_of_variant = {"SGD-AR": 88.0, "SGP, authors": 88.2, "LASGD": 87.9, "WLASGD": 87.5}
    results = {
        (f"{nodes} nodes", variant, 0): {"top1_percent": top1}
        for nodes in analyse.NODES
        for variant, top1 in top1_of_variant.items()
    }
    assert "| 16 | 88.0 (76.1) | 88.2 (75.5) | 87.9 (75.8) | 87.5 (75.1) |" in analyse.accuracies(results)
    assert "| 16 | +0.2 (-0.6) | -0.1 (-0.3) | -0.5 (-1.0) |" in analyse.losses(results)


def test_table_3_pairs_each_limit_of_lasgd_with_the_papers_row() -> None:
    top1_and_seconds = {
        "SGD-AR": (88.0, 300),
        "SGP, authors": (88.2, 100),
        "LASGD(1)": (87.9, 200),
        "LASGD(5)": (87.5, 100),
    }
    results = {
        ("16 nodes", variant, 0): {"top1_percent": top1, "wall_seconds": seconds}
        for variant, (top1, seconds) in top1_and_seconds.items()
    }
    lines = analyse.table_3(results).splitlines()
    assert "| LASGD(1) | 87.9 (75.9) | -0.1 (-0.2) | 1.50 (1.37) |" in lines
    assert "| LASGD(5) | 87.5 (74.8) | -0.5 (-1.3) | 3.00 (1.48) |" in lines


@pytest.mark.slow
def test_a_curve_is_read_from_a_run_of_today(tmp_path):
    settings = parse(["--model", "mlp", "--epochs", "2", "--run-dir", str(tmp_path / "run")])
    assert train_simulated(settings, ClusterModel(2, 1e9, latency_seconds=1e-3, step_seconds=0.1)) == 0
    first, second = figures.read_epochs(tmp_path / "run")
    assert (first["epoch"], second["epoch"]) == ("1", "2")
    assert 0 < float(second["training_loss"]) < float(first["training_loss"])
    assert 0 < float(first["top1_percent"]) < float(second["top1_percent"])


@pytest.mark.parametrize(
    ("copy", "original"),
    [("half_batch", "longer"), ("learning_curves", "longer"), ("elastic/tuning", "elastic")],
)
def test_a_further_series_has_the_settings_of_its_original(copy: str, original: str) -> None:
    copied_text = (analyse.FOLDER / copy / "settings.yaml").read_text()
    original_text = (analyse.FOLDER / original / "settings.yaml").read_text()
    assert yaml.safe_load(copied_text) == yaml.safe_load(original_text)


def test_table_1_has_the_authors_sgp():
    variants = yaml.safe_load((analyse.FOLDER / "longer" / "runs.yaml").read_text())["variants"]
    assert variants.keys() == set(analyse.VARIANT_OF_METHOD.values())
    sgp = parse(variants[analyse.VARIANT_OF_METHOD["SGP"]].split()).of_algorithm
    assert (sgp.tau, sgp.send_ahead, sgp.graph) == (1, True, "alternating-exponential")
