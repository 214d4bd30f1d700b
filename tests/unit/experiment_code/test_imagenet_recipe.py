"""Tests that the commands of experiments/imagenet parse and give the paper's recipe on every number of hosts."""

from __future__ import annotations

import csv
import re
import shlex
from pathlib import Path

import pytest

from pushreduce.research.cluster import hostfile
from pushreduce.research.training.schedule import LearningRate
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import Settings

ROOT = Path(__file__).parents[3]
HERE = ROOT / "experiments" / "imagenet"
README = (HERE / "README.md").read_text()
NUM_TRAIN_IMAGES = 1_281_167
METHODS = dict(re.findall(r"^\| (.+?) \| `(--algorithm .+?)` \|", README, re.MULTILINE))
NUM_HOSTS = (8, 16, 32)


def commands(kind: str) -> list[list[str]]:
    (block,) = re.findall(rf"<!-- parsed: {kind} -->\n```bash\n(.*?)```", README, re.DOTALL)
    return [shlex.split(line) for line in block.splitlines()]


def settings_of(command: list[str], more: str = "") -> Settings:
    program = next(i for i, word in enumerate(command) if word in ("src/train.py", "scripts/slurm.sbatch"))
    return parse([*command[program + 1 :], *more.split()])


@pytest.fixture(autouse=True)
def in_the_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)


def rate_of(settings: Settings, num_hosts: int) -> LearningRate:
    batch_size = settings.data.batch_size_per_rank
    assert batch_size == 64
    return LearningRate(
        settings.optimizer,
        global_batch_size=4 * num_hosts * batch_size,
        num_train_samples=NUM_TRAIN_IMAGES,
        epochs=settings.training.epochs,
    )


@pytest.mark.parametrize("method", METHODS)
def test_every_method_has_the_papers_recipe(method: str) -> None:
    (command,) = commands("command")
    settings = settings_of(command, METHODS[method])
    assert (settings.data.model, settings.data.dataset) == ("resnet50", "imagefolder")
    assert settings.training.epochs == 90
    assert settings.for_workers(128).lasgd.gradient_point == 1.0
    optimizer = settings.optimizer
    assert settings.sgp.send_ahead == (settings.algorithm == "sgp")
    weight_decay = 5e-5 if settings.sgp.send_ahead else 1e-4
    assert (optimizer.momentum, optimizer.nesterov, optimizer.weight_decay) == (0.9, True, weight_decay)
    assert not optimizer.decay_norms_and_biases
    for num_hosts in NUM_HOSTS:
        rate = rate_of(settings, num_hosts)
        peak = 0.1 * num_hosts  # section 5.2
        expected = {0: 0.1, 5: peak, 29.9: peak, 30: peak / 10, 60: peak / 100, 80: peak / 1000}
        for epoch, value in expected.items():
            assert rate(round(epoch * NUM_TRAIN_IMAGES + 0.5)) == pytest.approx(value, rel=1e-5)


def test_the_expected_numbers_are_the_papers() -> None:
    papers: dict[str, list[tuple[str, str]]] = {}
    with (ROOT / "experiments/lasgd_paper/lasgd_results.csv").open() as file:
        for table, method, *_, top1_percent, hours in csv.reader(
            line for line in file if not line.startswith("#")
        ):
            if table == "1":
                papers.setdefault(method, []).append((top1_percent, hours))
    rows = re.findall(
        r"^\| ([\w-]+).*? \| `--algorithm.*?` \| ([\d. /]+) \| ([\d. /]+) \|", README, re.MULTILINE
    )
    ours = {
        method: list(zip(top1.split(" / "), hours.split(" / "), strict=True)) for method, top1, hours in rows
    }
    assert ours == papers


def test_all_launchers_start_the_same_on_hosts_that_there_are() -> None:
    (command,) = commands("command")
    hosts = hostfile.parse((HERE / "hostfile").read_text(), "hostfile")
    assert [host.slots for host in hosts] == [4] * max(NUM_HOSTS)
    expected = settings_of(command)
    for other in (command, *commands("launchers")):
        assert settings_of(other) == expected
        if "-np" in other:
            assert int(other[other.index("-np") + 1]) == sum(host.slots for host in hosts)
            assert other[other.index("--hostfile") + 1] == "experiments/imagenet/hostfile"


@pytest.mark.parametrize("method", METHODS)
def test_the_present_day_recipe_is_torchvisions_under_every_method(method: str) -> None:
    settings = parse(["--settings", str(HERE / "present_day.yaml"), *METHODS[method].split()])
    assert rate_of(settings, 4).peak == 0.5  # of its eight GPUs with 128 images each
    assert (settings.images.mixup_alpha, settings.images.cutmix_alpha) == (0.2, 1.0)
    # Its decay is of 32 steps, and grows with the epochs: 1 - 0.99998 = 2e-5 of an epoch of one image a step.
    assert 1 - settings.optimizer.ema_decay == pytest.approx(2e-5 * 1024 / settings.training.epochs, rel=0.01)
