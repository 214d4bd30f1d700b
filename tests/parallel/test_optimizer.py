"""Tests `DistributedOptimizer` as trainers use it: steps, groups, schedulers, scaler, closures, hooks and state."""

from __future__ import annotations

import io

import least_squares
import numpy as np
import pytest
import torch
from slow_cases import slow_except
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from variants import MOVES_THE_MEAN, ONE_PER_FAMILY, keywords, trials

import pushreduce
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.optimizer.keywords import settings_of
from pushreduce.optimizer.optimizer import DistributedOptimizer

SGD = {"lr": 0.02, "momentum": 0.9, "nesterov": True, "weight_decay": 1e-3}


def named(chosen):
    """Parametrises a test with the algorithm names and keyword arguments of trials."""
    return pytest.mark.parametrize(
        ("name", "settings"),
        [
            pytest.param(trial.values[0][0].name, keywords(trial.values[0]), id=trial.id, marks=trial.marks)
            for trial in chosen
        ],
    )


every_algorithm = named(trials())
whose_result_no_timing_changes = named(trials(timing_independent=True))


def build(communicator, name="lasgd", settings=None, **arguments) -> tuple[nn.Linear, DistributedOptimizer]:
    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), **SGD)
    return model, DistributedOptimizer(
        optimizer, model, name, communicator=communicator, **arguments, **(settings or {})
    )


def train(model, optimizer, rank: int, steps: range) -> None:
    for step in steps:
        optimizer.zero_grad()
        least_squares.backward(model, rank, step)
        optimizer.step()


@pytest.mark.slow_except("*-lasgd-0")
@whose_result_no_timing_changes
def test_step_equals_the_algorithms_step(ranks, name, settings):
    def body(communicator):
        model, optimizer = build(communicator, name, settings, samples_per_step=5)
        train(model, optimizer, communicator.rank, range(20))
        optimizer.finish()
        plain = least_squares.model()
        inner = torch.optim.SGD(plain.parameters(), **SGD)
        algorithm = build_algorithm(name, plain, inner, communicator, settings_of(name, settings))
        for step in range(20):
            inner.zero_grad()
            least_squares.backward(plain, communicator.rank, step)
            algorithm.step(5)
        algorithm.finish()
        samples = optimizer.algorithm.progress.samples
        with optimizer.consensus(), algorithm.consensus():
            vectors = least_squares.vector(model), least_squares.vector(plain)
        optimizer.close()
        algorithm.close()
        return isinstance(optimizer, torch.optim.Optimizer), samples, *vectors

    for is_optimizer, samples, ours, theirs in ranks.run(body):
        assert is_optimizer
        assert samples == 5 * 20 * ranks.size
        np.testing.assert_allclose(ours, theirs, rtol=1e-12)
        if ranks.size == 1 and settings not in [keywords((None, each)) for each in MOVES_THE_MEAN]:
            assert np.array_equal(ours, least_squares.train_plainly(20, **SGD))


@pytest.mark.slow_except("n1")
def test_every_torch_scheduler_changes_the_learning_rate_of_the_update(ranks):
    def body(communicator):
        lowest = []
        for make in (
            lambda optimizer: lr_scheduler.StepLR(optimizer, 3),
            lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 9),
            lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=12),
            lambda optimizer: lr_scheduler.CyclicLR(optimizer, 0.01, 0.1, step_size_up=3),
            lambda optimizer: lr_scheduler.SequentialLR(
                optimizer,
                [lr_scheduler.ConstantLR(optimizer, 0.1, 3), lr_scheduler.ExponentialLR(optimizer, 0.5)],
                [3],
            ),
        ):
            model, optimizer = build(communicator)
            plain = torch.optim.SGD(nn.Linear(1, 1).parameters(), **SGD)
            ours, theirs = make(optimizer), make(plain)
            for step in range(9):
                train(model, optimizer, communicator.rank, range(step, step + 1))
                plain.step()
                ours.step()
                theirs.step()
                assert optimizer.wrapped.param_groups[0]["lr"] == plain.param_groups[0]["lr"]
                assert optimizer.wrapped.param_groups[0]["momentum"] == plain.param_groups[0]["momentum"]
            optimizer.finish()
            optimizer.close()
            lowest.append(optimizer.param_groups[0]["lr"])
        return lowest

    assert len({tuple(lowest) for lowest in ranks.run(body)}) == 1


def test_reduce_on_plateau_takes_the_mean_over_ranks(ranks):
    """Follows the example in docs/named_algorithms.md."""

    def body(communicator):
        model, optimizer = build(communicator, "lasgd", {"tau_max": 3})
        scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
        rates = []
        for epoch in range(4):
            train(model, optimizer, communicator.rank, range(4 * epoch, 4 * epoch + communicator.rank + 1))
            # The loss falls on only some ranks.
            own_loss = [4.0, 3.0, 3.5, 3.4][epoch] + (-1) ** communicator.rank * epoch
            scheduler.step(pushreduce.mean(own_loss, communicator=communicator))
            rates.append(optimizer.param_groups[0]["lr"])
        optimizer.finish()
        return rates

    (first, *others) = ranks.run(body)
    assert all(rates == first for rates in others)
    assert ranks.size % 2 or first == [0.02, 0.02, 0.01, 0.005]


def test_a_mean_after_unequal_steps_drains_the_algorithm(ranks):
    """With tau_max above 1, the ranks send different numbers of messages, so a rank that only waited would deadlock."""

    def body(communicator):
        model, optimizer = build(communicator, "lasgd", {"tau_max": 4})
        means = []
        for step in range(6):
            train(model, optimizer, communicator.rank, range(step, step + 1 + communicator.rank % 2))
            means.append(pushreduce.mean(communicator.rank, communicator=communicator))
            tensor = torch.tensor([[communicator.rank, 1]])
            means.append(pushreduce.mean(tensor, communicator=communicator).tolist())
        with optimizer.consensus():
            means.append(pushreduce.mean(torch.ones(()), communicator=communicator).item())
        optimizer.finish()
        return means

    middle = (ranks.size - 1) / 2
    assert ranks.run(body) == [[middle, [[middle, 1.0]]] * 6 + [1.0]] * ranks.size


@pytest.mark.slow_except("*-True-allreduce-0", "*-False-lasgd-0")
@every_algorithm
@pytest.mark.parametrize("is_unscaled_before", [False, True])
def test_a_step_that_grad_scaler_skips_keeps_the_ranks_in_sync(ranks, name, settings, is_unscaled_before):
    """Rank 0 overflows at steps 2 and 5, and the last rank at step 5. The trainer clips before each step."""

    def body(communicator):
        model = least_squares.model(torch.float32)
        inner = torch.optim.SGD(model.parameters(), **SGD)
        optimizer = DistributedOptimizer(inner, model, name, communicator=communicator, **settings)
        scheduler = lr_scheduler.StepLR(optimizer, 4)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**8, growth_interval=3)
        updates = []
        inner.register_step_post_hook(lambda *_: updates.append(model.weight.grad is not None))
        for step in range(12):
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            features, targets = map(torch.from_numpy, least_squares.batch(communicator.rank, step))
            loss = (model(features.float())[:, 0] - targets.float()).square().mean()
            if (step in (2, 5) and communicator.rank == 0) or (
                step == 5 and communicator.rank == communicator.size - 1
            ):
                loss = loss * torch.inf
            scaler.scale(loss).backward()
            if is_unscaled_before:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
        with optimizer.consensus():
            consensus = least_squares.vector(model)
        rates = [group["lr"] for group in optimizer.param_groups]
        return consensus, least_squares.vector(model), rates, scaler.get_scale(), sum(updates)

    results = ranks.run(body)
    for consensus, own, rates, scale, num_updates in results:
        assert np.isfinite(own).all()
        assert np.array_equal(consensus, results[0][0])
        assert rates == pytest.approx([SGD["lr"] * 1e-3])
        assert scale > 0
        assert num_updates >= 10
    if name == "allreduce":
        assert all(np.array_equal(own, results[0][1]) for _, own, *_ in results)


@pytest.mark.slow_except("*-allreduce-0", "*-lasgd-0", "*-sgp-1", "*-pipesgd-0")
@every_algorithm
@pytest.mark.parametrize("skip_non_finite", [False, True])
def test_a_non_finite_gradient_ends_the_run_or_is_skipped(ranks, name, settings, skip_non_finite):
    if ranks.real and not skip_non_finite:
        pytest.skip("needs simulated ranks, because real ones would leave averages in flight")
    kept: dict[int, nn.Module] = {}

    def body(communicator):
        kept[communicator.rank], optimizer = build(
            communicator, name, settings | {"skip_non_finite": skip_non_finite}
        )
        train(kept[communicator.rank], optimizer, communicator.rank, range(3))
        optimizer.zero_grad()
        least_squares.backward(kept[communicator.rank], communicator.rank, 3)
        if communicator.rank == 0:
            kept[0].weight.grad[0, 1] = torch.nan
        optimizer.step()
        train(kept[communicator.rank], optimizer, communicator.rank, range(4, 7))
        with optimizer.consensus():
            return least_squares.vector(kept[communicator.rank])

    if skip_non_finite:
        assert np.isfinite(ranks.run(body)).all()
    else:
        with pytest.raises(
            FloatingPointError,
            match=r"the gradient at step 4 is not finite on rank 0.*: lower the learning rate",
        ):
            ranks.run(body)
        if name != "allreduce":  # Under all-reduce SGD, every rank finds it in the mean.
            others = [model for rank, model in kept.items() if rank > 0]
            assert all(np.isfinite(least_squares.vector(model)).all() for model in others)


@every_algorithm
def test_clipping_by_the_trainer_reaches_the_update(ranks, name, settings):
    limit = 1e-3 if settings.get("outer", "none") == "none" else 2e-3  # an outer step goes further

    def body(communicator):
        model = least_squares.model()
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        optimizer = DistributedOptimizer(inner, model, name, communicator=communicator, **settings)
        before = least_squares.vector(model)
        least_squares.backward(model, communicator.rank, 0)
        nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        optimizer.step()
        with optimizer.consensus():
            moved = np.linalg.norm(least_squares.vector(model) - before)
        optimizer.close()
        return moved

    for moved in ranks.run(body):
        assert 0 < moved <= 1.0001 * limit


@every_algorithm
def test_groups_keep_their_learning_rates_and_gradients_accumulate(ranks, name, settings):
    def body(communicator):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
        inner = torch.optim.SGD(
            [{"params": model[0].parameters(), "lr": 0.0}, {"params": model[1].parameters()}], lr=0.1
        )
        optimizer = DistributedOptimizer(inner, model, name, communicator=communicator, **settings)
        assert optimizer.param_groups is inner.param_groups
        assert optimizer.state is inner.state
        assert optimizer.defaults is inner.defaults
        still, moving = (part.weight.detach().clone() for part in model)
        for _ in range(4):
            optimizer.zero_grad(set_to_none=False)
            for _ in range(2):  # as a trainer accumulates
                (model(torch.ones(3, 4)).mean() / 2).backward()
            optimizer.step()
        optimizer.finish()
        optimizer.close()
        return (model[0].weight - still).abs().max().item(), (model[1].weight - moving).abs().max().item()

    for still, moving in ranks.run(body):
        assert still == pytest.approx(0.0, abs=1e-7)
        assert moving > 0


def test_closures_hooks_and_counting(ranks):
    def body(communicator):
        model, optimizer = build(communicator, "lasgd")
        told = []
        optimizer.register_step_pre_hook(lambda *_: told.append("before"))
        optimizer.register_step_post_hook(lambda *_: told.append("after"))
        optimizer.register_state_dict_post_hook(lambda *_: told.append("state"))

        def closure():
            told.append("closure")
            optimizer.zero_grad()
            return least_squares.backward(model, communicator.rank, 0)

        with torch.no_grad():
            loss = optimizer.step(closure)
        optimizer.step(num_samples=7)
        optimizer.finish()
        optimizer.state_dict()
        return told, loss.item(), optimizer.algorithm.progress.samples

    for told, loss, samples in ranks.run(body):
        assert told == ["before", "closure", "after", "before", "after", "state"]
        assert loss > 0
        assert samples == (1 + 7) * ranks.size


@pytest.mark.slow_except("*-True-sgp-0", "*-False-localsgd-3", "*-True-allreduce-0")
@whose_result_no_timing_changes
@pytest.mark.parametrize("is_consensus", [False, True])
def test_state_restores_the_run(ranks, name, settings, is_consensus):
    """Restores each rank's own state from after finish(), or rank 0's consensus state, before or after the model."""

    def body(communicator):
        def save() -> bytes:
            file = io.BytesIO()
            torch.save([model.state_dict(), optimizer.state_dict()], file)
            return file.getvalue()

        model, optimizer = build(communicator, name, settings)
        train(model, optimizer, communicator.rank, range(6))
        if communicator.size > 1 and name != "allreduce":
            assert optimizer.state_dict()["pushreduce"]["own"] is None  # messages are in flight
        if is_consensus:
            with optimizer.consensus():
                saved = communicator.allgather(save())[0]
        else:
            optimizer.finish()
            saved = save()
        model_state, optimizer_state = torch.load(io.BytesIO(saved), weights_only=True)
        train(model, optimizer, communicator.rank, range(6, 12))
        optimizer.finish()

        resumed_model, resumed = build(communicator, name, settings)
        resumed.load_state_dict(optimizer_state)
        resumed_model.load_state_dict(model_state)
        train(resumed_model, resumed, communicator.rank, range(6, 12))
        resumed.finish()
        vectors = least_squares.vector(model), least_squares.vector(resumed_model)
        samples = resumed.algorithm.progress.samples
        with resumed.consensus():
            together = least_squares.vector(resumed_model)
        optimizer.close()
        resumed.close()
        return *vectors, together, samples

    results = ranks.run(body)
    for undisturbed, own, together, samples in results:
        assert samples == 12 * ranks.size
        assert np.array_equal(together, results[0][2])
        if not is_consensus:
            np.testing.assert_allclose(own, undisturbed, rtol=1e-13, atol=1e-14)


def test_loading_the_state_of_a_plain_optimizer_or_another_algorithm(ranks):
    def body(communicator):
        model, optimizer = build(communicator, "sgp")
        plain = least_squares.model()
        inner = torch.optim.SGD(plain.parameters(), **SGD)
        least_squares.backward(plain, 0, 0)
        inner.step()
        model.load_state_dict(plain.state_dict())
        optimizer.load_state_dict(inner.state_dict())
        optimizer.finish()
        assert torch.equal(model.weight, plain.weight)  # It does not return to the weights at construction.
        least_squares.backward(model, communicator.rank, 0)
        optimizer.step()
        model.load_state_dict(plain.state_dict())
        optimizer.load_state_dict(inner.state_dict())  # with messages in flight
        optimizer.finish()
        assert torch.equal(model.weight, plain.weight)
        with pytest.raises(ValueError, match=r"sgp does not fit lasgd.*consensus"):
            build(communicator, "lasgd")[1].load_state_dict(optimizer.state_dict())
        optimizer.close()

    ranks.run(body)


def test_an_average_of_models_is_taken_over_the_consensus(ranks):
    """Follows the example in docs/named_algorithms.md."""

    def body(communicator):
        model, optimizer = build(communicator, "lasgd", {"tau_max": 2})
        averaged = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
        for epoch in range(4):
            train(model, optimizer, communicator.rank, range(5 * epoch, 5 * epoch + 5))
            with optimizer.consensus():
                averaged.update_parameters(model)
        optimizer.finish()
        return least_squares.vector(averaged.module)

    (first, *others) = ranks.run(body)
    assert not np.array_equal(first, least_squares.vector(least_squares.model()))
    assert all(np.array_equal(first, other) for other in others)


@every_algorithm
def test_trainers_evaluate_in_inference_mode(ranks, name, settings):
    def body(communicator):
        model, optimizer = build(communicator, name, settings)
        for step in range(3):
            train(model, optimizer, communicator.rank, range(step, step + 1))
            with torch.inference_mode(), optimizer.consensus():
                model(torch.ones(1, least_squares.NUM_FEATURES, dtype=torch.float64))
        optimizer.finish()
        optimizer.close()
        return optimizer.algorithm.progress.samples

    assert ranks.run(body) == [3 * ranks.size] * ranks.size


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("lasdg", {}, "no algorithm is named lasdg"),
        ("lasgd", {"tau_max": -1}, r"tau_max is -1: it must lie in \[0, inf\)"),
        ("lasgd", {"tau_max": "3"}, "tau_max must be a whole number, but is '3'"),
        ("lasgd", {"tau_mx": 1}, "lasgd has no setting tau_mx: did you mean tau_max?"),
        ("sgp", {"tau_max": 1}, "tau_max has an effect only with lasgd, not with sgp"),
        ("sgp", {"graph": "ring", "num_peers": 2}, 'num_peers has an effect only with graph="exponential"'),
        (
            "allreduce",
            {"quick": True},
            "allreduce has no setting quick: its settings are compression",
        ),
        ("lasgd", {"samples_per_step": 0}, "samples_per_step is 0"),
    ],
)
def test_settings_are_checked_as_on_the_command_line(ranks, name, settings, message):
    def body(communicator):
        with pytest.raises(ValueError, match=message) as caught:
            build(communicator, name, settings)
        assert "\n" not in str(caught.value)

    ranks.run(body)


@pytest.mark.slow_except("*-lasgd-0", "*-allreduce-0")
@named(slow_except(trials(but=("preduce",)), *ONE_PER_FAMILY))  # It cannot run beside another algorithm.
def test_two_optimizers_as_in_a_gan(ranks, name, settings):
    def body(communicator):
        models, optimizers = zip(*(build(communicator, name, settings) for _ in range(2)), strict=True)
        means = []
        for step in range(8 + communicator.rank):
            for which, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
                optimizer.zero_grad()
                least_squares.backward(model, communicator.rank, 100 * which + step)
                optimizer.step()
            if step == 4:
                means.append(pushreduce.mean(communicator.rank, communicator=communicator))
        with optimizers[0].consensus(), optimizers[1].consensus():
            vectors = [least_squares.vector(model) for model in models]
        for optimizer in optimizers:
            optimizer.close()
        return vectors, means

    results = ranks.run(body)
    for vectors, means in results:
        np.testing.assert_array_equal(vectors, results[0][0])
        assert means == [(ranks.size - 1) / 2]


@pytest.mark.slow_except("*-lasgd-0", "*-localsgd-3")
@named(trials(among_hosts=True))
def test_hosts_can_be_workers(ranks, name, settings):
    """A rank that skips a step, as after an overflow, still takes part in its host's next step."""

    def body(communicator):
        model, optimizer = build(communicator, name, settings, worker="host")
        for step in range(8):
            optimizer.zero_grad()
            least_squares.backward(model, communicator.rank, step)
            optimizer.found_inf = torch.tensor(float(step == 3 and communicator.rank == 0))
            optimizer.step()
        with optimizer.consensus():
            consensus = least_squares.vector(model)
        optimizer.close()
        return consensus, optimizer.algorithm.progress.samples

    results = ranks.run(body, ranks_per_host=2)
    for consensus, samples in results:
        assert np.array_equal(consensus, results[0][0])
        assert samples == 8 * ranks.size - 1


def test_invalid_uses_are_refused(ranks):
    def body(communicator):
        model, optimizer = build(communicator)
        for attempt, message in (
            (lambda: DistributedOptimizer(optimizer, model, communicator=communicator), "already"),
            (
                lambda: DistributedOptimizer(optimizer.wrapped, nn.Linear(1, 1), communicator=communicator),
                "trains no parameter of the model",
            ),
            (
                lambda: DistributedOptimizer(
                    torch.optim.LBFGS(model.parameters()), model, communicator=communicator
                ),
                "closure",
            ),
        ):
            with pytest.raises(ValueError, match=message):
                attempt()
        if communicator.size > 1:
            with pytest.raises(ValueError, match="differ between ranks"):
                build(communicator, "lasgd", {"tau_max": communicator.rank})

    ranks.run(body)


def test_use_before_init_names_the_remedy():
    if pushreduce.optimizer.process._communicator is None:
        with pytest.raises(RuntimeError, match=r"call pushreduce.init\(\) first"):
            pushreduce.rank()
