"""The last line of a job names the place of the weights that it has saved."""

import os
import time

import pytest

from pushreduce.run.directory.newest_weights import finished_line


@pytest.mark.parametrize(
    ("saved", "arguments", "place"),
    [
        (["runs/a/checkpoint-9/model.safetensors", "runs/a/model.safetensors"], [], "weights are in runs/a"),
        (["model.pt", "log.txt", ".pushreduce/state.pt"], [], "has saved model.pt"),
        (["w.pt", "predictions.pt"], [], "has saved predictions.pt and w.pt"),
        (["../outside/last.ckpt"], ["--lr", "1", "--out=../outside"], "weights are in ../outside"),
    ],
)
def test_the_last_line_names_the_newest_weights(saved, arguments, place, tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    for age, name in enumerate(saved):
        path = tmp_path / "work" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, (age, age))
    assert finished_line(arguments, began_at=0).endswith(place)


def test_weights_from_before_the_job_are_not_its_result(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pretrained.pt").touch()
    assert finished_line([], began_at=time.time() + 1) == "the job has finished"
    assert finished_line([], time.time() + 1, "node0").endswith("Look for its result on node0")
