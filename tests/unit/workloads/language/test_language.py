"""Tests the language workload: sequences, partitions, resuming, perplexity and the errors for bad files."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from slow_cases import slow_except
from small_loop import build

from pushreduce import algorithms
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.run import run_settings
from pushreduce.research.training.settings.training import TrainingSettings
from pushreduce.workloads import build_workload
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.language.preparation import Documents, prepare
from pushreduce.workloads.language.settings import LanguageSettings
from pushreduce.workloads.language.shards import Sequences
from pushreduce.workloads.settings import DataSettings

OWN = LanguageSettings(context_length=8, vocabulary_size=1000)


def write_tokens(directory: Path, num_tokens: tuple[int, ...] = (83, 5, 90), *, validation: int = 50) -> Path:
    """Writes training files with the given numbers of tokens and one validation file. All tokens are distinct."""
    start = 0
    for number, count in enumerate(num_tokens):
        np.save(directory / f"train-{number}.npy", np.arange(start, start + count, dtype=np.uint16))
        start += count
    np.save(directory / "validation.npy", np.arange(start, start + validation, dtype=np.uint32))
    return directory


def open_text(
    directory: Path, own: LanguageSettings = OWN, *, rank: int = 0, size: int = 1, **data
) -> Workload:
    settings = DataSettings(dataset="text", data_dir=str(directory), model="gpt-nano", **data)
    return build_workload(settings, own, seed=3, rank=rank, size=size)


def one_pass(workload: Workload) -> list[torch.Tensor]:
    """Returns the sequences of one pass over the shard, each with the token that follows it."""
    num_batches = workload.shard_sizes[0] // workload.batch_size_per_rank
    batches = list(islice(workload.train_batches(), num_batches))
    for batch in batches:
        assert torch.equal(batch.inputs[:, 1:], batch.targets[:, :-1])
    return [
        torch.cat([x, y[-1:]]) for batch in batches for x, y in zip(batch.inputs, batch.targets, strict=True)
    ]


@pytest.mark.parametrize("size", [1, 3])
def test_ranks_divide_the_text_and_see_each_sequence_once_a_pass(tmp_path: Path, size: int) -> None:
    """The first file holds 10 sequences, the second none and the third 11."""
    ranks = [
        open_text(write_tokens(tmp_path), rank=rank, size=size, batch_size_per_rank=1) for rank in range(size)
    ]
    assert ranks[0].num_train_samples == sum(ranks[0].shard_sizes) == 21
    seen = sorted(tuple(window.tolist()) for rank in ranks for window in one_pass(rank))
    starts = [*range(0, 80, 8), *range(88, 176, 8)]
    assert seen == [tuple(range(start, start + 9)) for start in starts]
    held_out = [
        each.tolist() for rank in ranks for batch in rank.validation_batches() for each in batch.inputs
    ]
    assert sorted(held_out) == [list(range(start, start + 8)) for start in range(178, 226, 8)]
    assert ranks[0].num_validation_samples == 6


def test_raw_uint16_files_give_the_same_sequences(tmp_path: Path) -> None:
    expected = one_pass(open_text(write_tokens(tmp_path), batch_size_per_rank=7))
    for path in tmp_path.glob("*.npy"):
        np.load(path).astype("<u2").tofile(tmp_path / f"{path.stem.replace('validation', 'val')}.bin")
        path.unlink()
    assert torch.equal(
        torch.stack(expected), torch.stack(one_pass(open_text(tmp_path, batch_size_per_rank=7)))
    )


def test_after_a_resume_the_same_sequences_follow(tmp_path: Path) -> None:
    workload = open_text(write_tokens(tmp_path), batch_size_per_rank=4)
    batches = workload.train_batches()
    state = [batches.state_dict() for _ in islice(batches, 7)][-1]  # This state is in the second pass.
    expected, resumed = next(batches), workload.train_batches()
    resumed.load_state_dict(state)
    assert torch.equal(next(resumed).inputs, expected.inputs)


def test_the_text_stays_on_disk(tmp_path: Path) -> None:
    """Opens a sparse file of one gigabyte. tracemalloc also counts NumPy's allocations."""
    path, num_tokens = tmp_path / "train.npy", 2**29
    np.lib.format.open_memmap(path, "w+", np.uint16, (num_tokens,))
    np.save(tmp_path / "validation.npy", np.zeros(2000, np.uint16))
    tracemalloc.start()
    try:
        workload = open_text(tmp_path, LanguageSettings(context_length=1024, vocabulary_size=1), size=4)
        assert next(workload.train_batches()).inputs.shape == (32, 1024)
        assert tracemalloc.get_traced_memory()[1] < 0.04 * path.stat().st_size
        assert tracemalloc.get_traced_memory()[0] < 0.01 * path.stat().st_size
    finally:
        tracemalloc.stop()


def test_perplexity_is_that_of_all_held_out_tokens(tmp_path: Path) -> None:
    ranks = [open_text(write_tokens(tmp_path), rank=rank, size=4, batch_size_per_rank=2) for rank in range(4)]
    torch.manual_seed(0)
    model = ranks[0].build_model().double()
    sums: dict[str, float] = {}
    for rank in ranks:
        for batch in rank.validation_batches():
            for name, value in rank.score(model, batch).items():
                sums[name] = sums.get(name, 0.0) + value
    tokens = torch.arange(178, 178 + 49)  # The 50th token starts an incomplete sequence.
    probabilities = model(tokens[:-1].view(6, 8)).softmax(dim=-1).flatten(0, 1)[torch.arange(48), tokens[1:]]
    assert ranks[0].measure(sums)["perplexity"] == pytest.approx(
        probabilities.log().mean().neg().exp().item()
    )
    assert ranks[0].measure({"loss_sum": 1e9, "num_tokens": 1.0})["perplexity"] == float("inf")
    assert ranks[0].measure({}) == {}


def test_the_training_loss_uses_about_as_many_sequences_as_are_held_out(tmp_path: Path) -> None:
    ranks = [open_text(write_tokens(tmp_path), rank=rank, size=2) for rank in range(2)]
    inputs = torch.cat([batch.inputs for rank in ranks for batch in rank.scored_train_batches()])
    assert len(inputs.unique(dim=0)) == 7  # Each rank rounds up its share of 6.
    assert inputs.max() < 178  # The held-out tokens start there.


@pytest.mark.parametrize("algorithm", slow_except(algorithms.specs(), "allreduce", "lasgd"))
def test_every_algorithm_learns_text(tmp_path: Path, algorithm: str) -> None:
    """Each token is determined by the previous one. The tied weights must receive both of their gradients."""
    np.save(tmp_path / "train.npy", np.tile(np.arange(10, dtype=np.uint8), 200))
    np.save(tmp_path / "validation.npy", np.tile(np.arange(10, dtype=np.uint8), 5))
    settings = run_settings(
        algorithm=algorithm,
        data=DataSettings(dataset="text", data_dir=str(tmp_path), model="gpt-nano", batch_size_per_rank=8),
        language=replace(OWN, vocabulary_size=10),
        training=TrainingSettings(epochs=1.0),
    )
    loops = SimulatedCluster(2).run(lambda communicator: _train(build(settings, communicator, tmp_path)))
    assert loops[0] < 5


def test_a_diverged_model_is_evaluated_but_generates_no_text(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / f"{name}.txt").write_text(name * 900)
    ready = tmp_path / "ready"
    prepare(Documents([tmp_path]), ready, vocabulary=262, validation_share=0.1)
    settings = run_settings(
        data=DataSettings(dataset="text", data_dir=str(ready), model="gpt-nano"),
        language=replace(OWN, vocabulary_size=None),
    )

    def body(communicator):
        loop = build(settings, communicator, tmp_path)
        for parameter in loop.model.parameters():
            parameter.data.mul_(1e30)  # The weights stay finite, but the activations overflow.
        assert loop.figures.evaluate_drained(loop.rank_model.copy_weights())
        assert loop.figures._evaluator.evaluate_drained(loop.rank_model.copy_weights()).samples is None
        loop.record.close()
        return list(read_records(loop.run_directory.metrics(0)))[-1]

    (record,) = SimulatedCluster(1).run(body)
    assert record["perplexity"] is None


def _train(loop) -> float:
    assert loop.run()
    with loop.algorithm.consensus():
        model, workload = loop.model, loop.workload
        return workload.measure(workload.score(model, next(workload.validation_batches())))["perplexity"]


def test_a_vocabulary_that_does_not_match_is_refused(tmp_path: Path) -> None:
    for name, word in (("one", "sea "), ("other", "hill ")):
        for number in range(4):
            (tmp_path / f"{name}{number}.txt").write_text(f"{word * 50}{number}")
        (tmp_path / name).mkdir()
        files = Documents(sorted(tmp_path.glob(f"{name}*.txt")))
        prepare(files, tmp_path / name, vocabulary=270, validation_share=0.1)
    workload = open_text(tmp_path / "one", replace(OWN, vocabulary_size=None))
    assert workload.files_of_model() == {
        "vocabulary.model": (tmp_path / "one" / "vocabulary.model").read_bytes()
    }
    with pytest.raises(ValueError, match=r"\A[^\n]*has 270 tokens: omit --vocabulary-size\Z"):
        open_text(tmp_path / "one")
    (tmp_path / "one" / "vocabulary.model").write_bytes(
        (tmp_path / "other" / "vocabulary.model").read_bytes()
    )
    with pytest.raises(
        ValueError, match=r"\A[^\n]*not the vocabulary that the tokens[^\n]*were made with[^\n]*\Z"
    ):
        open_text(tmp_path / "one", replace(OWN, vocabulary_size=None))


def break_header(path: Path) -> None:
    np.save(path, np.ones(99, np.uint16))
    path.write_bytes(path.read_bytes().replace(b"}", b" ", 1))


@pytest.mark.parametrize(
    ("damage", "own", "message"),
    [
        (lambda path: (path / "validation.npy").unlink(), OWN, "no val.*pushreduce prepare-text"),
        (lambda path: np.save(path / "train-1.npy", np.ones(99)), OWN, "train-1.npy holds float64 in 1 dim"),
        (lambda path: (path / "train-1.npy").write_text("hello"), OWN, "train-1.npy cannot be read"),
        (lambda path: break_header(path / "train-1.npy"), OWN, "train-1.npy cannot be read"),
        (lambda path: (path / "train-1.bin").touch(), OWN, "train-1.bin cannot be read"),
        (lambda _: None, replace(OWN, context_length=100), "less than one sequence of 100 tokens"),
        (lambda _: None, replace(OWN, vocabulary_size=None), "no vocabulary in"),
        (
            lambda path: write_tokens(path, (20, 0, 0)),
            OWN,
            "2 training samples cannot be partitioned over 3 ranks",
        ),
    ],
)
def test_bad_files_give_a_one_line_error(tmp_path: Path, damage, own: LanguageSettings, message: str) -> None:
    damage(write_tokens(tmp_path))
    with pytest.raises(ValueError, match=rf"\A[^\n]*{message}[^\n]*\Z"):
        open_text(tmp_path, own, size=3)


def test_tokens_beyond_the_vocabulary_name_their_file(tmp_path: Path) -> None:
    workload = open_text(write_tokens(tmp_path), replace(OWN, vocabulary_size=90), batch_size_per_rank=21)
    with pytest.raises(
        ValueError, match=r"\A[^\n]*train-2.npy contains token \d+, but the vocabulary has only 90[^\n]*\Z"
    ):
        next(workload.train_batches())


def test_raw_tokens_that_are_wider_than_16_bits_are_refused(tmp_path: Path) -> None:
    for dtype in ("<u4", "<i8"):
        np.arange(100, 2000, dtype=dtype).tofile(tmp_path / "train.bin")
        with pytest.raises(ValueError, match="32-bit or 64-bit"):
            Sequences(tmp_path, "train", 8, 2000)
