"""What an evaluation prints depends on the evaluations before it."""

from __future__ import annotations

from contextlib import closing

import pytest
from declared import DECLARED

from pushreduce.algorithms.base.progress import Stats
from pushreduce.research.training.reporting.metrics import MetricsRecord
from pushreduce.research.training.reporting.view import RunView
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import parse

HOST = {"host": 0, "samples_per_second": 100.0, "share_of_samples": 0.5, "blocked_share": 0.0}
EVALUATION = {
    "step": 1,
    "samples": 100,
    "epoch": 1.0,
    "wall_seconds": 1.0,
    "validation_loss": 0.4,
    "top1_percent": 90.0,
    "headline_by_rank": [89.0],
    "consensus_distance": 0.86,
    "consensus_distance_updates": 0.86 / 0.37,
    "shown": Stats().shown(DECLARED.shows),
}


@pytest.fixture
def show(tmp_path, caplog):
    """Records and shows evaluations, each given by its differences from `EVALUATION`, and returns the log."""
    caplog.set_level("INFO", "pushreduce")
    directory = RunDirectory(tmp_path)

    def run(*changes, resumed_from_samples=0):
        view = RunView(
            parse([]), directory, DECLARED, num_samples=400, resumed_from_samples=resumed_from_samples
        )
        with closing(MetricsRecord(directory.metrics(0), DECLARED, keep_until_step=1)) as record:
            for change in changes:
                view.evaluation(record.evaluation(**EVALUATION | change), None)
        view.close({})
        return caplog.text

    return run


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(("distance", "warns"), [(0.18, False), (1.8, True)])
def test_a_growing_distance_causes_a_warning_but_shrinking_updates_do_not(show, is_resumed, distance, warns):
    later = {"consensus_distance": distance, "consensus_distance_updates": 4.35}
    if is_resumed:
        show({})
        log = show(later, resumed_from_samples=100)
    else:
        log = show({}, later)
    assert "consensus distance 4.35 updates" in log
    assert ("away from their mean" in log) == warns


@pytest.mark.parametrize(
    ("key", "values", "num_lists"),
    [
        ("samples_per_second", [100, 95, 110, 100], 1),
        ("samples_per_second", [100, 90, 82, 75, 70], 2),
        ("share_of_samples", [0.5, 0.48, 0.3], 2),
        ("blocked_share", [0.0, 0.05, 0.4], 2),
        ("state", ["training", "lost", "lost"], 2),
    ],
)
def test_the_hosts_are_listed_again_only_after_a_change(show, key, values, num_lists):
    log = show(*({"hosts": [HOST | {key: values[0]}, HOST | {"host": 1, key: value}]} for value in values))
    assert log.count("host 0:") == log.count("host 1:") == num_lists
