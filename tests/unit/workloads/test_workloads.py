"""Tests that apply to every workload. A new workload is covered by adding a small data set to `SMALL`."""

from __future__ import annotations

import json
from collections.abc import Callable
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from counting_aloud import write_corpus
from tiny_pretrained import save_chats, save_model

from pushreduce import workloads
from pushreduce.algorithms.worker.worker import Worker, build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.evaluate import score
from pushreduce.research.training.shared_data import SharedOrder
from pushreduce.settings.section import Section
from pushreduce.workloads.interface import ImageSamples, TextSamples, Workload
from pushreduce.workloads.language.settings import LanguageSettings
from pushreduce.workloads.own import files
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.translation.settings import TranslationSettings

BuildRanks = Callable[[int], list[Workload]]


def digits(_: Path) -> tuple[DataSettings, Section | None]:
    return DataSettings(model="mlp"), None


def tokens(directory: Path) -> tuple[DataSettings, Section | None]:
    for name, count in (("train", 900), ("validation", 120)):
        np.save(
            directory / f"{name}.npy", np.random.default_rng(count).integers(50, size=count, dtype=np.uint16)
        )
    own = LanguageSettings(context_length=8, vocabulary_size=50)
    return DataSettings(dataset="text", data_dir=str(directory), model="gpt-nano"), own


def sentences(directory: Path) -> tuple[DataSettings, Section | None]:
    data_dir = str(write_corpus(directory))
    settings = DataSettings(dataset="translation", data_dir=data_dir, model="transformer-tiny")
    return settings, TranslationSettings(max_extra_tokens=3)


def chats(directory: Path) -> tuple[DataSettings, Section | None]:
    model, data = save_model(directory / "model"), save_chats(directory / "chats.jsonl", 200)
    return DataSettings(dataset="fine-tuning", data_dir=str(data), model=str(model)), None


def moons(_: Path) -> tuple[DataSettings, Section | None]:
    example = Path(__file__).parents[3] / "examples" / "own_model" / "moons.py"
    return DataSettings(dataset=files.register_named_by_user(str(example), "--dataset")), None


SMALL: dict[str, Callable[[Path], tuple[DataSettings, Section | None]]] = {
    "images": digits,
    "language": tokens,
    "translation": sentences,
    "fine_tuning": chats,
    "own_files": moons,
}
"""For each workload, a function that writes a small data set to a directory and returns the settings to open it."""


@pytest.fixture(scope="module", params=workloads.specs())
def build_ranks(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> BuildRanks:
    """Returns a function that builds the workloads of all ranks for a given number of ranks."""
    settings, own = SMALL[request.param](tmp_path_factory.mktemp(request.param))
    return lambda size: list(map(workloads.workload_of_rank(settings, own, seed=1, size=size), range(size)))


@pytest.fixture(scope="module")
def ranks(build_ranks: BuildRanks) -> list[Workload]:
    return build_ranks(3)


def test_ranks_together_have_all_samples(ranks: list[Workload]) -> None:
    for workload in ranks:
        assert sum(workload.shard_sizes) == workload.num_train_samples
        assert workload.num_train_samples == ranks[0].num_train_samples
    held_out = sum(batch.num_samples for workload in ranks for batch in workload.validation_batches())
    assert held_out == ranks[0].num_validation_samples


def test_after_a_resume_the_same_batch_follows(ranks: list[Workload]) -> None:
    batches = ranks[1].train_batches()
    state = [batches.state_dict() for _ in islice(batches, 3)][-1]
    expected, resumed = next(batches), ranks[1].train_batches()
    resumed.load_state_dict(state)
    assert torch.equal(next(resumed).inputs, expected.inputs)
    assert not torch.equal(next(ranks[1].train_batches()).inputs, expected.inputs)


def test_models_follow_from_the_seed_and_learn(ranks: list[Workload]) -> None:
    models = []
    for _ in range(2):
        torch.manual_seed(0)
        models.append(ranks[0].build_model())
    first, second = (torch.nn.utils.parameters_to_vector(model.parameters()) for model in models)
    assert torch.equal(first, second)
    model, batch = models[0], next(ranks[0].train_batches())
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    losses = []
    for _ in range(5):
        optimizer.zero_grad()
        loss = ranks[0].loss(model, batch)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < losses[0]


def test_metrics_do_not_depend_on_the_number_of_ranks(build_ranks: BuildRanks, ranks: list[Workload]) -> None:
    torch.manual_seed(0)
    model = ranks[0].build_model().double()
    by_rank = [score(model, workload)[0] for workload in ranks]
    measured = ranks[0].measure({name: sum(sums[name] for sums in by_rank) for name in by_rank[0]})
    (alone,) = build_ranks(1)
    assert measured == pytest.approx(alone.measure(score(model, alone)[0]))
    declared = workloads.spec(alone.name).metrics
    assert [*measured] == ["validation_loss", *(metric.name for metric in declared)]
    assert alone.measure({}) == {}


def test_as_many_samples_are_shown_as_wanted(ranks: list[Workload]) -> None:
    model = ranks[0].build_model().eval()
    batch = next(iter(ranks[0].validation_batches()))
    match ranks[0].samples(model, batch, 2):
        case ImageSamples(captions=captions, images=images):
            assert len(captions) == len(images) == 2
        case TextSamples(headings=headings, rows=rows):
            assert list(map(len, rows)) == [len(headings)] * 2


def test_ranks_that_share_the_whole_stream_use_each_batch_of_an_epoch_once_across_a_resume(
    ranks: list[Workload],
) -> None:
    def part(samples, state):
        def body(communicator):
            model, workload = torch.nn.Linear(1, 1), ranks[communicator.rank]
            algorithm = build_algorithm("allreduce", model, torch.optim.SGD(model.parameters()), communicator)
            whole, used = workload.whole_stream(), []
            order = SharedOrder(whole, Worker([], lambda _: algorithm), workload.batch_size_per_rank)
            order.restore(state, 0)
            batches = whole.batches.in_order(order)
            while order.has_batch_before(samples):
                used.append(next(batches).inputs.tolist())
                order.count_used()
            return used, json.loads(json.dumps(order.gather_state()))

        (first, state_after), (second, _) = SimulatedCluster(2).run(body)
        return first + second, state_after

    num_samples = ranks[0].num_train_samples
    before, state = part(num_samples // 3, None)
    after, _ = part(num_samples, state)
    expected, count = [], 0
    for batch in ranks[0].whole_stream().batches:
        expected.append(batch.inputs.tolist())
        if (count := count + batch.num_samples) >= num_samples:
            break
    assert sorted(before + after) == sorted(expected)
