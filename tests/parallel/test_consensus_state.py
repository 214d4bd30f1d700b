"""Tests that `consensus()` also covers the state outside the averaged parameters, under every setting of `auto`."""

from __future__ import annotations

import copy
from types import SimpleNamespace

import pytest
import torch
from choices_of_auto import CHOICES
from slow_cases import slow
from torch import nn

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.optimizer import DistributedOptimizer

SETTINGS = {name: {"algorithm": name} for name in ("allreduce", "lasgd")} | {
    f"{family}-{index}": {"algorithm": each.algorithm, **each.settings}
    for family, candidates in CHOICES.items()
    for index, each in enumerate(candidates)
}
every_setting = pytest.mark.parametrize(
    "setting",
    [name if name in ("allreduce", "lasgd", "sgd-0", "whitened-0") else slow(name) for name in SETTINGS],
)
every_size = pytest.mark.parametrize("size", [2, slow(3)])


def network(kind=nn.Sequential):
    torch.manual_seed(0)
    return kind(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))


def wrap(communicator, model, setting, kind=torch.optim.SGD):
    inner = kind([each for each in model.parameters() if each.requires_grad], lr=0.05)
    return DistributedOptimizer(inner, model, communicator=communicator, **SETTINGS[setting])


def train(model, optimizer, steps):
    for step in steps:
        inputs = torch.randn(
            4, 8, generator=torch.Generator().manual_seed(10 * step + optimizer.communicator.rank)
        )
        optimizer.zero_grad()
        (model(inputs.to(model[0].weight)) - inputs[:, :2]).square().mean().backward()
        optimizer.step()


def state(model):
    return copy.deepcopy({**model.state_dict(), **dict(model.named_buffers())})


def assert_all_equal(values):
    for each in values:
        torch.testing.assert_close(each, values[0], rtol=0, atol=0)


class Stateful(nn.Sequential):
    def __init__(self, *layers):
        super().__init__(*layers)
        self.base = nn.Parameter(torch.randn(8, 8), requires_grad=False)
        self.frozen_mask = nn.Parameter(torch.ones(4), requires_grad=False)
        for name in ("mask", "queue", "unsaved", "own"):
            self.register_buffer(name, torch.ones(4), persistent=name != "unsaved")
        self.register_buffer("pointer", torch.tensor(0))
        self._ddp_params_and_buffers_to_ignore, self.scale = ["own"], 0

    def get_extra_state(self):
        return {"scale": self.scale}

    def set_extra_state(self, state):
        self.scale = state["scale"]


@every_size
@every_setting
def test_all_ranks_hold_the_same_valid_model(setting, size):
    def body(communicator):
        model, rank = network(Stateful), communicator.rank
        optimizer = wrap(communicator, model, setting)
        train(model, optimizer, range(4))
        model.base.data += model[0].weight.data @ model[2].weight.data  # as ReLoRA merges an adapter
        model.mask[rank] = model.frozen_mask.data[rank] = 0
        model.queue[rank] = model.unsaved[rank] = model.own[rank] = 0.3
        model.pointer += rank
        model.scale = rank
        before = state(model)
        with optimizer.consensus():
            inside = state(model)
        assert torch.equal(inside.pop("own"), before["own"])
        for name in ("mask", "queue", "unsaved", "pointer", "_extra_state"):
            assert_all_equal([state(model)[name], before[name]])
        with optimizer.consensus():
            model.mask.data[3] = 0
        assert model.mask.tolist() == [0, 1, 1, 0], "a write inside the block stays"
        return before, inside

    before, inside = zip(*SimulatedCluster(size).run(body), strict=True)
    assert_all_equal(inside)
    torch.testing.assert_close(inside[0]["base"], sum(each["base"] for each in before) / size)
    for name in ("mask", "frozen_mask", "queue", "unsaved", "pointer", "_extra_state"):
        assert_all_equal([inside[0][name], before[0][name]])


def test_a_saved_buffer_with_different_shapes_is_refused():
    def body(communicator):
        model = network(Stateful)
        optimizer = wrap(communicator, model, "lasgd")
        model.queue = torch.ones(1 + communicator.rank)
        with pytest.raises(UsageError, match=r"queue is .* depending on the rank"), optimizer.consensus():
            pass

    SimulatedCluster(2).run(body)


@every_size
@every_setting
def test_averages_of_the_weights_become_those_of_rank_0(setting, size):
    def body(communicator):
        model = network()
        optimizer, average = wrap(communicator, model, setting), torch.optim.swa_utils.AveragedModel(model)
        for step in range(4):
            train(model, optimizer, [step])
            average.update_parameters(model)
        holder = SimpleNamespace(
            shadow=[each.detach().clone() for each in average.parameters()],
            gradients=[torch.full_like(each, communicator.rank + 0.5) for each in model.parameters()],
        )
        before = copy.deepcopy(holder)
        with optimizer.consensus(holder):  # It finds the AveragedModel by itself.
            assert_all_equal([holder.gradients, before.gradients])
            torch.testing.assert_close(holder.shadow, list(average.parameters()))
        return before.shadow, holder.shadow

    before, after = zip(*SimulatedCluster(size).run(body), strict=True)
    assert_all_equal(after)
    assert_all_equal([after[0], before[0]])


def test_swapping_in_unknown_weights_is_reported():
    def body(communicator):
        model = network()
        optimizer, other = wrap(communicator, model, "lasgd"), state(model)
        train(model, optimizer, range(2))
        with optimizer.consensus():
            for each in (other, state(model)):
                model.load_state_dict(each)

    with pytest.warns(UserWarning, match=r"consensus\(ema\)"):
        SimulatedCluster(2).run(body)


class ScheduleFree(torch.optim.Optimizer):
    """SGD on z with the mean x of its iterates. The parameters are (x + z) / 2 for training, and x for evaluation."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "train_mode": True, "count": 0})

    def train(self, mode=True):
        if self.param_groups[0]["train_mode"] != mode:
            self.param_groups[0]["train_mode"] = mode
            for parameter, own in self.state.items():
                parameter.detach().lerp_(own["z"], 0.5 if mode else -1.0)

    def eval(self):
        self.train(False)

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        assert group["train_mode"]
        group["count"] += 1
        for parameter in group["params"]:
            z = self.state[parameter].setdefault("z", parameter.clone())
            x = 2 * parameter - z
            z -= group["lr"] * parameter.grad
            parameter.copy_((x.lerp(z, 1 / group["count"]) + z) / 2)


@pytest.mark.slow_except("lasgd-2")
@every_size
@every_setting
@pytest.mark.filterwarnings("error:.*inside consensus")
def test_a_schedule_free_optimizer_may_switch_on_either_side_of_the_block(setting, size):
    def body(communicator, evaluates_early, trains_early):
        model, evaluated = network().double(), []  # Compression would magnify the rounding of float32.
        optimizer = wrap(communicator, model, setting, ScheduleFree)
        for first in (0, 6):
            optimizer.train()
            train(model, optimizer, range(first, first + 6))
            if evaluates_early:
                optimizer.eval()
            with optimizer.consensus():
                optimizer.eval()
                evaluated.append(state(model))
                if trains_early:
                    optimizer.train()
        return evaluated

    results = [
        SimulatedCluster(size).run(lambda communicator, order=order: body(communicator, *order))
        for order in ((False, True), (False, False), (True, False))
    ]
    for by_rank in results:
        assert_all_equal(by_rank)
        torch.testing.assert_close(by_rank[0], results[0][0], rtol=0, atol=1e-6)


@pytest.mark.slow_except("optimizer")
@pytest.mark.parametrize("reloaded", ["model", "optimizer"])
def test_delayed_updates_survive_a_reload_after_every_step(reloaded):
    def body(communicator, reloads):
        model = network()
        optimizer, start = wrap(communicator, model, "sgd-0"), model[4].weight.detach().clone()
        owner = model if reloaded == "model" else optimizer
        for step in range(8):
            train(model, optimizer, [step])
            if reloads:
                owner.load_state_dict(copy.deepcopy(owner.state_dict()))
        with optimizer.consensus():
            return torch.dist(model[4].weight.detach(), start)

    moved = SimulatedCluster(2).run(lambda communicator: body(communicator, True))
    assert_all_equal(moved)
    assert moved[0] > 0.7 * SimulatedCluster(2).run(lambda communicator: body(communicator, False))[0]


@pytest.mark.parametrize("is_part_of_model", [False, True])
def test_an_average_that_only_rank_0_updates_stays_intact(is_part_of_model):
    def body(communicator):
        model = network()
        ema = copy.deepcopy(model).requires_grad_(False)
        if is_part_of_model:
            model[0].teacher = ema
        optimizer = wrap(communicator, model, "adam-0")
        for step in range(3):
            train(model, optimizer, [step])
            if communicator.rank == 0:
                ema[4].weight.data.lerp_(model[4].weight.data, 0.5)
            expected = communicator.allgather(ema[4].weight.clone())[0]
            with optimizer.consensus():
                assert torch.equal(ema[4].weight, expected)

    SimulatedCluster(3).run(body)


RESETS = {
    "in place": lambda model: model.counter.zero_(),
    "through data": lambda model: model.counter.data.zero_(),
    "to data": lambda model: setattr(model.counter, "data", torch.zeros(())),
    "replaced": lambda model: setattr(model, "counter", torch.zeros(())),
    "only read": lambda model: model.counter.data.item(),
}


@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("reset", RESETS)
def test_a_write_stays_even_if_it_repeats_the_value_of_rank_0(reset, is_persistent):
    def body(communicator):
        model = network()
        model.register_buffer("counter", torch.zeros(()), persistent=is_persistent)
        optimizer = wrap(communicator, model, "lasgd")
        train(model, optimizer, range(2))
        model.counter += communicator.rank
        with optimizer.consensus():
            RESETS[reset](model)
        return int(model.counter)

    assert SimulatedCluster(2).run(body) == [0, int(reset == "only read")]
    assert "data" not in vars(torch.Tensor)
