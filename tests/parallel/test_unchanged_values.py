"""Values that no worker changes stay as they are, and every parameter group counts."""

import numpy as np
import pytest
import torch
from choices_of_auto import CHOICES
from torch import nn
from torch.nn.utils import parameters_to_vector

from pushreduce import algorithms
from pushreduce.algorithms.localsgd import algorithm as local_sgd
from pushreduce.algorithms.oracles.global_view import SGD
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of
from pushreduce.optimizer.optimizer import DistributedOptimizer

OF_AUTO = [{"algorithm": each.algorithm, **each.settings} for family in CHOICES.values() for each in family]
ISOLOCO = next(each for each in OF_AUTO if each.get("outer") == "isoloco")
OTHERS = [
    {"algorithm": "allreduce", "compression": "1bit:hadamard"},
    {"algorithm": "localsgd", "compression": "2bit", "local_steps": 3},
    {"algorithm": "localsgd", "compression": "8bit:hadamard", "local_steps": 3, "outer": "slowmo"},
]


def each_of(settings):
    """One setting per kind runs in the short selection."""
    short = {(each["algorithm"], each.get("outer")): each for each in settings}.values()
    cases = [pytest.param(each, marks=() if each in short else pytest.mark.slow) for each in settings]
    return pytest.mark.parametrize("settings", cases, ids=lambda each: " ".join(map(str, each.values())))


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Embedding(40, 12), nn.Linear(12, 20), nn.Tanh(), nn.Linear(20, 20), nn.Linear(20, 5)
    )


def train(model, optimizer, steps, after_step=lambda: None):
    """Only the even rows of the embedding are used."""
    for step in steps:
        generator = torch.Generator().manual_seed(100 * step + optimizer.communicator.rank)
        words = 2 * torch.randint(20, (8,), generator=generator)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(words), words % 5).backward()
        optimizer.step()
        after_step()


def consensus_of(model, optimizer):
    with optimizer.consensus():
        return {name: each.clone() for name, each in model.state_dict().items()}


def scattered(*shape):
    return torch.rand(shape, generator=torch.Generator().manual_seed(1)) < 0.3


@pytest.mark.slow_except("localsgd 2bit 3")
@each_of([*OF_AUTO, *OTHERS, {"algorithm": "localsgd", "outer": "isoloco"}])
def test_tensors_rows_and_entries_without_an_update_keep_their_bits(settings):
    def body(communicator):
        model = new_model()
        model[3].weight.register_hook(lambda gradient: gradient.masked_fill(scattered(20, 20), 0.0))
        others = [each for layer in (0, 3, 4) for each in model[layer].parameters()]
        inner = torch.optim.Adam([{"params": model[1].parameters(), "lr": 0.0}, {"params": others}], 1e-2)
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, **settings)
        train(model, optimizer, range(7))
        optimizer.finish()
        train(model, optimizer, range(7, 22))
        return {name: each.clone() for name, each in model.state_dict().items()}, consensus_of(
            model, optimizer
        )

    before = new_model().state_dict()
    for after in SimulatedCluster(3).run(body)[1]:
        is_same = {name: after[name] == before[name] for name in before}
        assert is_same["1.weight"].all()
        assert is_same["1.bias"].all()
        assert is_same["0.weight"][1::2].all()
        assert is_same["3.weight"][scattered(20, 20)].all()
        assert is_same["3.weight"][~scattered(20, 20)].float().mean() < 0.5


@pytest.mark.slow
@each_of([*OF_AUTO, *OTHERS])
def test_rows_that_only_decay_shrink_by_one_factor(settings):
    def body(communicator):
        model = new_model()
        inner = torch.optim.AdamW(model.parameters(), 1e-2, weight_decay=0.1)
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, **settings)
        train(model, optimizer, range(25))
        return consensus_of(model, optimizer)["0.weight"]

    factors = (SimulatedCluster(3).run(body)[0] / new_model()[0].weight)[1::2]
    if settings.get("outer") == "whitened" or settings.get("low_memory"):
        # The momentum has 16 bits, and rows differ in their last outer step.
        assert (factors.amax(1) - factors.amin(1)).max() < 2**-7 * (1 - factors.mean())
        assert factors.max() - factors.min() < 0.1 * (1 - factors.mean())
    else:
        assert factors.max() - factors.min() < 1e-5
    assert 0.999**100 < factors.mean() < 0.999**20  # An outer momentum multiplies the decay of 25 steps.


@pytest.mark.slow_except("0-pipesgd*", "0-lasgd")
@each_of([*OF_AUTO, *({"algorithm": name} for name in ("lasgd", "sgp", "easgd", "powersgd"))])
@pytest.mark.parametrize("first_step", [0, pytest.param(19, marks=pytest.mark.slow)])
def test_entries_that_the_script_resets_stay_reset(settings, first_step):
    """The ranks disagree about one row, which is therefore averaged."""

    def body(communicator):
        model, original = new_model(), new_model()[0].weight.detach()
        inner = torch.optim.AdamW(model.parameters(), 1e-2)
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, **settings)
        own = 0.0 if optimizer.algorithm.replicas_are_identical else 0.1 * communicator.rank

        def reset():
            model[3].weight.data.masked_fill_(scattered(20, 20), 0.0)
            with torch.no_grad():
                model[0].weight[:30], model[0].weight[30] = original[:30], own

        train(model, optimizer, range(first_step))
        train(model, optimizer, range(first_step, first_step + 12), reset)
        return consensus_of(model, optimizer), consensus_of(model, optimizer), model.state_dict()

    first, second = SimulatedCluster(2).run(body)
    torch.testing.assert_close(first[0], second[0], rtol=0, atol=0)
    before = new_model()[0].weight
    for state in first:
        assert torch.equal(state["0.weight"][:30], before[:30])
        assert (state["0.weight"][32] != before[32]).all()
        assert torch.equal(state["3.weight"] == 0, scattered(20, 20))


@pytest.mark.slow_except("*whitened*")
@each_of(OF_AUTO)
def test_a_layer_that_is_frozen_later_stops(settings):
    def body(communicator):
        model = new_model()
        inner = torch.optim.AdamW(model.parameters(), 1e-2)
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, **settings)
        train(model, optimizer, range(12))
        before = consensus_of(model, optimizer)
        model[1].requires_grad_(False)
        train(model, optimizer, range(12, 24))
        after = consensus_of(model, optimizer)
        return [name for name in before if torch.equal(before[name], after[name])]

    assert SimulatedCluster(2).run(body)[0] == ["1.weight", "1.bias"]


@pytest.mark.slow_except("0.0-allreduce*")
@each_of([*OF_AUTO, *OTHERS])
@pytest.mark.parametrize("weight_decay", [0.0, 0.1])
def test_with_idle_rows_an_algorithm_equals_its_oracle(settings, weight_decay):
    name, start = (
        settings["algorithm"],
        parameters_to_vector(new_model().double().parameters()).detach().numpy(),
    )
    own = settings_of(name, {key: value for key, value in settings.items() if key != "algorithm"})
    is_used = (np.arange(len(start)) // 24 % 3 > 0) & ~scattered(len(start)).numpy()

    def gradient(rank, step, x):
        return is_used * (x + np.random.default_rng([rank, step]).standard_normal(len(x)))

    def body(communicator):
        model, events = new_model().double(), []
        inner = torch.optim.SGD(model.parameters(), 0.05, weight_decay=weight_decay)
        algorithm = build_algorithm(name, model, inner, communicator, own, recorder=events.append)
        for step in range(21):
            inner.zero_grad()
            x = parameters_to_vector(model.parameters())
            x.backward(torch.from_numpy(gradient(communicator.rank, step, x.detach().numpy())))
            algorithm.step(1)
        algorithm.finish()
        return parameters_to_vector(model.parameters()).detach().numpy(), events

    finals, traces = zip(*SimulatedCluster(3).run(body), strict=True)
    replay = algorithms.load(algorithms.spec(name).oracle)
    expected = replay(start, traces, gradient, SGD(weight_decay=weight_decay), own, seed=0)
    np.testing.assert_allclose(finals, expected, atol=1e-9)


def test_slowmo_gives_each_group_the_result_of_its_own_schedule():
    schedules = [
        lambda step: 0.1 * (step >= 4),
        lambda step: 0.2 / (1 + step),
        lambda step: 0.01 * (1 + step),
    ]

    def run(own):
        def body(communicator):
            model = nn.ParameterList(torch.ones(3, dtype=torch.float64) for _ in own)
            inner = torch.optim.SGD([{"params": [each]} for each in model])
            optimizer = DistributedOptimizer(
                inner, model, "localsgd", communicator=communicator, outer="slowmo", local_steps=2
            )
            for step in range(11):
                for parameter, group, schedule in zip(model, inner.param_groups, own, strict=True):
                    parameter.grad, group["lr"] = parameter.detach() + communicator.rank, schedule(step)
                optimizer.step()
            return list(consensus_of(model, optimizer).values())

        return SimulatedCluster(2).run(body)[0]

    separately = [run([each])[0] for each in schedules]
    assert all((each < 0.5).all() for each in separately)
    torch.testing.assert_close(run(schedules), separately, rtol=1e-12, atol=0)


@pytest.mark.slow_except("0.5-1")
@pytest.mark.parametrize(("error", "num_corrections"), [(1e-5, 0), (0.5, 1)])
def test_hardware_that_rounds_differently_costs_only_a_rare_correction(monkeypatch, error, num_corrections):
    exact, generator = local_sgd.make_isotropic, torch.Generator().manual_seed(0)

    def inexact(matrix):
        exact(matrix)
        matrix.mul_(1 + error * torch.randn(matrix.shape, generator=generator))

    monkeypatch.setattr(local_sgd, "make_isotropic", inexact)

    def body(communicator):
        model, names = new_model(), []
        inner = torch.optim.Adam(model.parameters(), 1e-2)
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, **ISOLOCO)
        train(model, optimizer, range(12))
        for method in ("average", "broadcast"):

            def counted(tensor, name, original=getattr(communicator, method), **keywords):  # noqa: B008
                names.extend([name] * (tensor.dtype == torch.float32))
                return original(tensor, name, **keywords)

            setattr(communicator, method, counted)
        states = [consensus_of(model, optimizer) for _ in range(3)]
        assert len(names) == num_corrections
        return states[-1]

    torch.testing.assert_close(*SimulatedCluster(2).run(body), rtol=0, atol=1e-5)


def on_two_ranks(settings, script, model_of=new_model):
    def body(communicator):
        model = model_of()
        inner = torch.optim.Adam(model.parameters(), 2e-3)
        return script(model, DistributedOptimizer(inner, model, communicator=communicator, **settings))

    return SimulatedCluster(2).run(body)[1]


@pytest.mark.slow
@each_of(OF_AUTO)
def test_a_replaced_row_keeps_its_new_values(settings):
    def with_large_table():
        return nn.Sequential(nn.Embedding(2000, 12), *new_model()[1:])

    def script(model, optimizer):
        train(model, optimizer, range(13))
        model[0].weight.data[41] = 5.0
        train(model, optimizer, range(13, 30))
        return consensus_of(model, optimizer)["0.weight"][41]

    torch.testing.assert_close(on_two_ranks(settings, script, with_large_table), torch.full((12,), 5.0))


@pytest.mark.slow_except("lasgd*")
@each_of(OF_AUTO)
def test_pruning_after_the_last_step_lasts(settings):
    is_small = new_model()[3].weight.abs() < 0.02

    def script(model, optimizer):
        train(model, optimizer, range(6))
        model[3].weight.data[is_small] = 0.0
        optimizer.finish()
        return consensus_of(model, optimizer)["3.weight"]

    assert torch.equal(on_two_ranks(settings, script) == 0, is_small)


def test_a_constraint_or_a_mask_that_the_consensus_cannot_keep_gives_a_warning():
    def script(model, optimizer):
        weight = model[3].weight
        train(model, optimizer, range(12), lambda: weight.data.div_(weight.data.norm(dim=1, keepdim=True)))
        model.register_buffer("mask", torch.arange(2) == optimizer.communicator.rank)
        consensus_of(model, optimizer)

    with pytest.warns(match="changes parameter '3.weight'"), pytest.warns(match="different values of mask"):
        on_two_ranks(ISOLOCO, script)


def test_a_state_from_before_the_first_step_has_no_momentum():
    def script(model, optimizer):
        state, momentum = optimizer.state_dict(), optimizer.algorithm.common_state()["isoloco_momentum"]
        train(model, optimizer, range(12))
        assert momentum.any()
        optimizer.load_state_dict(state)
        optimizer.finish()
        return momentum

    assert not on_two_ranks(ISOLOCO, script).any()


def test_buffers_can_still_be_resized():
    def script(model, optimizer):
        return len(model.running_mean.resize_(100))

    assert on_two_ranks({"algorithm": "lasgd"}, script, lambda: nn.BatchNorm1d(2)) == 100


class MergesForEvaluation(nn.Linear):
    def __init__(self):
        super().__init__(20, 20)
        self.weight.requires_grad_(False)
        self.adapter, self.merged = nn.Parameter(torch.zeros(20, 20)), False

    def train(self, mode=True):
        if self.merged == mode:
            self.weight.data.add_(self.adapter.data, alpha=-1 if mode else 1)
        self.merged = not mode
        return super().train(mode)

    def forward(self, inputs):
        return super().forward(inputs) + (0 if self.merged else inputs @ self.adapter.T)


@pytest.mark.slow_except("*scaled", "sgp")
@each_of([*OF_AUTO, {"algorithm": "sgp"}])
def test_an_adapter_that_merges_for_evaluation_leaves_its_base_intact(settings):
    def script(model, optimizer):
        base = model[3].weight.clone()
        train(model, optimizer, range(7))
        state = consensus_of(model.eval(), optimizer)
        torch.testing.assert_close(state["3.weight"], base + state["3.adapter"])
        torch.testing.assert_close(model.train()[3].weight, base)

    on_two_ranks(settings, script, lambda: new_model().insert(3, MergesForEvaluation()))


def test_large_writes_that_an_outer_optimizer_would_multiply_are_reported():
    def with_norm_limit(model, optimizer):
        model[0].max_norm = 1.0
        train(model, optimizer, range(1))

    with pytest.warns(match=r"renorm_\(2, 0, 1\)"):
        on_two_ranks(ISOLOCO, with_norm_limit)
    with pytest.warns(match="outer optimizer multiplies"):
        on_two_ranks(
            ISOLOCO, lambda model, optimizer: train(model, optimizer, range(3), model[0].weight.data[1].neg_)
        )


@pytest.mark.parametrize(("value", "remedy"), [(-1e9, "weight_decay=0"), (-torch.inf, "a buffer")])
def test_constants_that_stand_for_minus_infinity_are_refused(value, remedy):
    def script(model, optimizer):
        model[0].weight.data[1, 0], optimizer.param_groups[0]["weight_decay"] = value, 0.01
        with pytest.raises(ValueError, match=f"0.weight.*{remedy}"):
            train(model, optimizer, range(1))

    on_two_ranks(ISOLOCO, script)


def test_unrelated_codebooks_and_adalora_give_warnings():
    def script(model, optimizer):
        model[2] = type("AdaLoraModel", (nn.Tanh,), {})()
        model.register_buffer("codes", torch.eye(4).roll(optimizer.communicator.rank, 0))
        train(model, optimizer, range(1))
        consensus_of(model, optimizer)

    with pytest.warns(match="AdaLoRA prunes"), pytest.warns(match="codes is far from that of rank 0"):
        on_two_ranks(ISOLOCO, script)


@pytest.mark.slow_except("settings0")
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "powersgd"},
        {"algorithm": "pipesgd", "damped_rank": 2},
        {"algorithm": "lasgd", "compression": "lowrank:2"},
        {"algorithm": "allreduce", "compression": "lowrank:2"},
    ],
)
def test_low_rank_methods_report_masked_entries_but_not_unused_rows(settings):
    def script(model, optimizer):
        model[3].weight.register_hook(lambda gradient: gradient.masked_fill(scattered(20, 20), 0.0))
        train(model, optimizer, range(13))
        optimizer.finish()

    with pytest.warns(match="single entries of parameter '3.weight'"):
        on_two_ranks(settings, script)


def test_the_checks_know_the_outer_optimizer_of_hosts_as_workers():
    def body(communicator):
        model = new_model()
        model[0].max_norm, inner = 1.0, torch.optim.Adam(model.parameters())
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, worker="host", **ISOLOCO)
        train(model, optimizer, range(1))

    with pytest.warns(match="renorm_"):
        SimulatedCluster(4, ranks_per_host=2).run(body)


def test_a_write_elsewhere_does_not_make_untrained_rows_count_as_pruned():
    def script(model, optimizer):
        for step in range(13):
            optimizer.zero_grad()
            (model[0][2 * step + optimizer.communicator.rank].sum() + model[1]).backward()
            optimizer.step()
            model[1].data.clamp_(min=1.0)
        return consensus_of(model, optimizer)["0"].any(1).sum()

    def model_of():
        return nn.ParameterList([torch.zeros(100, 4), torch.ones(())])

    assert on_two_ranks({"algorithm": "pipesgd"}, script, model_of) == 26


def test_a_teacher_of_rank_0_and_the_average_of_a_nested_block_are_shared():
    def script(model, optimizer):
        model.teacher, rank = nn.Parameter(torch.tensor(0.1), False), optimizer.communicator.rank
        train(model, optimizer, range(3))
        hidden = [[each.detach().clone() for each in model.parameters()]]
        with optimizer.consensus(), optimizer.consensus(hidden[0]):
            assert torch.equal(*optimizer.communicator.allgather(hidden[0][-1]))
            model.teacher.fill_(0.5)
        model.teacher.add_(rank == 0)
        return consensus_of(model, optimizer)["teacher"]

    assert on_two_ranks({"algorithm": "lasgd"}, script) == 1.5


def test_a_target_network_that_is_not_frozen_gives_a_warning():
    def with_target():
        model = new_model()
        model.target = nn.Parameter(model[4].bias.detach().clone())
        return model

    def script(model, optimizer):
        train(model, optimizer, range(3), lambda: model.target.data.lerp_(model[4].bias.data, 0.1))

    with pytest.warns(match="'target', which has no gradient"):
        on_two_ranks(ISOLOCO, script, with_target)


@pytest.mark.slow_except("allreduce", "lasgd")
@pytest.mark.parametrize("name", ["allreduce", "lasgd", "sgp", "pipesgd", "localsgd"])
def test_an_optimizer_without_a_rate_or_an_argument_to_zero_grad_trains_like_sgd(name):
    class OwnRate(torch.optim.Optimizer):
        def _rate(self):
            return 0.1

        def zero_grad(self):
            super().zero_grad()

        def step(self):
            for each in self.param_groups[0]["params"]:
                each.data.sub_(each.grad, alpha=self._rate())

    def run(make):
        def body(communicator):
            model = new_model()
            optimizer = DistributedOptimizer(make(model.parameters()), model, name, communicator=communicator)
            train(model, optimizer, range(4 + communicator.rank))
            assert (optimizer.param_groups[0]["lr"] or optimizer._rate()) == 0.1
            return consensus_of(model, optimizer)

        return SimulatedCluster(2).run(body)[0]

    expected = run(lambda parameters: torch.optim.SGD(parameters, 0.1))
    torch.testing.assert_close(run(lambda parameters: OwnRate(parameters, {"lr": None})), expected)
