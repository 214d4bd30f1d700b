"""The parts of the policy for splitting micro-batches that work without other ranks."""

import random
from collections import UserDict, namedtuple

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

from pushreduce.gradients.assignment import Assignment
from pushreduce.gradients.splitting.equivalence_check import check_equivalence
from pushreduce.gradients.splitting.rows import Count, Layout
from pushreduce.gradients.splitting.saved_state import SavedState
from pushreduce.gradients.splitting.split import (
    MEAN_OVER_ROWS,
    Reduction,
    RowSlice,
    Split,
    weighing_gradients,
)


@pytest.fixture
def inputs():
    torch.manual_seed(0)
    labels = torch.randint(3, (6, 7))
    labels[0, 2:] = labels[1, :1] = -100
    return {"features": torch.randn(6, 7, 4), "labels": labels, "weights": torch.rand(6)}


def verdict_on(loss, inputs, model=None, log=lambda *_: {}):
    model = model or nn.Linear(4, 3)

    def run(row_slice):
        scores = model(row_slice["features"])
        loss(scores, row_slice).backward()
        return log(scores, row_slice)

    return check_equivalence(Layout(), inputs, run, model, ())


def of_labels(scores, inputs, first=0, **keywords):
    return cross_entropy(scores[:, first:].mT, inputs["labels"][:, first:], **keywords)


def of_rows(scores, _):
    return scores.square().mean()


def weighted(scores, inputs):
    return scores.square().mean((1, 2)) @ inputs["weights"] / inputs["weights"].sum()


def with_penalty_on_slope(scores, inputs):
    (slope,) = torch.autograd.grad(scores.sin().sum(), scores, create_graph=True)
    return of_rows(slope, inputs)


def coupled_in_gradient_only(scores, inputs):
    term = scores.logsumexp(0).mean()
    return of_rows(scores, inputs) + term - term.detach()


@pytest.mark.parametrize(
    ("loss", "reduction"),
    [
        (of_rows, MEAN_OVER_ROWS),
        (with_penalty_on_slope, MEAN_OVER_ROWS),
        (of_labels, Reduction("sum", Count("labels", "labels"))),
        (lambda *each: of_labels(*each, 1), Reduction("sum", Count("labels", "next labels"))),
        (lambda *each: of_labels(*each, reduction="sum") / 99, Reduction("sum")),
        (weighted, Reduction("sum", Count("weights", "total"))),
        (lambda *each: of_labels(*each, weight=torch.tensor([1.0, 2.0, 9.0])), None),
        (lambda *each: of_labels(*each) + 0.01 * of_rows(*each), None),
        (lambda scores, _: (scores - torch.randn_like(scores)).square().mean(), None),
        (coupled_in_gradient_only, None),
    ],
)
def test_a_check_finds_what_the_loss_is_a_mean_over(loss, reduction, inputs):
    verdict = verdict_on(loss, inputs)
    assert not verdict.obstacle
    assert verdict.gradient == ([reduction] if reduction else [])


@pytest.mark.parametrize("zero", [torch.zeros(3, dtype=torch.int64), 0, np.int64(0), np.zeros(3, dtype=int)])
def test_a_counter_that_is_zero_in_a_check_is_no_mean(zero, inputs):
    def log(*_):
        return {"misses": zero, "rates": torch.zeros(3)}

    values = verdict_on(of_rows, inputs, log=log).values
    assert values.keys() == {"misses"}
    assert values["misses"][0] == Reduction("sum")


def test_a_check_finds_the_reduction_of_each_logged_value(inputs):
    def log(scores, inputs):
        return {
            "mean": scores.mean(),
            "count": len(scores),
            "peak": scores.max(),
            "rows": scores[:, 0],
            "text": "constant",
            "spread": scores.std(),
        }

    values = verdict_on(of_rows, inputs, log=log).values
    assert {name: each[:1] for name, each in values.items()} == {
        "mean": [MEAN_OVER_ROWS],
        "count": [Reduction("sum")],
        "peak": [Reduction("max")],
        "rows": [Reduction("concatenate")],
        "text": [Reduction("first")],
        "spread": [],
    }


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_a_check_runs_in_training_mode_without_dropout_and_autocast(use_reentrant, inputs):
    class Model(nn.TransformerEncoderLayer):
        def forward(self, features):
            assert self.training
            with torch.autocast("cpu"):
                return checkpoint(super().forward, features.requires_grad_(), use_reentrant=use_reentrant)

    model = Model(4, 2, 8, dropout=0.5, batch_first=True)
    assert verdict_on(lambda scores, _: scores.sin().mean(), inputs, model).gradient == [MEAN_OVER_ROWS]
    assert not torch.equal(model(inputs["features"]), model(inputs["features"]))


def test_a_check_leaves_no_trace(inputs):
    class Model(nn.Sequential):
        def forward(self, features):
            self.seen["rows"].append(len(features))
            self.total += random.random() + torch.rand(())
            self.last = features
            return super().forward(features)

    model = Model(nn.BatchNorm1d(7), nn.Linear(4, 3))
    model.seen = {"rows": []}
    model.total = torch.zeros(())
    generators = random.getstate(), torch.get_rng_state().tolist()
    verdict = verdict_on(of_rows, inputs, model)
    assert verdict.changes_buffers
    assert "0.running_mean" in verdict.obstacle
    assert (model.seen, model.total, hasattr(model, "last")) == ({"rows": []}, 0, False)
    assert not model[0].running_mean.any()
    assert all(each.grad is None for each in model.parameters())
    assert (random.getstate(), torch.get_rng_state().tolist()) == generators
    state = SavedState(model)
    model(inputs["features"])
    assert state.changed_attributes() == ["Model.seen", "Model.total"]


@pytest.mark.parametrize("changed", [{1: "a", 3: "b"}, {2: "a", 1: "b"}, {2: "b", 3: "c"}])
def test_a_dictionary_gets_its_keys_back_in_their_order(changed):
    model = nn.Linear(4, 3)
    model.cache = {1: "a", 2: "b"}
    state = SavedState(model)
    model.cache.clear()
    model.cache.update(changed)
    state.restore()
    assert list(model.cache.items()) == [(1, "a"), (2, "b")]


def test_a_check_that_runs_out_of_memory_names_that(inputs):
    def loss(*_):
        raise torch.OutOfMemoryError("CUDA out of memory.\nFurther advice")

    assert "OutOfMemoryError (CUDA out of memory.)" in verdict_on(loss, inputs).obstacle


@pytest.mark.parametrize("max_rows", [2, 3])
def test_a_check_takes_fewer_rows_at_a_time_if_memory_is_short(inputs, max_rows):
    def verdict_of(loss):
        def limited(scores, row_slice):
            if len(scores) > max_rows:
                raise torch.OutOfMemoryError
            return loss(scores, row_slice)

        return verdict_on(limited, inputs)

    verdict = verdict_of(of_labels)
    assert verdict.gradient == [Reduction("sum", Count("labels", "labels"))]
    assert verdict.max_rows == max_rows
    assert Count("labels", "labels") in verdict.tested_counts
    assert verdict_of(coupled_in_gradient_only)[:3] == ([], {}, "")


def test_a_pass_that_only_casts_a_weight_has_not_changed_it():
    model = nn.Linear(4, 3)
    state = SavedState(model)
    model.bias.data = model.bias.data.bfloat16()
    assert not state.changed_weights()
    model.bias.data += 1
    assert state.changed_weights() == ["bias"]


def test_a_gradient_of_zero_shows_nothing(inputs):
    assert not verdict_on(lambda scores, _: 0 * scores.logsumexp(0).sum(), inputs).is_conclusive


def test_a_slice_keeps_its_pairs_and_its_containers():
    pair = namedtuple("Pair", "names numbers")(("a", "b", "c", "d"), [torch.arange(4), None])
    row_slice = Layout(2).take(UserDict(both=torch.arange(8), pair=pair), range(1, 2))
    assert isinstance(row_slice, UserDict)
    assert row_slice["both"].tolist() == [1, 5]
    assert (row_slice["pair"].names, row_slice["pair"].numbers) == (("b",), [torch.tensor([1]), None])
    assert Layout().num_rows([torch.arange(8), torch.arange(4)]) == 1


def test_the_weighted_slices_of_a_step_have_its_gradient(inputs):
    inputs["labels"][5] = -100
    model = nn.Linear(4, 3)
    (2 * of_labels(model(inputs["features"]), inputs)).backward()
    expected = model.weight.grad
    model.zero_grad()
    split = Split(Layout(), Reduction("sum", Count("labels", "labels")), {})
    assignment = Assignment([6, 6], [5, 3, 4])
    for rank in range(3):
        for number, own in assignment.rows_of(rank).items():
            row_slice = RowSlice(number, inputs, own, split)
            rows = row_slice.inputs()
            with weighing_gradients(model, row_slice.weight):
                of_labels(model(rows["features"]), rows).backward()
    torch.testing.assert_close(model.weight.grad, expected)


def test_a_pass_that_fails_leaves_the_earlier_gradients_as_they_were():
    model = nn.Linear(1, 1)
    model(torch.ones(1)).backward()
    with pytest.raises(torch.OutOfMemoryError), weighing_gradients(model, 0.25):
        raise torch.OutOfMemoryError
    assert model.weight.grad.item() == 1


def test_a_weak_term_counts_if_it_has_parameters_of_its_own(inputs):
    class Model(nn.ModuleList):
        def forward(self, features):
            return [each(features) for each in self]

    def loss(scores, _):
        return 100 * scores[0].square().mean() + 1e-3 * scores[1].mul(3).logsumexp(0).mean()

    assert verdict_on(loss, inputs, Model([nn.Linear(4, 3), nn.Linear(4, 3)])).gradient == []


class Schedule:
    def __init__(self):
        self.count = 0


class WithState(nn.Linear):
    """It keeps a running centre of its outputs in one of several ways, and subtracts that."""

    def __init__(self, way):
        super().__init__(4, 3)
        self.way = way
        self.centre = None
        self.register_buffer("unsaved", torch.zeros(()), persistent=False)
        self.schedule = Schedule()
        self.teacher = nn.Parameter(torch.zeros(()), requires_grad=False)

    def forward(self, features):
        scores = (
            super().forward(features) - (self.centre or 0) - self.unsaved - self.schedule.count - self.teacher
        )
        mean = scores.detach().mean()
        if self.way == "centre":
            self.centre = (self.centre or 0) + mean
        elif self.way == "count":
            self.schedule.count += 1
        else:
            getattr(self, self.way).data += mean
        return scores


@pytest.mark.parametrize("way", ["centre", "unsaved", "count", "teacher"])
def test_a_loss_that_depends_on_earlier_passes_is_not_split_and_is_named(way, inputs):
    verdict = verdict_on(of_rows, inputs, model := WithState(way))
    assert not verdict.gradient
    assert verdict.changes_weights == (way == "teacher")
    assert (model.centre, model.unsaved, model.schedule.count) == (None, 0, 0)
    model(inputs["features"])
    model.weight.data += 1
    state = SavedState(model, has_filled_caches=True)
    model(inputs["features"])
    (name,) = state.changed_attributes() + state.changed_buffers() + state.changed_weights()
    assert name.endswith(way)


@pytest.mark.parametrize("precision", ["highest", "high"])
def test_a_check_turns_tf32_off_in_a_way_that_libraries_can_read(precision, inputs):
    def loss(scores, _):
        with torch.backends.cudnn.flags(enabled=False):
            assert not torch.backends.cuda.matmul.allow_tf32
        return of_rows(scores, inputs)

    torch.set_float32_matmul_precision(precision)
    before = torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32
    try:
        assert verdict_on(loss, inputs).gradient == [MEAN_OVER_ROWS]
        assert (torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32) == before
    finally:
        torch.set_float32_matmul_precision("highest")


SEEN = []


def test_global_and_enclosed_variables_count_as_state(inputs):
    scale = 1.0

    class Model(nn.Linear):
        def forward(self, features):
            nonlocal scale
            scale /= 2
            SEEN.append(len(features))
            return scale * super().forward(features)

    model = Model(4, 3)
    assert verdict_on(of_rows, inputs, model).gradient == []
    assert (scale, SEEN) == (1.0, [])
    state = SavedState(model, has_filled_caches=True)
    model(inputs["features"])
    assert state.changed_attributes() == ["SEEN", "scale"]
