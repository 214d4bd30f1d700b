"""Pipe-SGD with a forecast, against one process, its oracle and the sum of its gradients."""

from contextlib import nullcontext
from copy import deepcopy

import numpy as np
import pytest
import torch
from slow_cases import slow
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from pushreduce import DistributedOptimizer, DividedBatchSampler
from pushreduce.algorithms.oracles.global_view import Adam
from pushreduce.algorithms.pipesgd.oracle import replay
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster

INPUTS = torch.randn(160, 32, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
LABELS = INPUTS[:, :20].argmax(1)


def new_model(dtype=torch.float64):
    torch.manual_seed(0)
    return nn.Linear(32, 20, bias=False, dtype=dtype)


def wrap(plain, model, ranks, **keywords):
    if ranks is None:
        return plain
    return DistributedOptimizer(plain, model, "pipesgd", forecast=True, communicator=ranks, **keywords)


def step(model, optimizer, rows):
    optimizer.zero_grad()
    cross_entropy(model(INPUTS[rows].to(model.weight.dtype)), LABELS[rows]).backward()
    optimizer.step()


def final_weights(model, optimizer):
    getattr(optimizer, "finish", lambda: None)()
    return parameters_to_vector(model.parameters()).detach()


def adam_in_8_bits(parameters, rate):
    return pytest.importorskip("bitsandbytes").optim.AdamW8bit(parameters, rate, min_8bit_size=256)


@pytest.mark.parametrize("dtype", [torch.float32, slow(torch.bfloat16)])
@pytest.mark.parametrize(
    "kind",
    [torch.optim.AdamW, torch.optim.NAdam, torch.optim.Adafactor, torch.optim.Muon, slow(adam_in_8_bits)],
)
def test_ranks_with_the_same_gradients_take_the_steps_of_one_process(kind, dtype, monkeypatch):
    monkeypatch.setattr("pushreduce.algorithms.components.optimizer_state._LARGE_BYTES", 100)

    def body(ranks):
        model = new_model(dtype)
        plain = kind(model.parameters(), 1 / 16)
        calls, weights = [], []
        plain.register_step_post_hook(lambda *_: calls.append(plain.param_groups[0]["lr"]))
        optimizer = wrap(plain, model, ranks)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
        with register_optimizer_step_pre_hook(lambda each, *_: calls.append(0.0) if each is plain else None):
            for rows in torch.arange(48).split(8):
                step(model, optimizer, rows)
                scheduler.step()
                plain.param_groups[0]["weight_decay"] += 0.125
                weights.append(model.weight.detach().clone())
            return weights, final_weights(model, optimizer), plain.state[model.weight], calls

    alone = body(None)
    for result in SimulatedCluster(2).run(body):
        torch.testing.assert_close(result, alone, rtol=0, atol=0)


def test_a_provisional_step_in_portions_equals_a_whole_one(monkeypatch):
    monkeypatch.setattr("pushreduce.algorithms.pipesgd.forecast._MIN_PORTION_ELEMENTS", 1)
    monkeypatch.setattr("pushreduce.algorithms.components.optimizer_state._LARGE_BYTES", 1)

    def body(ranks):
        dtypes = [torch.float32, torch.bfloat16] * 3
        model = torch.nn.ParameterList(torch.linspace(1, 2, 8, dtype=each) for each in dtypes)
        plain = torch.optim.AdamW(model.parameters(), 1 / 16)
        optimizer = wrap(plain, model, ranks)
        weights = []
        for _ in range(4):
            optimizer.zero_grad()
            sum(each.square().sum() for each in model).backward()
            optimizer.step()
            if ranks is not None and weights:
                with optimizer.algorithm.without_forecast():
                    torch.testing.assert_close(list(model), weights[-1], rtol=0, atol=0)
            weights.append([each.detach().clone() for each in model])
        if ranks is not None:
            optimizer.finish()
        return weights, [plain.state[each] for each in model]

    alone = body(None)
    for result in SimulatedCluster(2).run(body):
        torch.testing.assert_close(result, alone, rtol=0, atol=0)


def gradient_of(rank, number, x):
    return x - np.random.default_rng([rank, number]).standard_normal(len(x))


@pytest.mark.slow_except("4bit:hadamard", "none")
@pytest.mark.parametrize("compression", ["none", "4bit:hadamard", "3bit:hadamard", "1bit:hadamard"])
def test_unequal_parts_and_drains_match_the_oracle(compression):
    settings = PipeSGDSettings(forecast=True, compression=compression)

    def body(ranks):
        model, events = new_model(), []
        optimizer = torch.optim.Adam(model.parameters(), 0.05)
        algorithm = build_algorithm(
            "pipesgd", model, optimizer, ranks, settings, recorder=events.append, max_grad_norm=17.0
        )
        for number in range(8 + ranks.rank):
            counts = np.array([1 + number % 3, 2, 7])
            algorithm.weigh_by((counts / counts.sum()).tolist())
            gradient = gradient_of(ranks.rank, number, model.weight.detach().numpy().ravel())
            model.weight.grad = torch.from_numpy(gradient).view_as(model.weight)
            algorithm.step(int(counts[ranks.rank]))
            if (number, ranks.rank) == (2, 1):
                algorithm.skip_step()
            if number == 4:
                algorithm.finish()
        return final_weights(model, algorithm).numpy(), events

    weights, traces = zip(*SimulatedCluster(3).run(body), strict=True)
    first = final_weights(new_model(), None).numpy()
    expected = replay(first, traces, gradient_of, Adam(max_grad_norm=17.0), settings, seed=0)
    np.testing.assert_allclose(weights, expected, rtol=0, atol=1e-9)


def test_the_updates_and_the_residuals_add_up_to_the_gradients():
    def body(ranks):
        model = nn.ParameterList(torch.zeros(32, dtype=torch.float64) for _ in range(2))
        optimizer = wrap(torch.optim.SGD(model.parameters(), 1.0), model, ranks, compression="1bit:hadamard")
        for number, row in enumerate(INPUTS[ranks.rank : 24 : 2]):
            model[0].grad = row.clone()
            model[1].grad = None if number % 2 else row.clone()
            optimizer.step(num_samples=3)
        weights = final_weights(model, optimizer)
        return torch.cat(list(optimizer.algorithm.state_dict()["rests"].values())) - weights

    expected = torch.cat([INPUTS[:24].sum(0), INPUTS[:24][torch.arange(24) % 4 < 2].sum(0)])
    torch.testing.assert_close(sum(SimulatedCluster(2).run(body)), expected)


def test_a_loop_with_a_sampler_applies_one_machines_clipped_gradients():
    """The loss is linear, so the delay changes nothing. In some steps the slow rank has no labels."""

    def body(ranks):
        model = new_model()
        optimizer = wrap(
            torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), model, ranks, divide_batches=True
        )
        loader = DataLoader(range(155), 16)
        if ranks:
            loader = DataLoader(
                range(155), batch_sampler=DividedBatchSampler(range(155), 16, optimizer, shuffle=False)
            )
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0 if ranks and ranks.rank else 64.0)
        num_rows = 0
        for number, rows in enumerate(loader):
            num_rows += len(rows)
            if ranks:
                ranks.clock.sleep(len(rows) * (1 + 2 * ranks.rank))
            labels = LABELS[rows].masked_fill(rows % 48 > 36, -100)
            scaler.scale(nn.functional.nll_loss(model(INPUTS[rows]), labels)).backward()
            scaler.unscale_(optimizer)
            clip_grad_norm_(model.parameters(), 1.0 + number % 2)
            scaler.step(optimizer, **{"num_samples": (labels >= 0).sum()} if ranks else {})
            scaler.update()
            optimizer.zero_grad()
        return final_weights(model, optimizer), num_rows

    weights, (fast, slower) = zip(*SimulatedCluster(2).run(body), strict=True)
    torch.testing.assert_close(weights, [body(None)[0]] * 2, rtol=0, atol=1e-12)
    assert fast > 2 * slower


@pytest.mark.parametrize("size", [1, 3])
def test_a_checkpoint_resumes_on_any_number_of_ranks(size):
    def body(ranks, batches, saved=None):
        model = new_model()
        optimizer = wrap(torch.optim.Adam(model.parameters(), 0.05), model, ranks)
        if saved:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(deepcopy(saved[1]))
        for rows in batches:
            step(model, optimizer, rows)
        with optimizer.consensus() if ranks else nullcontext():
            return deepcopy((model.state_dict(), optimizer.state_dict()))

    batches = torch.arange(48).split(8)
    saved = SimulatedCluster(2).run(lambda ranks: body(ranks, batches[:3]))[1]
    for weights, _ in SimulatedCluster(size).run(lambda ranks: body(ranks, batches[3:], saved)):
        torch.testing.assert_close(weights, body(None, batches)[0], rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    "write",
    [
        lambda weight, _: weight.clamp_(max=0.2),
        lambda weight, number: weight[0, 0].add_(0.01 * (number == 2)),
    ],
    ids=["in every step", "once"],
)
def test_small_writes_between_steps_count_as_in_one_process(write):
    def body(ranks):
        model = new_model()
        optimizer = wrap(torch.optim.Adam(model.parameters(), 0.05), model, ranks)
        for number, rows in enumerate(torch.arange(48).split(8)):
            write(model.weight.data, number)
            step(model, optimizer, rows)
        return final_weights(model, optimizer)

    for weights in SimulatedCluster(2).run(body):
        torch.testing.assert_close(weights, body(None), rtol=0, atol=1e-12)


@pytest.mark.parametrize("action", ["load", "reset", "wrap"])
def test_an_action_between_steps_leaves_no_forecast_in_the_other_weights(action):
    def body(ranks):
        model = nn.ParameterList(torch.zeros(1) for _ in range(2))
        optimizer = wrap(torch.optim.SGD(model.parameters(), 1.0), model, ranks)
        for _ in range(4):
            for each in model:
                each.grad = torch.tensor([(-11.0, -1.0)[ranks.rank]])
            optimizer.step(num_samples=(1, 9)[ranks.rank])
            if action == "load":
                model.load_state_dict({"1": torch.ones(1)}, strict=False)
            elif action == "reset":
                optimizer.reset()
            else:
                optimizer = wrap(torch.optim.SGD(model.parameters(), 1.0), model, ranks)
        return final_weights(model, optimizer).tolist()

    assert SimulatedCluster(2).run(body) == [[8.0, 1.0 if action == "load" else 8.0]] * 2


@pytest.mark.slow
def test_an_idle_rank_returns_its_residual():
    def body(ranks):
        model = new_model()
        settings = PipeSGDSettings(forecast=True, compression="2bit:hadamard")
        algorithm = build_algorithm("pipesgd", model, torch.optim.SGD(model.parameters()), ranks, settings)
        for _ in range(40):
            model.weight.grad = INPUTS[ranks.rank :: 8].clone()
            algorithm.step(4) if ranks.rank else algorithm.skip_step()
        algorithm.finish()
        return algorithm.state_dict()["rests"][0].norm()

    idle, *others = SimulatedCluster(3).run(body)
    assert idle < 2 * max(others)


class Counting(torch.optim.SGD):
    count = 0

    def step(self):
        self.count += 1
        super().step()


@pytest.mark.parametrize(
    ("kind", "keywords", "cause"),
    [
        (Counting, {}, "may not work with Counting"),
        (torch.optim.SGD, {"staleness": 2}, "one step by itself"),
        (torch.optim.SGD, {"compression": "topk:0.1"}, "every value"),
    ],
)
def test_what_a_forecast_cannot_do_is_refused_on_all_ranks(kind, keywords, cause):
    def body(ranks):
        model = new_model()
        with pytest.raises(ValueError, match=cause):
            wrap(kind(model.parameters()), model, ranks, **keywords)

    SimulatedCluster(2).run(body)
