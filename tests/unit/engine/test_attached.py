"""The parts of `pushreduce run` that work inside a script without any other host."""

import subprocess
import venv

import pytest
import torch
from torch.nn.functional import cross_entropy

from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations.attached import STARTUP_FOLDER, rows, state_file


def of_labels(inputs, first=0, **keywords):
    return cross_entropy(inputs["scores"][:, first:].mT, inputs["labels"][:, first:], **keywords)


@pytest.mark.parametrize(
    ("loss", "divisor"),
    [
        (lambda each: each["scores"].square().mean(), "rows"),
        (of_labels, "labels"),
        (lambda each: of_labels(each, 1), "next labels"),
        (lambda each: of_labels(each, reduction="sum") / 99, "common"),
        (lambda each: of_labels(each, weight=torch.tensor([1.0, 2.0, 9.0])), None),
        (lambda each: each["scores"].logsumexp(0).mean(), None),
    ],
)
def test_a_trial_finds_what_the_loss_is_a_mean_over(loss, divisor):
    torch.manual_seed(0)
    inputs = {"scores": torch.randn(6, 7, 3), "labels": torch.randint(3, (6, 7))}
    inputs["labels"][0, 2:] = -100
    found = rows.trial(rows.Cutter(1), inputs, lambda each: float(loss(each)), 1e-5)
    assert (found and found.divisor) == divisor


@pytest.mark.parametrize(
    ("labels", "found"),
    [([0] * 6, {}), ([0, 1, 0, 1, 0, 1], {"labels": False}), ([0] * 5 + [1], {"labels": True})],
)
def test_a_trial_says_nothing_about_class_weights_until_its_pieces_have_other_classes(labels, found):
    assert rows.uneven_properties(rows.Cutter(1), {"labels": torch.tensor(labels)}) == found


def test_a_python_without_pushreduce_may_help_but_not_train(tmp_path):
    venv.create(tmp_path / "other", symlinks=True)
    (tmp_path / "torch" / "optim").mkdir(parents=True)
    command = [tmp_path / "other" / "bin" / "python", "-c", "print('helped'); import torch.optim"]
    done = subprocess.run(
        command, cwd=tmp_path, env={"PYTHONPATH": STARTUP_FOLDER}, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout) == (2, "helped\n")
    assert "lacks pushreduce" in done.stderr


def test_a_piece_keeps_its_pairs_together():
    piece, weight = rows.Cutter(2).piece({"both": torch.arange(8), "one": torch.arange(4)}, range(1, 2))
    assert (piece["both"].tolist(), piece["one"].tolist(), weight) == ([1, 5], [1], 0.25)


@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: data[:-9] + b"x" + data[-8:]])
def test_a_state_is_read_as_it_was_written_or_called_damaged(damage, tmp_path):
    state = {
        "state": {0: {"step": torch.tensor(3.0), "mean": torch.ones(2, 9).bfloat16()}},
        "betas": (0.9, 0.99),
    }
    state_file.write(path := tmp_path / "state", 3, state)
    assert state_file.step_of(path) == 3
    torch.testing.assert_close(state_file.read(path), state)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(UsageError, match="is damaged"):
        state_file.read(path)
