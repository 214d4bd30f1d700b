"""Tests that the commands of experiments/wmt16_en_de parse and have the documented batch sizes and learning rates."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from pushreduce.research.training.schedule import LearningRate
from pushreduce.research.training.settings.command_line import parse

ROOT = Path(__file__).parents[3]
README = (ROOT / "experiments" / "wmt16_en_de" / "README.md").read_text()
BLOCKS = re.findall(r"<!-- parsed: (\d+) -->\n```bash\n(.*?)```", README, re.DOTALL)
COMMANDS = [(int(size), shlex.split(line)) for size, block in BLOCKS for line in block.splitlines()]


@pytest.mark.parametrize(("global_batch", "command"), COMMANDS, ids=lambda value: str(value).split("/")[-1])
def test_a_command_matches_the_readme(
    global_batch: int, command: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    settings = parse(command[command.index("src/train.py") + 1 :])
    num_ranks, optimizer = int(command[command.index("-np") + 1]), settings.optimizer
    assert num_ranks * settings.data.batch_size_per_rank * optimizer.accumulation_steps == global_batch
    assert (optimizer.optimizer, optimizer.adam_betas) == ("adam", (0.9, 0.98))
    rate = LearningRate(
        optimizer,
        global_batch_size=global_batch,
        num_train_samples=130_000_000,
        epochs=settings.training.epochs,
    )
    for step, expected in {0: 0.0, 2000: 2.5e-4, 4000: 5e-4, 16_000: 2.5e-4}.items():
        assert rate(step * global_batch) == pytest.approx(expected)


def test_both_batches_have_the_same_algorithms() -> None:
    variants = {
        size: {
            re.search(r"--algorithm \w+( --tau 1)?", " ".join(words))[0]
            for of, words in COMMANDS
            if of == size
        }
        for size in (25_000, 400_000)
    }
    assert variants[25_000] == variants[400_000]
    assert len(variants[25_000]) == 4


def test_the_small_form_is_understood() -> None:
    settings = parse(["--settings", str(ROOT / "experiments" / "translation" / "settings.yaml")])
    assert settings.data.model == "transformer-tiny"
    num_ranks = settings.optimizer.reference_batch_size / settings.data.batch_size_per_rank
    assert num_ranks == 2  # The learning rate is set for two ranks.
