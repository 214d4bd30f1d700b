"""Tests that hosts may keep their data anywhere, but that a missing or different copy stops all ranks."""

from __future__ import annotations

import os
import shutil
import socket
import threading
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from threaded_ranks import error_of, results_of

from pushreduce.cli import prepare_text, prepare_translation
from pushreduce.workloads import build_workload
from pushreduce.workloads.images import encoded
from pushreduce.workloads.own.files import register_named_by_user
from pushreduce.workloads.same_data import open_same_data
from pushreduce.workloads.settings import DataSettings


def write_text(directory: Path, size: int = 300) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    book = directory.with_suffix(".txt")
    book.write_text(
        " ".join(f"{i} {word}" for i in range(300) for word in ("alpha", "bravo", "charlie", "delta"))
    )
    prepare_text.main(f"{book} --output {directory} --vocabulary-size {size} --validation-share 0.2".split())


def write_pairs(directory: Path) -> None:
    for name in ("train", "validation"):
        for language, words in (("en", "quick brown foxes"), ("de", "schnelle braune Hunde")):
            (directory / f"{name}.{language}").write_text("".join(f"{i} {words}\n" for i in range(50)))
    prepare_translation.main([str(directory), "--vocabulary-size", "310"])


def write_images(directory: Path) -> None:
    for number, folder in enumerate(("train/cat", "train/dog", "val/cat", "val/dog")):
        (directory / folder).mkdir(parents=True)
        for i in range(3):
            Image.new("L", (8, 8), 10 * number + i).save(directory / folder / f"{i}.png")


WRITERS = {"text": write_text, "translation": write_pairs, "imagefolder": write_images}


@pytest.fixture
def open_on_two_hosts(dataset: str, tmp_path: Path, monkeypatch):
    """Writes a copy of the data for each of the hosts a and b, and returns the function that their two ranks run."""
    (tmp_path / "a").mkdir()
    WRITERS[dataset](tmp_path / "a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    monkeypatch.setattr(
        socket, "gethostname", lambda: "b" if threading.current_thread().name == "rank1" else "a"
    )

    def open_data(communicator):
        settings = DataSettings(dataset=dataset, data_dir=str(tmp_path / socket.gethostname()))
        return open_same_data(
            communicator, lambda: build_workload(settings, seed=0, rank=communicator.rank, size=2)
        )

    return open_data


@pytest.mark.parametrize("dataset", WRITERS)
def test_a_copy_may_be_anywhere_but_must_exist(open_on_two_hosts, dataset: str, tmp_path: Path) -> None:
    assert [workload.name for workload in results_of(2, open_on_two_hosts)] == [dataset] * 2
    shutil.rmtree(tmp_path / "b")
    error = str(error_of(2, open_on_two_hosts))
    assert error.startswith("rank 1 on b: no ")
    assert str(tmp_path / "b") in error


def rename_class(directory: Path, *, remove: bool = False) -> None:
    for path in directory.glob("*/dog"):
        shutil.rmtree(path) if remove else path.rename(path.with_name("wolf"))


def reverse_tokens(directory: Path) -> None:
    np.save(directory / "train-00000.npy", np.load(directory / "train-00000.npy")[::-1])


def change_one_token(directory: Path) -> None:
    tokens = np.load(directory / "train-00000.npy")
    tokens[-1] ^= 1  # It is in no sequence, so no sample of the sequences has it.
    np.save(directory / "train-00000.npy", tokens)


def swap_references(directory: Path) -> None:
    path = directory / "validation.de"
    path.write_text("".join(reversed(path.read_text().splitlines(keepends=True))))


@pytest.mark.parametrize(
    ("dataset", "change", "message"),
    [
        (
            "imagefolder",
            lambda b: rename_class(b, remove=True),
            "classes is 2 on a but 1 on b",
        ),
        ("imagefolder", rename_class, "checksum of the class names"),
        ("imagefolder", lambda b: (b / "train/cat/1.png").unlink(), "number of training images is 6"),
        (
            "imagefolder",
            lambda b: Image.new("L", (8, 8), 99).save(b / "train/cat/1.png"),
            "training images and",
        ),
        ("text", lambda b: write_text(b, 301), "size of the vocabulary is 300"),
        ("text", reverse_tokens, "checksum of the training tokens"),
        ("text", change_one_token, "checksum of all tokens"),
        ("translation", swap_references, "checksum of the validation text"),
    ],
)
def test_a_different_copy_is_refused_on_all_ranks(open_on_two_hosts, change, message, tmp_path: Path) -> None:
    change(tmp_path / "b")
    assert message in str(error_of(2, open_on_two_hosts))


@pytest.mark.parametrize("dataset", ["imagefolder"])
@pytest.mark.parametrize("max_bytes", [0, 2**30], ids=["sizes", "contents"])
def test_hosts_with_unequal_ranks_compare_every_image(
    dataset, max_bytes, tmp_path: Path, monkeypatch
) -> None:
    write_images(tmp_path / "a")
    for number in range(200):
        Image.new("L", (8, 8), number).save(tmp_path / f"a/train/cat/more{number:03}.bmp")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    monkeypatch.setattr(encoded, "MAX_COMPARED_BYTES", max_bytes)
    monkeypatch.setattr(
        socket, "gethostname", lambda: "b" if threading.current_thread().name == "rank1" else "a"
    )

    def open_data(ranks):
        settings = DataSettings(dataset=dataset, data_dir=str(tmp_path / socket.gethostname()))
        return open_same_data(ranks, lambda: build_workload(settings, seed=0, rank=ranks.rank, size=3))

    results_of(3, open_data)
    Image.new("L", (8, 8 if max_bytes else 9), 255).save(tmp_path / "b/train/cat/more100.bmp")
    assert "all images differs between a and b" in str(error_of(3, open_data))


def test_hosts_look_at_only_a_sample_of_a_huge_image_folder(tmp_path: Path, monkeypatch) -> None:
    write_images(tmp_path)
    for number in range(200):
        Image.new("L", (8, 8), number).save(tmp_path / f"train/cat/more{number:03}.bmp")
    settings = DataSettings(dataset="imagefolder", data_dir=str(tmp_path))
    workload = build_workload(settings, seed=0, rank=0, size=1)
    monkeypatch.setattr(encoded, "_MAX_COMPARED_FILES", 10)
    by_three_ranks = sum(workload.checksum_of_part(part, 3) for part in range(3))
    asked, getsize = [], os.path.getsize
    monkeypatch.setattr(os.path, "getsize", lambda path: asked.append(path) or getsize(path))
    assert workload.checksum_of_part(0, 1) == by_three_ranks
    assert sum(Path(path).is_relative_to(tmp_path / "train") for path in asked) == 10


@pytest.mark.parametrize("dataset", ["text"])
def test_other_tokens_than_were_prepared_are_refused(open_on_two_hosts, tmp_path: Path) -> None:
    for host in "ab":
        shutil.copy(tmp_path / host / "train-00000.npy", tmp_path / host / "TRAIN-00000 - Copy.NPY")
        (tmp_path / host / "._train-00000.npy").touch()
    assert "was copied twice, or delete text.yaml" in str(error_of(2, open_on_two_hosts))
    for host in "ab":
        (tmp_path / host / "text.yaml").unlink()
    results_of(2, open_on_two_hosts)


def test_all_samples_of_a_small_own_data_set_are_compared(tmp_path: Path, monkeypatch) -> None:
    (file := tmp_path / "own.py").write_text(
        "import torch\n"
        "def build_datasets(data_dir):\n"
        "    inputs = torch.zeros(200, 1, 8, 8)\n"
        "    inputs[1] = len(data_dir)\n"
        "    return [torch.utils.data.TensorDataset(inputs, torch.arange(200) % 2)] * 2\n"
    )
    register_named_by_user(str(file), "--dataset")
    monkeypatch.setattr(socket, "gethostname", lambda: threading.current_thread().name)

    def opening(*directories: str):
        workloads = [
            build_workload(DataSettings(dataset=str(file), data_dir=name), seed=0, rank=rank, size=2)
            for rank, name in enumerate(directories)
        ]
        return lambda ranks: open_same_data(ranks, lambda: workloads[ranks.rank])

    results_of(2, opening("a", "b"))
    assert "differs between rank0 and rank1" in str(error_of(2, opening("a", "bb")))
