"""A plain loop with `DividedStep` ends with the weights of the same loop on one machine, whatever its habits."""

import gc
import random
import weakref
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.checkpoint import checkpoint

from pushreduce import DistributedOptimizer, DividedStep
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients.splitting import equivalence_check
from pushreduce.overrides import overriding

NUM_STEPS = 24
SECONDS_PER_ROW = (0.01, 0.03, 0.02)


@pytest.fixture(autouse=True)
def _without_changes_to_torch(monkeypatch):
    """Keeps the check from replacing torch's functions, which simulated ranks would restore in the wrong order."""
    monkeypatch.setattr(equivalence_check, "_without_noise", nullcontext)


def batch_of(number, num_rows=12):
    generator = torch.Generator().manual_seed(number)
    labels = torch.randint(3, (num_rows,), generator=generator)
    return torch.randn(num_rows, 4, generator=generator), labels


def new_model(seed=0, middle=nn.Tanh):
    model = nn.Sequential(nn.Linear(4, 8), middle(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        nn.init.uniform_(parameter, -0.5, 0.5, generator=generator)
    return model


def mean_loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


@dataclass
class Loop:
    """A loop whose `step` is a `DividedStep`, or torch's own backward pass."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    step: object
    rank: int = 0
    spend: object = lambda num_rows: None
    losses: list = field(default_factory=list)

    def backward(self, batch, loss=mean_loss, **keywords):
        return self.accumulate([batch], loss, **keywords)

    def accumulate(self, batches, loss=mean_loss, **keywords):
        def loss_of(rows):
            self.spend(len(rows[0]))
            return loss(self.model, rows)

        loss_of.__wrapped__ = loss  # The step tells loss functions apart by their code.
        self.losses.append(self.step.accumulate(batches, loss_of, **keywords))
        return self.losses[-1]

    def update(self):
        self.optimizer.step()
        self.optimizer.zero_grad()


class PlainBackward:
    """The reference, which shares no code with pushreduce."""

    def accumulate(self, batches, loss_of, scaler=None):
        results = [loss_of(batch) for batch in batches]
        total = sum(each["loss"] if isinstance(each, dict) else each for each in results)
        (scaler.scale(total) if scaler else total).backward()
        if isinstance(results[0], dict):
            return {name: sum(each[name].detach() for each in results) for name in results[0]}
        return total.detach()


def new_optimizer(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5, weight_decay=0.01)


def alone(habit, build=new_model):
    model = build()
    loop = Loop(model, new_optimizer(model), PlainBackward())
    for number in range(NUM_STEPS):
        habit(loop, number)
    return loop


def together(habit, build=new_model, num_ranks=3, wrap=lambda optimizer, *_: optimizer, compression="none"):
    def body(ranks):
        model = build(ranks.rank)  # Only rank 0 has the reference's first weights.
        optimizer = wrap(new_optimizer(model), model, ranks)
        is_wrapped = isinstance(optimizer, DistributedOptimizer)
        step = DividedStep(
            model, optimizer, compression="auto" if is_wrapped else compression, communicator=ranks
        )
        loop = Loop(model, optimizer, step, ranks.rank)
        loop.spend = lambda num_rows: ranks.clock.sleep(num_rows * SECONDS_PER_ROW[ranks.rank])
        for number in range(NUM_STEPS):
            habit(loop, number)
        if is_wrapped:
            optimizer.finish()
            optimizer.close()
        else:
            step.close()
        return loop

    return SimulatedCluster(num_ranks).run(body)


def plain(loop, number):
    loop.backward(batch_of(number))
    loop.update()


def summed_loss(loop, number):
    loop.backward(
        batch_of(number), lambda model, rows: 0.1 * cross_entropy(model(rows[0]), rows[1], reduction="sum")
    )
    loop.update()


def ignored_labels(loop, number):
    inputs, labels = batch_of(number)
    labels[: number % 7] = -100
    loop.backward((inputs, labels))
    loop.update()


def compared_rows(model, rows):
    outputs = model(rows[0])
    return cross_entropy(outputs @ outputs.T, torch.arange(len(outputs)))


def contrastive(loop, number):
    loop.backward(batch_of(number), compared_rows)
    loop.update()


def contrastive_micro_batches(loop, number):
    loop.accumulate([batch_of(100 * part + number) for part in range(4)], compared_rows)
    loop.update()


def second_loss_that_compares_rows(loop, number):
    loop.backward(batch_of(number), compared_rows if number in (7, 13) else mean_loss)
    loop.update()


def gains_term_between_checks(loop, number):
    def loss(model, rows):
        return mean_loss(model, rows) + compared_rows(model, rows) if number >= 12 else mean_loss(model, rows)

    loop.backward(batch_of(number), loss)
    loop.update()


def raises_factor_from_zero(loop, number):
    factor = max(number - 11, 0) / 10
    loop.backward(batch_of(number), lambda *given: mean_loss(*given) + factor * compared_rows(*given))
    loop.update()


def raises_factor_that_a_check_overlooks(loop, number):
    factor = torch.tensor(0.5 if number >= 12 else 1e-9)
    loop.backward(batch_of(number), lambda *given: mean_loss(*given) + factor * compared_rows(*given))
    loop.update()


def gains_term_in_last_micro_batch(loop, number):
    """The term begins in step 10, whose regular check takes only the first micro-batch."""

    def loss(model, rows):
        has_term = number >= 9 and rows[1].max() == 0
        return torch.add(mean_loss(model, rows), compared_rows(model, rows), alpha=float(has_term))

    inputs, labels = batch_of(number)
    loop.accumulate([(inputs, labels.clamp(min=1)), (inputs.flip(1), torch.zeros_like(labels))], loss)
    loop.update()


def has_term_in_middle_micro_batch(loop, number):
    def loss(model, rows):
        has_term = rows[1].max() == 0
        return mean_loss(model, rows) + compared_rows(model, rows) if has_term else mean_loss(model, rows)

    inputs, labels = batch_of(number)
    plain_task = inputs, labels.clamp(min=1)
    loop.accumulate([plain_task, (inputs.flip(1), torch.zeros_like(labels)), plain_task], loss)
    loop.update()


def has_term_whose_first_check_shows_nothing(loop, number):
    def loss(model, rows):
        if rows[1].max() > 0:
            return mean_loss(model, rows)
        is_kept = torch.full((len(rows[0]), 1), number > 0)
        return compared_rows(lambda inputs: model(inputs) * is_kept, rows)

    inputs, labels = batch_of(number)
    plain_task = inputs, labels.clamp(min=1)
    loop.accumulate([plain_task, (inputs.flip(1), torch.zeros_like(labels)), plain_task], loss)
    loop.update()


def edits_batches_of_repeated_step(loop, number):
    def loss(model, rows):
        rows[0].mul_(0.5)
        return mean_loss(model, rows) + (number >= 12) * first_layers_only(model, rows)

    loop.accumulate([batch_of(100 * part + number) for part in range(5)], loss)
    loop.update()


def gains_term_that_can_be_split(loop, number):
    def loss(model, rows):
        return (
            mean_loss(model, rows) + first_layers_only(model, rows)
            if number % 7 == 6
            else mean_loss(model, rows)
        )

    loop.backward(batch_of(number), loss)
    loop.update()


def clamps_after_accumulating(loop, number):
    loop.backward(batch_of(number))
    for parameter in loop.model.parameters():
        parameter.grad.clamp_(-0.05, 0.05)
    if number % 3 == 2:
        nn.utils.clip_grad_norm_(loop.model.parameters(), 0.1)
        loop.update()


def keeps_zeros(loop, number):
    loop.backward(batch_of(number))
    loop.optimizer.step()
    loop.optimizer.zero_grad(set_to_none=False)


def skips_by_loss(loop, number):
    inputs, labels = batch_of(number)
    if number in (6, 11):
        inputs[-1] = torch.nan
    if loop.backward((inputs, labels)).isfinite():
        loop.optimizer.step()
    loop.optimizer.zero_grad()


def scales_loss(loop, number):
    scaler = vars(loop).setdefault("scaler", torch.amp.GradScaler("cpu", init_scale=64, growth_interval=5))
    inputs, labels = batch_of(number)
    if number == 7:
        inputs[0] = torch.inf
    loop.backward((inputs, labels), scaler=scaler)
    scaler.unscale_(loop.optimizer)
    nn.utils.clip_grad_norm_(loop.model.parameters(), 0.3)
    scaler.step(loop.optimizer)
    scaler.update()
    loop.optimizer.zero_grad()


def first_layers_only(model, rows):
    return model[:3](rows[0]).square().mean()


def leaves_layer_unused(loop, number):
    loop.backward(batch_of(number), first_layers_only if number % 2 else mean_loss)
    loop.update()


def unfreezes(loop, number):
    loop.model[0].requires_grad_(7 <= number < 15)
    plain(loop, number)


def shares_checkpointed_layer(loop, number):
    def loss(model, rows):
        hidden = model[:2](rows[0])
        for _ in range(2):
            hidden = checkpoint(model[2:4], hidden, use_reentrant=True)
        return cross_entropy(model[4](hidden), rows[1])

    loop.backward(batch_of(number), loss)
    loop.update()


def has_other_targets_on_one_host(loop, number):
    inputs, _ = batch_of(number)
    targets = inputs[:, :3] * 2
    if (
        loop.rank == 1 and number == 21
    ):  # The first 16 batches are compared at once, and later ones by a checksum.
        targets[5] += 1
    loop.backward((inputs, targets), lambda model, rows: mse_loss(model(rows[0]), rows[1]))
    loop.update()


def has_other_rate_on_one_host(loop, number):
    loop.optimizer.param_groups[0]["lr"] = 0.1 / (1 + number) + 0.01 * loop.rank
    plain(loop, number)


def returns_metrics(loop, number):
    def loss(model, rows):
        outputs = model(rows[0])
        is_right = outputs.argmax(1) == rows[1]
        return {
            "loss": cross_entropy(outputs, rows[1]),
            "accuracy": is_right.float().mean(),
            "right": is_right.sum(),
        }

    loop.backward(batch_of(number), loss)
    loop.update()


def has_fewer_rows_than_ranks(loop, number):
    loop.backward(batch_of(number, num_rows=(12, 2, 1)[number % 3]))
    loop.update()


def edits_batch_in_place(loop, number):
    def loss(model, rows):
        inputs, labels = rows
        return cross_entropy(model(inputs.mul_(2)), labels.masked_fill_(labels == 0, -100))

    loop.backward(batch_of(number), loss)
    loop.update()


HABITS = [
    plain,
    summed_loss,
    ignored_labels,
    contrastive,
    contrastive_micro_batches,
    second_loss_that_compares_rows,
    gains_term_between_checks,
    raises_factor_from_zero,
    raises_factor_that_a_check_overlooks,
    gains_term_in_last_micro_batch,
    edits_batches_of_repeated_step,
    gains_term_that_can_be_split,
    clamps_after_accumulating,
    keeps_zeros,
    skips_by_loss,
    scales_loss,
    leaves_layer_unused,
    unfreezes,
    shares_checkpointed_layer,
    has_other_targets_on_one_host,
    has_other_rate_on_one_host,
    returns_metrics,
    has_fewer_rows_than_ranks,
    edits_batch_in_place,
]


def assert_like(loops, reference):
    for loop in loops:
        torch.testing.assert_close(loop.model.state_dict(), loops[0].model.state_dict(), rtol=0, atol=0)
        torch.testing.assert_close(loop.model.state_dict(), reference.model.state_dict())
        torch.testing.assert_close(loop.losses, reference.losses, equal_nan=True, check_dtype=False)


@pytest.mark.parametrize("habit", HABITS, ids=lambda habit: habit.__name__)
def test_all_ranks_get_the_weights_and_losses_of_one_machine(habit):
    assert_like(together(habit), alone(habit))


@pytest.mark.parametrize("habit", [plain, returns_metrics, scales_loss], ids=lambda habit: habit.__name__)
def test_without_a_launcher_the_loop_is_one_plain_process(habit, capfd):
    model = new_model()
    optimizer = new_optimizer(model)
    loop = Loop(model, optimizer, DividedStep(model, optimizer))
    for _, numbers in loop.step.epochs(range(NUM_STEPS), 1):
        for number in numbers:
            habit(loop, number)
    assert_like([loop], alone(habit))
    assert capfd.readouterr().err == ""


def test_a_faster_rank_computes_more_rows():
    rows_by_rank = {}

    def habit(loop, number):
        def loss(model, rows):
            rows_by_rank[loop.rank] = len(rows[0])
            return mean_loss(model, rows)

        loop.backward(batch_of(number), loss)
        loop.update()

    together(habit, num_ranks=2)
    assert rows_by_rank == {0: 9, 1: 3}


def test_batchnorm_keeps_micro_batches_whole_and_its_statistics_equal():
    def habit(loop, number):
        loop.accumulate([batch_of(100 * part + number) for part in range(3)])
        loop.update()

    def build(seed=0):
        return new_model(seed, lambda: nn.BatchNorm1d(8))

    first, *others = together(habit, build)
    torch.testing.assert_close(list(first.model.parameters()), list(alone(habit, build).model.parameters()))
    assert first.model[1].running_mean.any()
    for other in others:
        torch.testing.assert_close(other.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)


def test_the_count_of_batchnorm_stays_exact_beside_statistics_in_16_bits():
    def habit(loop, number):
        batches = [batch_of(100 * part + number) for part in range(2)]
        loop.accumulate([(inputs.bfloat16(), labels) for inputs, labels in batches])
        loop.update()

    def build(seed):
        model = new_model(seed, lambda: nn.BatchNorm1d(8)).bfloat16()
        model[1].num_batches_tracked.fill_(1001)
        return model

    for loop in together(habit, build, num_ranks=2):
        assert loop.model[1].num_batches_tracked == 1001 + NUM_STEPS


def test_a_buffer_that_changes_in_a_step_that_is_sent_twice_becomes_that_of_rank_0():
    def build(seed):
        model = new_model(seed)
        model.register_buffer("codebook", torch.zeros(2))
        return model

    def habit(loop, number):
        if number == 7:
            loop.model.codebook.add_(1 + loop.rank)
        (shares_checkpointed_layer if number == 7 else plain)(loop, number)

    assert [loop.model.codebook.tolist() for loop in together(habit, build, num_ranks=2)] == [[1, 1]] * 2


def test_sparse_adam_gets_sparse_gradients():
    def train(ranks):
        model = nn.Embedding.from_pretrained(torch.arange(40.0).view(20, 2).sin(), freeze=False, sparse=True)
        optimizer = torch.optim.SparseAdam(model.parameters(), 0.1)
        step = (
            DividedStep(model, optimizer, compression="none", communicator=ranks)
            if ranks
            else PlainBackward()
        )
        for number in range(3):
            step.accumulate([torch.arange(6) + 4 * number], lambda rows: model(rows).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        if ranks:
            step.close()
        return model.weight.detach()

    with pytest.warns(UserWarning, match="averaged as dense"):
        torch.testing.assert_close(SimulatedCluster(2).run(train), [train(None)] * 2)


def test_a_later_group_with_weights_outside_the_model_is_refused():
    def habit(loop, number):
        scale = vars(loop).setdefault("scale", nn.Parameter(torch.ones(())))
        if number == 3:
            loop.optimizer.add_param_group({"params": [scale]})
        loop.backward(batch_of(number), lambda model, rows: scale * mean_loss(model, rows))
        loop.update()

    with pytest.raises(UsageError, match="outside the model"):
        together(habit, num_ranks=2)


def test_a_rank_that_ends_early_gets_a_remedy():
    def habit(loop, number):
        if loop.rank == 0 or number < 21:
            plain(loop, number)

    with pytest.raises(CoordinationError, match="on all ranks at once"):
        together(habit, num_ranks=2)


def catching_errors(raising_ranks):
    """Returns a habit that skips a batch whose loss raises an error, after some of its passes have succeeded."""

    def habit(loop, number):
        if number > 3:  # Steps with so many passes take long.
            return

        def loss(model, rows):
            if rows[2].any() and loop.rank in raising_ranks:
                raise MemoryError
            return {"loss": mean_loss(model, rows), "labels": rows[1].sum()}

        def batch(part, *, raises=False):
            return *batch_of(100 * part + number), torch.full((12,), raises)

        loop.accumulate([batch(part) for part in range(8)], loss)
        # Eight micro-batches stay whole, and each of two ranks gets one of the last four.
        with suppress(MemoryError):
            loop.accumulate([batch(part, raises=number == 2 and part >= 4) for part in range(8)], loss)
        loop.update()

    return habit


def test_a_loop_may_catch_an_error_that_all_ranks_raise():
    habit = catching_errors(raising_ranks=(0, 1))
    assert_like(together(habit, num_ranks=2), alone(habit))


def test_a_rank_that_catches_an_error_by_itself_gets_a_remedy():
    with pytest.raises(CoordinationError, match="after an error"):
        together(catching_errors(raising_ranks=(1,)), num_ranks=2)


def test_one_rank_may_save_inside_a_trainers_evaluation():
    def body(ranks):
        model = new_model()
        mean = DividedStep(model, new_optimizer(model), communicator=ranks)._synchroniser
        with mean.consensus(), mean.consensus() if ranks.rank == 0 else nullcontext():
            num_calls = mean.coordinator.num_calls
        mean.close()
        return num_calls

    first, second = SimulatedCluster(2).run(body)
    assert first == second


def test_rounded_gradients_keep_the_ranks_equal_and_near_one_machine():
    first, second = together(plain, num_ranks=2, compression="4bit")
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)
    ours, one, start = (
        nn.utils.parameters_to_vector(model.parameters())
        for model in (first.model, alone(plain).model, new_model())
    )
    assert 0 < (ours - one).norm() < 0.1 * (one - start).norm()


def with_forecast(optimizer, model, ranks):
    return DistributedOptimizer(optimizer, model, "forecast", communicator=ranks)


def test_a_forecast_trains_on_request():
    first, second = together(plain, num_ranks=2, wrap=with_forecast)
    reference = alone(plain)
    assert first.losses == second.losses
    torch.testing.assert_close(first.model.state_dict(), reference.model.state_dict(), rtol=0, atol=0.02)


def test_a_factor_that_rises_in_every_step_costs_few_checks():
    num_passes = [0, 0]

    def habit(loop, number):
        def loss(model, rows):
            num_passes[loop.rank] += 1
            return mean_loss(model, rows) + max(number - 10, 0) * first_layers_only(model, rows) / 100

        loop.backward(batch_of(number), loss)
        loop.update()

    together(habit, num_ranks=2)
    # Steps 1, 2, 5, 10 and 20 have a check of four passes. The factors 1 and 5 each add one, and a repeated pass.
    assert max(num_passes) == NUM_STEPS + 5 * 4 + 2 * 5


@pytest.mark.parametrize("first_step", [10, 13], ids=["with a check", "without"])
@pytest.mark.parametrize("draw", [random.random, lambda: torch.rand(())], ids=["Python", "torch"])
def test_a_random_term_that_no_check_has_drawn_is_not_split(draw, first_step, monkeypatch, capfd):
    monkeypatch.setattr(equivalence_check, "_without_noise", lambda model: overriding(model, is_checked=True))

    def habit(loop, number):
        def loss(model, rows):
            chance = 1 if number + 1 >= first_step and not hasattr(model, "is_checked") else 0
            return mean_loss(model, rows) + float(draw() < chance) * compared_rows(model, rows)

        loop.backward(batch_of(number), loss)
        loop.update()

    assert_like(together(habit), alone(habit))
    assert "at random" in capfd.readouterr().err


def test_a_random_term_that_only_the_first_pass_has_drawn_ends_the_splitting(monkeypatch, capfd):
    monkeypatch.setattr(equivalence_check, "_without_noise", lambda model: overriding(model, is_checked=True))

    def habit(loop, number):
        def loss(model, rows):
            chance = 1 if number % 3 == 0 and not hasattr(model, "is_checked") else 0
            return mean_loss(model, rows) + float(random.random() < chance) * compared_rows(model, rows)

        loop.backward(batch_of(number), loss)
        loop.update()

    together(habit)
    said = capfd.readouterr().err
    assert "at random" in said
    assert "before step 2" in said


@pytest.mark.parametrize("habit", [has_term_in_middle_micro_batch, has_term_whose_first_check_shows_nothing])
def test_one_micro_batch_does_not_vouch_for_another(habit):
    assert_like(together(habit, num_ranks=2), alone(habit))


def test_a_loss_that_draws_and_keeps_its_terms_stays_split(capfd):
    def loss(model, rows):
        torch.rand(())  # LayerDrop draws such a number even if it never drops a layer.
        return mean_loss(model, rows)

    def habit(loop, number):
        loop.backward(batch_of(number), loss)
        loop.update()

    assert_like(together(habit), alone(habit))
    assert "cannot be split" not in capfd.readouterr().err


def test_a_loss_that_changes_in_most_steps_gets_no_further_checks(capfd):
    sizes = []

    def habit(loop, number):
        def loss(model, rows):
            sizes.append((number, len(rows[0])))
            losses = cross_entropy(model(rows[0]), rows[1], reduction="none")
            for _ in range(number):
                losses = losses.abs()
            return losses.mean()

        loop.backward(batch_of(number), loss)
        loop.update()

    loops = together(habit, num_ranks=2)
    assert [size for number, size in sizes if number == NUM_STEPS - 1] == [12, 12]
    assert "keeps changing" in capfd.readouterr().err
    assert_like(loops, alone(habit))


def test_a_forecast_also_notices_a_new_term(capfd):
    first, _ = together(gains_term_between_checks, num_ranks=2, wrap=with_forecast)
    torch.testing.assert_close(first.losses, alone(gains_term_between_checks).losses, rtol=0.02, atol=0)
    said = capfd.readouterr().err
    assert "cannot be split" in said
    assert "inexact" not in said


def test_a_named_algorithm_refuses_a_second_call_in_one_step():
    with pytest.raises(UsageError, match=r"step\.accumulate\(\)"):
        together(clamps_after_accumulating, num_ranks=2, wrap=with_forecast)


def test_ranks_with_a_shard_each_are_refused():
    with pytest.raises(UsageError, match="DistributedSampler"):
        together(lambda loop, number: plain(loop, 3 * number + loop.rank))


def test_a_closed_step_lets_its_model_go_and_takes_no_further_batch():
    loop, _ = together(plain, num_ranks=2)
    with pytest.raises(UsageError, match="closed"):
        plain(loop, 0)
    model = weakref.ref(loop.model)
    del loop
    gc.collect()
    assert model() is None


def test_a_loss_for_each_row_is_refused():
    def habit(loop, number):
        loop.backward(
            batch_of(number), lambda model, rows: cross_entropy(model(rows[0]), rows[1], reduction="none")
        )

    with pytest.raises(UsageError, match="one number"):
        together(habit)


def test_weights_that_one_rank_changes_end_the_job():
    def habit(loop, number):
        plain(loop, number)
        if loop.rank == 1 and number == 3:
            loop.model[0].weight.data.mul_(2)

    with pytest.raises(UsageError, match="differs between ranks"):
        together(habit)


def test_the_residuals_of_a_stored_optimizer_state_reach_the_step():
    def body(ranks):
        model = new_model()
        earlier = DistributedOptimizer(
            new_optimizer(model), model, "allreduce", compression="4bit", communicator=ranks
        )
        mean_loss(model, batch_of(ranks.rank)).backward()
        earlier.step()
        earlier.finish()
        state = earlier.state_dict()
        earlier.close()
        optimizer = new_optimizer(model)
        optimizer.load_state_dict(state)
        step = DividedStep(model, optimizer, compression="4bit", communicator=ranks)
        step._synchroniser.begin_step()
        residuals = step.state_dict()["rests"]
        step.close()
        return residuals, state["pushreduce"]["own"]["rests"]

    for residuals, stored in SimulatedCluster(2).run(body):
        assert any(each.any() for each in stored.values())
        torch.testing.assert_close(residuals, stored)
