"""On any number of ranks, a mistake in settings or data gives one line with a remedy and exit code 2.

The tables of mistakes run in this process, on simulated ranks. Each way in which a real job reports one has one launch.
"""

from __future__ import annotations

import logging
import shutil
from pathlib import Path

import pytest
import torch
from launch import ROOT, TRAIN, Finished, launched, python, run, run_command
from run_files import all_files, checkpoints, make_image_folder, model, steps
from slow_cases import slow

from pushreduce.cli import train
from pushreduce.communication.runtime import connection
from pushreduce.communication.runtime.health import shutdown, stop_signals
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training import rank_setup


def assert_refused(finished: Finished, *words: str) -> None:
    """Asserts that the job printed one line with `words`, had exit code 2 and showed no traceback."""
    assert finished.exit_code == 2, finished.output
    assert len(finished.error_lines) == 1, finished.output
    assert "Traceback" not in finished.output
    for word in words:
        assert word in finished.error_lines[0]


@pytest.fixture
def assert_refused_here(tmp_path, monkeypatch):
    """Returns a function that runs `train` on simulated ranks in `tmp_path`. All must give one line with `words`."""

    def refuse(message):
        raise RefusalError(message)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(logging.getLogger("pushreduce"), "handlers", [])
    monkeypatch.setattr(shutdown, "exit_with_bad_input", refuse)
    monkeypatch.setattr(stop_signals, "install_signal_flag", lambda *_: lambda: None)
    monkeypatch.setattr(rank_setup, "describe_environment", lambda _: {})

    def check(num_ranks: int, arguments: list[str], *words: str) -> None:
        def body(communicator):
            # No other simulated rank runs before this one has connected.
            monkeypatch.setattr(
                connection, "connect", lambda problem, **_: refuse(problem) if problem else communicator
            )
            with pytest.raises(RefusalError) as refusal:
                train.main(arguments)
            return str(refusal.value)

        (message,) = set(SimulatedCluster(num_ranks).run(body))
        assert "\n" not in message
        for word in words:
            assert word in message

    return check


class RefusalError(Exception):
    """Stands for the line that a job prints before it exits with code 2."""


@pytest.mark.slow_except("before-connecting", "after-connecting-alone")
@pytest.mark.parametrize(
    ("num_ranks", "arguments", "words"),
    [
        (1, "--taumax 3", ["--taumax", "--tau-max"]),
        (2, "--taumax 3", ["--taumax", "--tau-max"]),
        (1, "--dataset imagefolder --data-dir nowhere", ["nowhere"]),
        (2, "--model resnet19", ["resnet19", "did you mean"]),
    ],
    ids=["before-connecting-alone", "before-connecting", "after-connecting-alone", "after-connecting"],
)
def test_a_real_job_prints_the_line_once(num_ranks, arguments, words, tmp_path):
    assert_refused(run(num_ranks, arguments.split(), cwd=tmp_path), *words)
    assert list(tmp_path.iterdir()) == []


SETTINGS = {
    "unknown": ("--taumax 3", ["--taumax", "--tau-max"]),
    "wrong-type": ("--epochs many", ["many", "--epochs"]),
    "out-of-range": ("--epochs -1", ["--epochs"]),
    "contradictory": ("--algorithm allreduce --tau-max 5", ["--tau-max", "lasgd"]),
    "of-another-algorithm": ("--algorithm lasgd --tau 1", ["--tau", "sgp"]),
    "sgp-out-of-range": ("--algorithm sgp --num-peers 3", ["--num-peers is 3", "[1, 2]"]),
    "sgp-contradictory": ("--algorithm sgp --num-peers 2 --graph ring", ["--num-peers", "exponential"]),
    "sgp-negative": ("--algorithm sgp --tau -1", ["--tau is -1", "[0, inf)"]),
    "sgp-two-ways": (
        "--algorithm sgp --num-peers 2 --two-peer-rounds 9",
        ["--two-peer-rounds", "remove one"],
    ),
    "sgp-without-effect": ("--algorithm sgp --biased", ["--biased", "--tau 1"]),
    "ignored-worker": ("--worker host --algorithm allreduce", ["--worker", "remove it"]),
    "bad-yaml": ("--settings bad.yaml", ["bad.yaml, line"]),
    "unknown-in-yaml": ("--settings unknown.yaml", ["unknown.yaml", "lasgd.tau_max"]),
    "resume-nowhere": ("--resume", ["--run-dir"]),
    "resume-nothing": ("--resume --run-dir nothing", ["nothing", "holds no run"]),
}


@pytest.mark.parametrize("name", list(SETTINGS))
@pytest.mark.parametrize("num_ranks", [1, 2])
def test_settings(name, num_ranks, tmp_path, assert_refused_here):
    arguments, words = SETTINGS[name]
    (tmp_path / "bad.yaml").write_text("seed: 1\nlasgd: [1, 2\n")
    (tmp_path / "unknown.yaml").write_text("lasgd: {taumax: 2}\n")
    before = all_files(tmp_path)
    assert_refused_here(num_ranks, arguments.split(), *words)
    assert all_files(tmp_path) == before


@pytest.mark.slow_except("other-seed")
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--seed", "1"], ["--seed is 0 on rank 0 of", "but 1 on rank 1 of"]),
        (["--settings", "nowhere.yaml"], ["nowhere.yaml", "rank 1"]),
    ],
    ids=["other-seed", "file-on-one-host"],
)
def test_settings_of_one_rank_only(arguments, words, tmp_path):
    """This happens if the hosts hold different settings files, or if one host lacks the file."""
    ours, theirs = (python(str(TRAIN), "--run-dir", "run", *more) for more in ([], arguments))
    command = ["mpirun", "-np", "1", *ours, ":", "-np", "1", *theirs]
    assert_refused(run_command(command, cwd=tmp_path), *words)
    assert not (tmp_path / "run").exists()


DATA = {
    "unknown-model": (1, "--model resnet19", ["resnet19", "did you mean"]),
    "unknown-model-four-ranks": (4, "--model resnet19", ["resnet19", "did you mean"]),
    "batch-larger-than-shard": (2, "--batch-size-per-rank 800", ["--batch-size-per-rank 800", "shard"]),
    "batch-norm-of-one": (
        2,
        "--model resnet18-cifar --batch-size-per-rank 1",
        ["BatchNorm", "--batch-size-per-rank 2"],
    ),
    "shard-proportions": (2, "--shard-proportions 1 1 1", ["3 numbers for 2 ranks"]),
    "missing-data": (2, "--dataset imagefolder --data-dir nowhere", ["nowhere"]),
    "missing-data-alone": (1, "--dataset imagefolder --data-dir nowhere", ["nowhere"]),
    "missing-cifar": (1, "--dataset cifar10 --data-dir nowhere", ["nowhere", "--download"]),
    "empty-data": (2, "--dataset imagefolder --data-dir empty", ["empty"]),
    "fewer-samples-than-ranks": (2, "--dataset imagefolder --data-dir single", ["1 training", "2 ranks"]),
    "evaluate-nothing": (2, "--evaluate nowhere/model.pt", ["nowhere/model.pt"]),
}


@pytest.mark.parametrize("name", list(DATA))
def test_data(name, tmp_path, assert_refused_here):
    num_ranks, arguments, words = DATA[name]
    (tmp_path / "empty" / "train").mkdir(parents=True)
    (tmp_path / "empty" / "val").mkdir()
    make_image_folder(tmp_path / "single", per_class=4)
    for split in ("train", "val"):
        shutil.rmtree(tmp_path / "single" / split / "dark")
    for path in list((tmp_path / "single" / "train" / "bright").iterdir())[1:]:
        path.unlink()
    before = sorted(tmp_path.rglob("*"))
    assert_refused_here(num_ranks, arguments.split(), *words)
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
@pytest.mark.parametrize("num_ranks", [1, 2])
def test_gpu_where_there_is_none(num_ranks, tmp_path, assert_refused_here):
    assert_refused_here(num_ranks, ["--device", "cuda"], "--device cuda", "PyTorch finds no GPU")
    assert list(tmp_path.iterdir()) == []


IMAGES = [
    "--dataset",
    "imagefolder",
    "--data-dir",
    "images",
    "--image-size",
    "16",
    "--epochs",
    "1",
    "--run-dir",
    "run",
]
WITHOUT_LOADERS = ["--num-loader-workers", "0"]


@pytest.mark.slow
@pytest.mark.parametrize(("num_ranks", "damaged"), [(1, "train/dark/003.png"), (2, "val/bright/001.png")])
def test_corrupt_image_is_named_or_skipped_and_counted(num_ranks, damaged, tmp_path):
    image = make_image_folder(tmp_path / "images") / damaged
    image.write_bytes(image.read_bytes()[:60])
    loaders = [
        "--num-loader-workers",
        "1",
    ]  # Each rank's loaders import torch anew, so only one job has them.
    first, second = (loaders, WITHOUT_LOADERS) if num_ranks == 1 else (WITHOUT_LOADERS, loaders)
    assert_refused(run(num_ranks, [*IMAGES, *first], cwd=tmp_path), damaged, "--skip-corrupt")
    shutil.rmtree(tmp_path / "run")
    finished = run(num_ranks, [*IMAGES, "--skip-corrupt", *second], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert "skipped 1 corrupt" in finished.output
    assert '"num_skipped_files": 1' in (tmp_path / "run" / "summary.json").read_text()


SHORT = ["--epochs", "0.25", "--checkpoint-every-epochs", "1", "--run-dir", "run"]
RESUME = [*SHORT, "--resume", "--epochs", "0.5"]


@pytest.fixture(scope="module")
def finished_run(tmp_path_factory) -> Path:
    """The directory of a finished run of two ranks. Tests must copy it before they change it."""
    cwd = tmp_path_factory.mktemp("finished")
    finished = run(2, SHORT, cwd=cwd)
    assert finished.exit_code == 0, finished.output
    return cwd / "run"


@pytest.mark.slow_except("1-*", "2-arguments1-*")
@pytest.mark.parametrize(
    ("num_ranks", "arguments", "words"),
    [
        (1, ["--run-dir", "run"], ["already holds a run", "--resume"]),
        (2, ["--run-dir", "run"], ["already holds a run", "--resume"]),
        (2, ["--run-dir", "run", "--resume", "--model", "resnet18-cifar"], ["another model", "--model"]),
        (1, ["--run-dir", "run", "--resume", "--dtype", "float64"], ["another model", "float64"]),
    ],
)
def test_a_run_that_is_there_stays_as_it_is(
    finished_run, num_ranks, arguments, words, tmp_path, assert_refused_here
):
    shutil.copytree(finished_run, tmp_path / "run")
    before = all_files(tmp_path)
    assert_refused_here(num_ranks, arguments, *words)
    after = all_files(tmp_path)
    after.pop("run/log.txt"), before.pop("run/log.txt")
    assert after == before


@pytest.mark.slow
def test_diverging_run_stops_and_resumes_from_its_last_good_checkpoint(finished_run, tmp_path):
    shutil.copytree(finished_run, tmp_path / "run")
    (good,) = checkpoints(tmp_path / "run")
    diverged = run(2, [*RESUME, "--base-lr", "1e30"], cwd=tmp_path)
    assert diverged.exit_code == 2, diverged.output
    assert "Traceback" not in diverged.output
    # A rank cannot know whether another one prints the same message.
    assert 1 <= len(diverged.error_lines) <= 2, diverged.output
    assert "rank" in diverged.error_lines[0]
    assert "at step" in diverged.error_lines[0]
    assert str(good) in diverged.error_lines[0]
    assert checkpoints(tmp_path / "run") == [good]
    finished = run(2, [*RESUME, "--base-lr", "0.1"], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert all(record["loss"] is not None for record in steps(tmp_path / "run"))


LIMITED = """
import resource
from pushreduce.communication.mpi import connection
from pushreduce.cli.train import main
connection.start()  # MPI's own shared memory is not to be limited
resource.setrlimit(resource.RLIMIT_FSIZE, (500_000, 500_000))
main()
"""


@pytest.mark.slow
def test_full_disk_leaves_the_earlier_checkpoint(finished_run, tmp_path):
    """A file-size limit imitates a full disk. Only the files of a checkpoint exceed it."""
    shutil.copytree(finished_run, tmp_path / "run")
    before = all_files(tmp_path / "run" / "checkpoints"), model(tmp_path / "run")
    (tmp_path / "limited.py").write_text(LIMITED)
    limited = launched(2, python("limited.py", *RESUME))
    environment = {"PYTHONPATH": str(ROOT / "src")}
    assert_refused(run_command(limited, cwd=tmp_path, env=environment), "cannot save", "--resume")
    assert all_files(tmp_path / "run" / "checkpoints") == before[0]
    assert all(torch.equal(value, before[1][name]) for name, value in model(tmp_path / "run").items())
    finished = run(2, RESUME, cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert len(checkpoints(tmp_path / "run")) == 2


CRASHING = """
import torch
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.mpi import connection
process = connection.start()
shutdown.install_exception_hook()
from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.communication.mpi.horovod_mpi import HorovodMPI

model = torch.nn.Linear(4, 1)
worker = LASGD(model, torch.optim.SGD(model.parameters(), lr=0.1), HorovodMPI())
for step in range(10**9):
    if (step, process.rank) == (3, process.size - 1):
        raise KeyError("the user's own mistake")
    model(torch.ones(2, 4)).sum().backward()
    worker.step(num_samples=2)
"""


@pytest.mark.parametrize("num_ranks", [slow(1), 2])
def test_an_exception_on_one_rank_ends_all_with_its_traceback(num_ranks, tmp_path):
    """The other ranks are waiting for it in an all-reduce, so they would otherwise hang for ever."""
    (tmp_path / "own_loop.py").write_text(CRASHING)
    environment = {"PYTHONPATH": str(ROOT / "src")}
    command = launched(num_ranks, python("own_loop.py"))
    finished = run_command(command, cwd=tmp_path, env=environment, timeout_seconds=60)
    assert finished.exit_code not in (0, 2)
    assert f"[rank {num_ranks - 1} on" in finished.output
    assert "Traceback" in finished.output
    assert "the user's own mistake" in finished.output
