"""Tests `--model FILE.py` and `--dataset FILE.py` in this process."""

from __future__ import annotations

import json
import random
import shlex
from itertools import islice
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch

from pushreduce import workloads
from pushreduce.cli import compare, replay, simulate
from pushreduce.research.cluster.supervisor import JobCommand
from pushreduce.research.training.evaluate import score
from pushreduce.research.training.reporting.comparison import read_settings
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.section import SettingsError
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.own import files

MOONS = (Path(__file__).parents[3] / "examples" / "own_model" / "moons.py").read_text()
IMAGES = """
import random
import numpy as np, torch
from torch import nn

class Squares(torch.utils.data.Dataset):
    def __init__(self, size, transform):
        self.size, self.transform = size, transform
    def __len__(self):
        return self.size
    def __getitem__(self, index):
        return self.transform(torch.full((1, 8, 8), float(index % 3))), index % 3

def build_datasets():
    noise = lambda: torch.rand(1, 8, 8) + np.random.normal() / 9 + random.random() / 9
    return Squares(96, lambda image: image + noise()), Squares(30, lambda image: image + 0.5)

def build_model(input_shape, num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(np.prod(input_shape), num_classes))
"""
REGRESSION = """
import numpy as np, torch
from torch import nn

def build_datasets():
    x = np.random.normal(size=(200, 3))
    pairs = list(zip(x, x @ [[1.0], [2.0], [3.0]]))
    return pairs[:160], pairs[160:]

def build_model():
    return nn.LazyLinear(1)

loss = nn.MSELoss()
"""


@pytest.fixture(autouse=True)
def own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", str(torch.get_num_threads()))
    for name, text in {"moons": MOONS, "images": IMAGES, "regression": REGRESSION}.items():
        Path(f"{name}.py").write_text(text)


def open_ranks(options: str, size: int = 1) -> list[Workload]:
    settings = parse(options.split())
    build = workloads.workload_of_rank(settings.data, settings.of_workload, seed=settings.seed, size=size)
    return [build(rank) for rank in range(size)]


def simulated(options: str, run_dir: str = "run") -> dict:
    """Trains on two simulated ranks, and returns the summary."""
    words = ["--emulated-step-seconds", "0.1", "--run-dir", run_dir, *shlex.split(options)]
    with pytest.raises(SystemExit) as exit_info:
        simulate.main(["--num-workers", "2", "--", *words])
    assert exit_info.value.code == 0
    return json.loads(Path(run_dir, "summary.json").read_text())


def compare_run() -> None:
    with mock.patch("sys.argv", ["compare", "run"]):
        compare.main()


@pytest.mark.slow
def test_the_example_learns_and_is_compared_without_its_file():
    assert simulated("--dataset moons.py --epochs 3")["top1_percent"] > 85
    assert any(Path("run/tensorboard").rglob("events.*"))
    Path("moons.py").unlink()
    compare_run()


@pytest.mark.slow
def test_a_regression_is_judged_by_its_loss_and_equals_the_oracle(capsys):
    summary = simulated("--dataset regression.py --epochs 12 --dtype float64 --trace")
    assert summary["headline"]["value"] == summary["validation_loss"] < 0.5
    assert not summary["headline"]["higher_is_better"]
    files._NAMED.clear()
    assert replay.main(["run"]) == 2
    assert replay.main(["run", "--dataset", "regression.py"]) == 0
    compare_run()
    assert "own loss" in capsys.readouterr().out


@pytest.mark.slow
def test_a_run_with_augmentation_resumes_exactly():
    options = "--dataset images.py --algorithm allreduce --schedule constant --batch-size-per-rank 8"
    simulated(f"{options} --epochs 2", "whole")
    simulated(f"{options} --epochs 1", "parts")
    simulated("--dataset ./images.py --resume --epochs 2", "parts")
    torch.testing.assert_close(torch.load("parts/model.pt"), torch.load("whole/model.pt"), rtol=0, atol=0)


@pytest.mark.parametrize(
    "options",
    ["--model images.py", "--dataset images.py --model cnn", "--Dataset=images.py --model=images.py"],
)
def test_a_model_and_a_data_set_work_alone_and_together(options):
    (workload,) = open_ranks(options)
    model = workload.build_model()
    sums, batch = score(model, workload)
    assert workload.measure(sums).keys() == {"validation_loss", "top1_percent"}
    images = workload.samples(model, batch, 4).images
    assert images.shape == (4, 1, 8, 8)
    assert 0 <= images.min() < images.max() <= 1


@pytest.mark.parametrize("name", ["moons", "regression"])
def test_the_validation_loss_is_the_files_loss_over_all_samples(name):
    if name == "moons":
        Path("moons.py").write_text(MOONS + "loss = nn.CrossEntropyLoss(torch.ones(2), label_smoothing=0.3)")
    (workload,) = open_ranks(f"--dataset {name}.py")
    model = workload.build_model().double()
    measured = workload.measure(score(model, workload)[0])
    inputs, targets = map(
        torch.cat, zip(*(batch[:2] for batch in workload.validation_batches()), strict=True)
    )
    expected = files.module_of(f"{name}.py").loss(model(inputs.double()), targets)
    assert measured["validation_loss"] == pytest.approx(expected.item())
    assert workload.metrics[0].name in measured


@pytest.mark.parametrize("listed", ["", "targets = [index % 3 for index in range(96)]", "targets = [0] * 96"])
def test_dirichlet_shards_follow_the_labels_that_are_trained_on(listed):
    Path("images.py").write_text(IMAGES.replace("    def __len__", f"    {listed}\n    def __len__"))
    ranks = open_ranks("--dataset images.py --shards dirichlet --dirichlet-alpha 0.001", size=3)
    counts = torch.stack([next(rank.train_batches()).targets.bincount(minlength=3) for rank in ranks])
    assert counts.sum(dim=0).tolist() == [32, 32, 32]
    assert counts.max() > 28


def test_initial_weights_follow_from_the_seed_even_if_numpy_draws_them():
    Path("moons.py").write_text(
        "import numpy\n" + MOONS.replace("nn.ReLU()", "nn.PReLU(init=numpy.random.rand())")
    )
    slopes = [
        open_ranks(f"--dataset moons.py --seed {seed}")[0].build_model()[1].weight for seed in (1, 1, 2)
    ]
    assert slopes[0] == slopes[1] != slopes[2]


def test_all_seeds_get_the_same_data():
    first, second = (open_ranks(f"--dataset moons.py --seed {seed}")[0] for seed in (1, 2))
    assert first.describe_data() == second.describe_data()
    Path("other.py").write_text(MOONS.replace("0.2)", "0.3)"))
    assert open_ranks("--dataset other.py")[0].describe_data() != first.describe_data()


@pytest.mark.parametrize("num_loaders", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_augmentation_depends_only_on_the_position(num_loaders):
    options = "--dataset images.py --batch-size-per-rank 96"
    batches = open_ranks(options)[0].train_batches()
    first, state, second = next(batches), batches.state_dict(), next(batches)
    assert first.inputs.sum() != pytest.approx(second.inputs.sum())
    resumed = open_ranks(f"{options} --num-loader-workers {num_loaders}")[0].train_batches()
    resumed.load_state_dict(state)
    assert torch.equal(next(resumed).inputs, second.inputs)


def test_reading_batches_leaves_the_global_generators_alone():
    (workload,) = open_ranks("--dataset images.py")

    def draws_after(num_batches: int) -> tuple:
        for seed in (torch.manual_seed, np.random.seed, random.seed):
            seed(1)
        list(islice(workload.train_batches(), num_batches))
        return torch.rand(1).item(), np.random.random(), random.random()

    assert draws_after(2) == draws_after(0)


def test_a_data_set_with_its_own_generator_gets_a_warning():
    Path("images.py").write_text(IMAGES.replace("np.random.normal", "np.random.default_rng().normal"))
    first, second = (open_ranks("--dataset images.py")[0] for _ in range(2))
    assert "cannot be repeated" in first.data_warnings[0]
    assert first.describe_data() == second.describe_data()


def test_the_data_directory_is_passed_on():
    Path("file.py").write_text(
        MOONS.replace("datasets()", "datasets(data_dir='50')").replace("2000", "int(data_dir)")
    )
    assert open_ranks("--dataset file.py")[0].num_train_samples == 40
    assert open_ranks("--dataset file.py --data-dir 100")[0].num_train_samples == 80


@pytest.mark.parametrize("option", ["--model", "--dataset"])
def test_a_stored_run_executes_no_file(option):
    Path("marking.py").write_text("open('executed', 'w').close()")
    RunDirectory(Path()).save_settings(parse([option, "marking.py", "--shards", "dirichlet"]))
    files._NAMED.clear()
    for words in ("--run-dir . --resume", "--settings settings.yaml", "--evaluate model.pt"):
        with pytest.raises(SettingsError, match=f"add {option} marking.py"):
            parse(words.split())
        parse([*words.split(), option, "marking.py"])
        files._NAMED.clear()
    Path("trace.rank0.jsonl").write_text('{"event": "start", "rank": 0, "size": 1}')
    assert replay.main(["."]) == 2
    assert read_settings(Path())["shards"] == "dirichlet"
    assert not Path("executed").exists()


def test_the_supervisor_restarts_with_the_files():
    Path("own.py").touch()
    options = ["--model", "own.py", "--dataset=own.py"]
    RunDirectory(Path()).save_settings(parse(options))
    files._NAMED.clear()
    again = JobCommand(["mpirun", "train.py", "--run-dir", ".", *options]).again([], Path("left"))
    assert "--resume" in again
    data = parse(again[2:]).data
    assert data.model == data.dataset == "own.py"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--model absent.py", "absent.py is not a file: correct --model"),
        ("--dataset text --model moons.py", "has models of its own"),
        ("--model moons.py", r"cannot be trained on digits, whose inputs have the shape \(1, 8, 8\)"),
        ("--dataset moons.py --model cnn", "cnn needs images"),
        ("--dataset moons.py --data-dir .", "has no parameter data_dir"),
        ("--dataset moons.py --mixup-alpha 1", "has an effect only with"),
        ("--dataset regression.py --shards dirichlet", "needs classes"),
        ("--dataset regression.py --label-smoothing 0.1", "no effect on your own loss"),
        ("--dataset regression.py --model copy.py", "both define a loss"),
    ],
)
def test_options_that_do_not_fit_the_files_are_refused(options, message):
    Path("copy.py").write_text(REGRESSION)
    with pytest.raises(ValueError, match=message):
        open_ranks(options)[0].build_model()


@pytest.mark.parametrize(
    ("text", "old", "new", "message"),
    [
        (IMAGES, "import random", "import absent", "ModuleNotFoundError in line 2 of mine.py"),
        (IMAGES, "import random", "import", "SyntaxError"),
        (IMAGES, "def build_datasets", "def datasets", r"has no function build_datasets\(\)"),
        (IMAGES, "return Squares(96", "return 1, Squares(96", "must return two data sets"),
        (IMAGES, "Squares(30", "Squares(0", "it is empty"),
        (REGRESSION, "pairs[:160]", "torch.utils.data.DataLoader(pairs)", "returns a DataLoader"),
        (IMAGES, "), index % 3", "), index % 3, index", r"must be a pair \(input, target\)"),
        (IMAGES, "), index % 3", "), 'cat'", "must be a pair"),
        (IMAGES, "), index % 3", "), index % 3 - 1", "number the classes from 0"),
        (IMAGES, "), index % 3", "), 0 // (index - 1)", "ZeroDivisionError in line 12 of mine.py"),
        (IMAGES, "return nn.Sequential", "nn.Sequential", "must return an nn.Module"),
        (IMAGES, "def build_model", "import functools\n@functools.cache\ndef build_model", "same parameters"),
        (IMAGES, "shape), num_classes", "shape), 2", r"outputs of the shape \(batch, 3\), not \(2, 2\)"),
        (IMAGES, "nn.Flatten()", "nn.Flat()", r"build_model\(\) of mine.py.*in line 19"),
        (REGRESSION, "loss =", "other =", r"define loss\(outputs, targets\)"),
        (REGRESSION, "[[1.0], [2.0], [3.0]]", "[1.0, 2.0, 3.0]", "Using a target size"),
        (REGRESSION, "MSELoss()", "MSELoss(reduction='sum')", "must be the mean"),
        (REGRESSION, "MSELoss()", "MSELoss(reduction='none')", "must be the mean"),
        (REGRESSION, "MSELoss()", "Bilinear(1, 1, 1)", "would not be trained"),
        (REGRESSION, "nn.MSELoss()", "lambda x, y: (x - y).mean().detach()", "does not require grad"),
    ],
    ids=lambda value: "file" if value in (IMAGES, REGRESSION) else None,
)
def test_a_mistake_in_the_file_is_explained_in_one_line(text, old, new, message):
    assert old in text
    Path("mine.py").write_text(text.replace(old, new))
    with pytest.raises(ValueError, match=message) as error:
        open_ranks("--dataset mine.py")[0].build_model()
    assert "\n" not in str(error.value)
