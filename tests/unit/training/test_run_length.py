"""`--max-steps`, `--learning-rate` and `--dry-run` on simulated ranks."""

import pytest

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.section import SettingsError

DATA = "--dataset synthetic --image-size 8 --num-synthetic-samples 400 --model mlp --batch-size-per-rank 4"


def train(options, run, num_ranks=2):
    settings = parse([*options.split(), "--run-dir", str(run)])
    assert (
        train_simulated(settings, ClusterModel(num_ranks, 1e9, latency_seconds=1e-4, step_seconds=1.0)) == 0
    )


def steps_of(run):
    return [each for each in read_records(run / "metrics.rank0.jsonl") if each["kind"] == "step"]


def test_steps_keep_their_size_when_a_run_resumes_on_fewer_ranks(tmp_path):
    train(f"{DATA} --algorithm allreduce --max-steps 6 --learning-rate 0.03 --schedule constant", tmp_path)
    assert [each["learning_rate"] for each in steps_of(tmp_path)] == [0.03] * 6
    train("--resume --max-steps 8", tmp_path, num_ranks=1)
    assert sum(each["num_samples"] for each in steps_of(tmp_path)[6:]) == 2 * 8
    train("--resume --epochs 0.2 --base-lr 0.64", tmp_path, num_ranks=1)
    assert (len(steps_of(tmp_path)), steps_of(tmp_path)[-1]["learning_rate"]) == (14, 0.64 * 4 / 256)
    with pytest.raises(SettingsError, match="give its new length as --epochs"):
        train("--resume --max-steps 20", tmp_path)


def test_a_dry_run_predicts_the_time_and_saves_nothing(tmp_path, caplog):
    train(f"{DATA} --epochs 3 --emulated-step-seconds 1 --dry-run", tmp_path / "run")
    assert "time:    02:30, " in caplog.text  # It is virtual time: 150 steps of a second.
    assert not list(tmp_path.iterdir())
