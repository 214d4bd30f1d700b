"""Tests the Transformer's attention masks, and checks beam search against exhaustive search."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest
import torch
from slow_cases import slow
from torch import Tensor

from pushreduce.workloads.components.loss import cross_entropy
from pushreduce.workloads.components.vocabulary import BEGIN, END, PADDING
from pushreduce.workloads.translation.beam_search import Hypothesis, beam_search
from pushreduce.workloads.translation.model import SIZES, Size, Transformer, find_size

SMALL = Size(width=16, inner_width=32, num_heads=2, num_layers=2, dropout=0.0)


def small_model(vocabulary_size: int, seed: int = 0) -> Transformer:
    torch.manual_seed(seed)
    model = Transformer(SMALL, vocabulary_size).double().eval()
    with torch.no_grad():
        model.embedding.weight *= 3  # This sharpens the predicted distributions.
    return model


def padded(sentences: list[list[int]]) -> Tensor:
    length = max(map(len, sentences))
    return torch.tensor([each + [PADDING] * (length - len(each)) for each in sentences])


def random_sources(lengths: list[int], vocabulary_size: int) -> list[list[int]]:
    rng = np.random.default_rng(0)
    return [[*rng.integers(END + 1, vocabulary_size, length).tolist(), END] for length in lengths]


@torch.no_grad()
def log_probabilities(model: Transformer, source: list[int], prefix: list[int]) -> Tensor:
    """Returns the log-probabilities of the token after `prefix`, computed without a cache."""
    return model(torch.tensor([source]), torch.tensor([[BEGIN, *prefix]]))[0, -1].log_softmax(dim=-1)


def score_of(model: Transformer, source: list[int], tokens: list[int], length_penalty: float) -> float:
    total = sum(
        float(log_probabilities(model, source, tokens[:i])[token]) for i, token in enumerate([*tokens, END])
    )
    return total / ((6 + len(tokens)) / 6) ** length_penalty


@pytest.mark.parametrize(("name", "millions"), [("transformer-base", 65), ("transformer-big", 213)])
def test_sizes_are_those_of_the_paper(name: str, millions: int) -> None:
    with torch.device("meta"):  # The sizes are from Vaswani et al. 2017, table 3, with 37,000 tokens.
        model = Transformer(find_size(name), 37_000)
    assert sum(p.numel() for p in model.parameters()) == pytest.approx(millions * 1e6, rel=0.035)


@pytest.mark.parametrize("is_for_short_runs", [True, False])
def test_a_model_for_short_runs_favours_the_tokens_of_its_source_untrained(is_for_short_runs: bool) -> None:
    torch.manual_seed(0)
    size = find_size("transformer-micro")._replace(is_for_short_runs=is_for_short_runs)
    model, tokens = Transformer(size, 100).eval(), list(range(END + 1, 100))
    by_source = torch.stack([log_probabilities(model, [token, END], [])[tokens] for token in tokens])
    favoured = (by_source - by_source.mean(dim=0)).argmax(dim=1)
    assert ((favoured == torch.arange(len(tokens))).float().mean() > 0.9) == is_for_short_runs


def test_dropout_is_the_models_own_unless_it_is_given() -> None:
    assert find_size("transformer-big").dropout == 0.3
    assert find_size("transformer-big", 0.0) == SIZES["transformer-big"]._replace(dropout=0.0)
    with pytest.raises(
        ValueError, match="--model cnn is not a translation model: choose one of transformer-micro"
    ):
        find_size("cnn")


def test_a_padded_batch_gives_each_sentence_what_it_gets_alone() -> None:
    model = small_model(20)
    sources, targets = random_sources([3, 9, 5], 20), [[BEGIN, 7, 8, 9], [BEGIN, 5], [BEGIN, 6, 4]]
    together = model(padded(sources), padded(targets))
    for source, target, logits in zip(sources, targets, together, strict=True):
        alone = model(torch.tensor([source]), torch.tensor([target]))[0]
        torch.testing.assert_close(logits[: len(target)], alone)


def test_no_token_sees_those_after_it_and_each_sees_the_source() -> None:
    model = small_model(20)
    source, target = torch.tensor([[5, 6, 7, END]]), torch.tensor([[BEGIN, 8, 9, 10]])
    logits = model(source, target)
    other_end = model(source, torch.tensor([[BEGIN, 8, 11, 12]]))
    torch.testing.assert_close(other_end[:, :2], logits[:, :2])
    changed = model(torch.tensor([[5, 6, 8, END]]), target)
    assert (changed - logits).abs().amax(dim=-1).min() > 1e-3


@pytest.mark.parametrize("precision", ["bfloat16 parameters", "autocast"])
def test_less_precision_changes_little(precision: str) -> None:
    model = small_model(20).float()
    source, target = padded(random_sources([3, 6], 20)), torch.tensor([[BEGIN, 8, 9, 10], [BEGIN, 5, 6, 7]])
    exact = model(source, target)
    with torch.autocast("cpu", torch.bfloat16, enabled=precision == "autocast"):
        rounded = (model if precision == "autocast" else model.bfloat16())(source, target)
    assert cross_entropy(rounded[0], target[0]).dtype == torch.float32
    assert 0 < (rounded - exact).norm() / exact.norm() < 0.03


@pytest.mark.slow_except("1.5")
@pytest.mark.parametrize("length_penalty", [0.0, 1.5])
def test_a_wide_enough_beam_equals_exhaustive_search(length_penalty: float) -> None:
    model = small_model(7)
    others = [token for token in range(7) if token not in (PADDING, BEGIN, END)]
    for source in random_sources([1, 2], 7):
        longest = len(source) - 1 + 1
        everything = [
            list(tokens)
            for length in range(longest + 1)
            for tokens in itertools.product(others, repeat=length)
        ]
        best = max(everything, key=lambda tokens: score_of(model, source, tokens, length_penalty))
        (found,) = beam_search(
            model,
            torch.tensor([source]),
            beam_size=len(everything),
            length_penalty=length_penalty,
            max_extra_tokens=1,
        )
        assert found.tokens == best
        assert found.score == pytest.approx(score_of(model, source, best, length_penalty))


def plain_beam_search(
    model: Transformer, source: list[int], beam_size: int, length_penalty: float, max_extra_tokens: int
) -> list[int]:
    """A reference beam search for one sentence, written with lists and without caching or early stopping."""
    in_flight, ended, limit = [(0.0, [])], [], len(source) - 1 + max_extra_tokens
    while len(ended) < beam_size and in_flight:
        longer = []
        for total, tokens in in_flight:
            steps = log_probabilities(model, source, tokens)
            for token, step in enumerate(steps.tolist()):
                if token not in (PADDING, BEGIN) and (token == END or len(tokens) < limit):
                    longer.append((total + step, [*tokens, token]))
        best = sorted(longer, reverse=True)[: beam_size - len(ended)]
        ended += [(total, tokens) for total, tokens in best if tokens[-1] == END]
        in_flight = [(total, tokens) for total, tokens in best if tokens[-1] != END]
    return max(ended, key=lambda one: one[0] / ((5 + len(one[1])) / 6) ** length_penalty)[1][:-1]


def search(
    model: Transformer, sources: list[list[int]], beam_size: int, num_at_once: int | None = None
) -> list[Hypothesis]:
    return beam_search(
        model,
        padded(sources),
        beam_size=beam_size,
        length_penalty=0.6,
        max_extra_tokens=3,
        num_at_once=num_at_once,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("beam_size", "vocabulary_size", "num_at_once"),
    [slow(1, 12, None), slow(3, 12, None), slow(3, 192, None), slow(1, 12, 2), slow(3, 12, 1), (3, 12, 4)],
)
def test_a_batch_is_searched_as_each_sentence_alone(
    beam_size: int, vocabulary_size: int, num_at_once: int | None
) -> None:
    sources = random_sources([2, 7, 1, 4, 4, 9], vocabulary_size)
    lengths = set()
    for seed in range(4):
        model = small_model(vocabulary_size, seed)
        found = search(model, sources, beam_size, num_at_once)
        expected = [plain_beam_search(model, source, beam_size, 0.6, 3) for source in sources]
        assert [each.tokens for each in found] == expected
        lengths |= {len(tokens) for tokens in expected}
    assert len(lengths) > 4  # The translations end at different steps.


@pytest.mark.parametrize("beam_size", [1, 3])
def test_finished_sentences_leave_the_batch_and_waiting_ones_fill_it(
    beam_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = small_model(12)
    batch_sizes: list[int] = []
    decode = model.decode

    def record_batch_size(target: Tensor, *others: Any) -> Any:
        batch_sizes.append(len(target))
        return decode(target, *others)

    monkeypatch.setattr(model, "decode", record_batch_size)

    def batch_size_per_step(sources: list[list[int]], num_at_once: int | None = None) -> list[int]:
        batch_sizes.clear()
        search(model, sources, beam_size, num_at_once)
        return batch_sizes.copy()

    sources = random_sources([2, 7, 1, 4, 4, 9], 12)
    alone = [batch_size_per_step([source]) for source in sources]
    assert batch_size_per_step(sources) == [sum(step) for step in itertools.zip_longest(*alone, fillvalue=0)]
    # With two sentences at a time, the batch stays full while any sentence is waiting.
    some = batch_size_per_step(sources, num_at_once=2)
    assert sum(some) == sum(map(sum, alone))
    num_full = some.count(2 * beam_size)
    assert some == [2 * beam_size] * num_full + [beam_size] * (len(some) - num_full)
    assert len(some) - num_full <= max(map(len, alone))


def test_a_beam_size_of_one_is_greedy_search() -> None:
    model = small_model(12, seed=1)
    for source in random_sources([3, 5], 12):
        tokens: list[int] = []
        while len(tokens) < len(source) - 1 + 5:
            steps = log_probabilities(model, source, tokens)
            steps[[PADDING, BEGIN]] = -float("inf")
            if (likeliest := int(steps.argmax())) == END:
                break
            tokens.append(likeliest)
        (found,) = beam_search(
            model, torch.tensor([source]), beam_size=1, length_penalty=0.6, max_extra_tokens=5
        )
        assert found.tokens == tokens
