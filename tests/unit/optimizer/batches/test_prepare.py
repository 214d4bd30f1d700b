"""`prepare` among fixed ranks: the kinds of losses and loaders, skipped steps, and what it refuses."""

import math
import warnings
from collections import deque
from contextlib import nullcontext
from itertools import chain, islice

import pytest
import torch
from slow_cases import slow
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.checkpoint import checkpoint
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    WeightedRandomSampler,
    get_worker_info,
)

from pushreduce import DistributedOptimizer, DividedBatchSampler, mark_loss
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster

pytestmark = pytest.mark.filterwarnings(r"error::UserWarning:pushreduce\.optimizer\.batches.*")

GENERATOR = torch.Generator().manual_seed(0)
ROWS = range(90)
INPUTS = torch.randn(len(ROWS), 4, generator=GENERATOR, dtype=torch.float64)
LABELS = INPUTS[:, :3].argmax(1)
MASK = torch.rand(len(ROWS), generator=GENERATOR) < 0.6
MASKED = LABELS.masked_fill(~MASK, -100)
FEATURES = torch.tensor([1.0, 2.0, 4.0])
STREAMING = {"algorithm": "localsgd", "outer": "whitened", "local_steps": 2, "staleness": 1}


class Script:
    """A script for one machine if `ranks` is None. Its batches are the numbers of their rows."""

    def __init__(self, ranks, loader=None, *, slowness=(1, 4), has_sampler=False, **keywords):
        torch.manual_seed(0)
        self.ranks, self.slowness, self.has_sampler = ranks, slowness, has_sampler and ranks is not None
        self.rank = ranks.rank if ranks else 0
        self.model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)).double()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.loader = loader() if loader else DataLoader(ROWS, 16)
        self.drawn, self.num_counted = [], 0
        if ranks is not None:
            keywords = {"algorithm": "allreduce", "divide_batches": has_sampler} | keywords
            self.optimizer = DistributedOptimizer(self.optimizer, self.model, communicator=ranks, **keywords)
        if self.has_sampler:
            self.loader = DataLoader(
                ROWS, batch_sampler=DividedBatchSampler(ROWS, 16, self.optimizer, shuffle=False)
            )
        elif ranks is not None:
            self.loader, self.scheduler = self.optimizer.prepare(self.loader, self.scheduler)

    def forward(self, rows):
        self.drawn += rows.tolist()
        if self.ranks is not None:
            self.ranks.clock.sleep(self.slowness[self.rank] * len(rows) / 16)
        return self.model(INPUTS[rows])

    def step(self):
        self.optimizer.step(
            **({"num_samples": len(self.drawn) - self.num_counted} if self.has_sampler else {})
        )
        self.num_counted = len(self.drawn)
        self.optimizer.zero_grad()
        self.scheduler.step()

    def train(self, batches=None):
        for rows in self.loader if batches is None else batches:
            cross_entropy(self.forward(rows), LABELS[rows]).backward()
            self.step()


def run(loop, *arguments, **keywords):
    def body(ranks):
        loop(script := Script(ranks, *arguments, **keywords))
        script.optimizer.finish()
        script.optimizer.close()
        return script

    return SimulatedCluster(2).run(body)


def assert_like_one_process(loop, *arguments, **keywords):
    loop(alone := Script(None, *arguments, **keywords))
    scripts = run(loop, *arguments, **keywords)
    for each in scripts:
        torch.testing.assert_close(each.model.state_dict(), alone.model.state_dict(), rtol=0, atol=1e-10)
    return scripts


def reading_ahead(batches, count):
    queue = deque()
    for each in batches:
        queue.append(each)
        if len(queue) > count:
            yield queue.popleft()
    yield from queue


def each_loss(logits, rows):
    return cross_entropy(logits, LABELS[rows], reduction="none")


def with_loss(loss_of):
    def loop(script):
        for index, rows in enumerate(script.loader):
            loss_of(script.forward(rows), rows, script.model).backward()
            if index % 2:
                script.step()

    return loop


LOSSES = {
    "tokens": lambda out, rows, _: cross_entropy(out, MASKED[rows]),
    "class weights": lambda out, rows, _: cross_entropy(out, LABELS[rows], out.new_tensor([1, 9, 4])),
    "selected": lambda out, rows, _: each_loss(out, rows)[MASK[rows]].mean(),
    "clamped count": lambda out, rows, _: (
        (each_loss(out, rows) * (rows % 16 < 9)).sum() / (rows % 16 < 9).sum().clamp(min=1)
    ),
    "sum over its length": lambda out, rows, _: each_loss(out, rows).sum() / len(rows),
    "sum over features": lambda out, rows, _: out.square().mean(0).sum(),
    "weighted features": lambda out, rows, _: (out.square().mean(0) * FEATURES).sum() / FEATURES.sum(),
    "placeholder": lambda out, rows, _: (
        each_loss(out, rows)[rows % 16 < 9].sum() / len(rows) if (rows % 16 < 9).any() else out.sum() * 0
    ),
    "selected share": lambda out, rows, _: (
        out.mean() + each_loss(out, rows)[rows % 3 > 0].mean() * (rows % 3 > 0).double().mean()
    ),
    "three terms": lambda out, rows, model: (
        cross_entropy(out, MASKED[rows])
        + 0.3 * mse_loss(out, INPUTS[rows, :3])
        + 0.01 * sum(each.square().sum() for each in model.parameters())
    ),
    "stacked terms": lambda out, rows, _: torch.stack([cross_entropy(out, MASKED[rows]), out.mean()]).mean(),
    "loop over samples": lambda out, rows, _: (
        sum(its[: 1 + row % 3].square().mean() for its, row in zip(out, rows, strict=True)) / len(rows)
    ),
    "marked sum and mean": lambda out, rows, _: mark_loss(each_loss(out, rows).sum(), "sum") + out.mean(),
    "marked function": lambda out, rows, _: mark_loss(
        checkpoint(cross_entropy, out, MASKED[rows], use_reentrant=True), MASK[rows].sum()
    ),
}


@pytest.mark.slow_except("*-False", "tokens-True")
@pytest.mark.parametrize("has_sampler", [False, True])
@pytest.mark.parametrize("name", LOSSES)
def test_accumulated_losses_give_one_machines_update(name, has_sampler):
    fast, slower = assert_like_one_process(with_loss(LOSSES[name]), has_sampler=has_sampler)
    assert len(fast.drawn) > len(slower.drawn)


@pytest.mark.parametrize(
    "loss_of",
    [
        lambda out, rows, _: cross_entropy(out, LABELS[rows], reduction="sum"),
        lambda out, rows, _: each_loss(out, rows).sum() / 8,
        lambda out, rows, _: out.square().sum(0).mean(),
        lambda out, rows, _: out.mean() + (1 + int(rows[0]) // 16) * out.square().sum() / 1000,
        lambda out, rows, _: each_loss(out, rows).mean() * len(rows),
        lambda out, rows, _: cross_entropy(out, LABELS[rows]) * len(rows),
        lambda out, rows, _: sum(each.square().mean() for each in out),
    ],
)
def test_a_sum_gets_its_remedy_also_on_equal_ranks(loss_of):
    with pytest.raises(UsageError, match=r'mark_loss\(loss, "sum"\)'):
        run(with_loss(loss_of), slowness=(1, 1))
    with pytest.warns(UserWarning, match="mark_loss"):
        run(with_loss(loss_of), has_sampler=True)


@pytest.mark.parametrize("divisor", [1, 16])
def test_a_sum_gets_its_remedy_if_the_parts_never_differ(divisor):
    equal_parts = {"loader": lambda: DataLoader(ROWS[:72], 12), "algorithm": "lasgd"}
    with pytest.warns(UserWarning, match=r'mark_loss\(loss, "sum"\)'):
        run(with_loss(lambda out, rows, _: each_loss(out, rows).sum() / divisor), **equal_parts)
    for name in ("three terms", "sum over its length", "loop over samples"):
        run(with_loss(LOSSES[name]), **equal_parts)


def test_a_loss_that_hides_its_reduction_is_refused():
    loop = with_loss(lambda out, rows, _: checkpoint(cross_entropy, out, LABELS[rows], use_reentrant=True))
    with pytest.raises(UsageError, match=r"CheckpointFunction.*mark_loss"):
        run(loop)


def test_a_squared_norm_of_the_weights_is_not_refused():
    loop = with_loss(lambda out, _, model: out.mean() + model[0].weight.norm() ** 2)
    with pytest.warns(UserWarning, match="Pow.*mark_loss"):
        assert_like_one_process(loop)


def test_micro_batches_that_the_script_cuts_itself_keep_their_weights():
    def loop(script):
        for rows in script.loader:
            for chunk in rows.split(4):
                (cross_entropy(script.forward(chunk), LABELS[chunk]) * len(chunk) / len(rows)).backward()
            script.step()

    assert_like_one_process(loop)


def test_gradients_that_the_script_sets_itself_need_their_samples():
    def loop(script, *, counts=True):
        weights = list(script.model.parameters())
        for rows in script.loader:
            loss = cross_entropy(script.forward(rows), LABELS[rows])
            for weight, gradient in zip(weights, torch.autograd.grad(loss, weights), strict=True):
                weight.grad = gradient
            script.optimizer.step(**({"num_samples": len(rows)} if counts and script.ranks else {}))

    assert_like_one_process(loop)
    with pytest.raises(UsageError, match=r"do not come from backward.*num_samples"):
        run(lambda script: loop(script, counts=False))


def test_a_rank_that_skips_the_end_of_a_scaled_step_keeps_its_earlier_gradients():
    def loop(script):
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (8 + script.rank))
        for index, rows in enumerate(script.loader):
            loss = cross_entropy(script.forward(rows), LABELS[rows].masked_fill(rows % 32 > 19, -100))
            if loss.isnan():
                continue
            scaler.scale(loss).backward()
            if index % 2:
                scaler.unscale_(script.optimizer)
                nn.utils.clip_grad_norm_(script.model.parameters(), 0.3)
                scaler.step(script.optimizer)
                scaler.update()
                script.optimizer.zero_grad()

    assert_like_one_process(loop)


@pytest.mark.parametrize("accumulation", [1, 2])
def test_the_last_pass_gives_the_gradient_of_the_whole_batch(accumulation):
    def loop(script):
        script.norms = []
        for index, rows in enumerate(script.loader):
            cross_entropy(script.forward(rows), MASKED[rows]).backward()
            if (index + 1) % accumulation == 0:
                nn.utils.clip_grad_value_(script.model.parameters(), 0.05)
                script.norms.append(nn.utils.clip_grad_norm_(script.model.parameters(), 0.1).item())
                script.step()

    loop(alone := Script(None))
    for script in assert_like_one_process(loop):
        assert script.norms == pytest.approx(alone.norms, abs=1e-10)


def clip_and_edit(weights):
    nn.utils.clip_grad_norm_(weights, 0.1)
    weights[0].grad.zero_()
    weights[2].grad.mul_(30).add_(0.01)


@pytest.mark.parametrize("clips_every_pass", [False, True])
@pytest.mark.parametrize(
    "edit",
    [
        clip_and_edit,
        lambda weights: nn.utils.clip_grad_norm_(weights, 0.1),
        lambda weights: nn.utils.clip_grad_norm_(weights[:2], 0.1, norm_type=1),
        lambda weights: nn.utils.clip_grad_value_(weights, 0.05),
    ],
)
def test_clipping_after_any_pass_and_later_edits_are_those_of_one_machine(edit, clips_every_pass):
    def loop(script):
        for index, rows in enumerate(script.loader):
            cross_entropy(script.forward(rows), MASKED[rows]).backward()
            is_last = index in (2, 4, 5)
            if is_last or clips_every_pass:
                edit(list(script.model.parameters()))
            if is_last:
                script.step()

    with warnings.catch_warnings(action="error"):
        assert_like_one_process(loop)


def test_a_finite_gradient_whose_norm_overflows_is_clipped_to_zero_as_on_one_machine():
    def loop(script):
        for index, rows in enumerate(script.loader):
            logits = script.forward(rows)
            logits.register_hook(lambda gradient, index=index: gradient * (1e200 if index == 3 else 1.0))
            cross_entropy(logits, LABELS[rows]).backward()
            nn.utils.clip_grad_norm_(script.model.parameters(), 0.1)
            script.step()

    assert_like_one_process(loop)


def test_a_norm_that_only_one_rank_logs_changes_nothing():
    def loop(script):
        for index, rows in enumerate(script.loader):
            cross_entropy(script.forward(rows), MASKED[rows]).backward()
            if script.rank == 0:
                nn.utils.clip_grad_norm_(script.model.parameters(), math.inf)
            if index % 2:
                script.step()

    assert_like_one_process(loop)


def test_a_term_that_only_some_ranks_have_is_refused_unless_all_are_means_over_the_rows():
    def with_term(term_of, mark=lambda loss, _: loss):
        def loss_of(out, rows, _):
            loss, is_chosen = cross_entropy(out, LABELS[rows]), rows % 16 < 3
            return mark(
                loss + term_of(each_loss(out, rows), is_chosen) if is_chosen.any() else loss, len(rows)
            )

        return with_loss(loss_of)

    assert_like_one_process(with_term(lambda losses, is_chosen: (losses * is_chosen).mean()))
    with pytest.raises(UsageError, match=r"different terms.*mark_loss"):
        run(with_term(lambda losses, is_chosen: losses[is_chosen].mean()))
    run(with_term(lambda losses, is_chosen: losses[is_chosen].mean(), mark_loss))


@pytest.mark.parametrize("layer", [nn.Embedding, nn.EmbeddingBag])
def test_an_embedding_with_a_norm_limit_ends_as_on_one_machine(layer):
    def train(ranks):
        torch.manual_seed(0)
        model = layer(40, 3, max_norm=1.0).double()
        optimizer = torch.optim.SGD(model.parameters(), 2.0, momentum=0.9)
        loader = DataLoader(ROWS, 16)
        if ranks is not None:
            optimizer = DistributedOptimizer(optimizer, model, "auto", communicator=ranks)
            loader = optimizer.prepare(loader)
        for rows in loader:
            optimizer.zero_grad()
            cross_entropy(model(rows[:, None] % 37).flatten(1), LABELS[rows]).backward()
            optimizer.step()
        return model.weight.detach().clone()

    torch.testing.assert_close(SimulatedCluster(3).run(train), [train(None)] * 3, rtol=0, atol=1e-10)


def test_the_first_step_of_a_regression_clips_the_gradient_of_the_whole_batch():
    def loop(script):
        for rows in script.loader:
            mse_loss(script.forward(rows), INPUTS[rows, :3]).backward()
            nn.utils.clip_grad_value_(script.model.parameters(), 0.05)
            script.step()

    assert_like_one_process(loop)


def test_a_loop_that_marks_its_passes_clips_the_whole_gradient_in_its_first_and_in_short_steps():
    def loop(script):
        for index, rows in enumerate(script.loader):
            is_last = index in (2, 4, 5)
            with nullcontext() if is_last or script.ranks is None else script.optimizer.no_sync():
                cross_entropy(script.forward(rows), MASKED[rows]).backward()
            if is_last:
                nn.utils.clip_grad_value_(script.model.parameters(), 0.05)
                script.step()

    assert_like_one_process(loop)


def test_the_ranks_get_the_whole_gradient_again_after_one_has_skipped_a_step():
    def loop(script):
        script.norms = []
        for index, rows in enumerate(script.loader):
            script.optimizer.zero_grad()
            cross_entropy(script.forward(rows), LABELS[rows]).backward()
            script.norms.append(script.model[0].weight.grad.norm().item())
            if (script.rank, index) != (1, 2):
                script.step()

    first, second = run(loop)
    assert first.norms == second.norms


@pytest.mark.parametrize("context", [nullcontext, "no_sync"])
def test_a_saliency_map_on_rank_0_changes_nothing(context):
    def loop(script):
        for index, rows in enumerate(script.loader):
            script.optimizer.zero_grad()
            cross_entropy(script.forward(rows), MASKED[rows]).backward()
            nn.utils.clip_grad_norm_(script.model.parameters(), 0.1)
            script.step()
            if script.rank == 0 and index == 2:
                with script.optimizer.no_sync() if context == "no_sync" and script.ranks else nullcontext():
                    script.model(INPUTS[:1].clone().requires_grad_()).max().backward()

    assert_like_one_process(loop)


def test_gradients_leave_before_the_last_pass_ends():
    def loop(script):
        stats, script.have_sent = script.optimizer.algorithm.stats, []
        for rows in script.loader:
            before = stats.messages
            inputs = INPUTS[rows].requires_grad_()
            hidden = inputs.sin()  # Its gradient is computed after those of all parameters.
            inputs.register_hook(lambda _, before=before: script.have_sent.append(stats.messages > before))
            cross_entropy(script.model(hidden), LABELS[rows]).backward()
            script.step()

    assert [script.have_sent for script in run(loop)] == [[True] * 6] * 2


def test_an_overflow_in_one_part_skips_the_step_as_on_one_machine():
    def loop(script):
        scaler = torch.amp.GradScaler("cpu")
        for rows in script.loader:
            script.optimizer.zero_grad()
            logits = script.forward(rows)
            logits.register_hook(lambda gradient, rows=rows: gradient / (rows != 32)[:, None])
            scaler.scale(cross_entropy(logits, LABELS[rows])).backward()
            scaler.unscale_(script.optimizer)
            nn.utils.clip_grad_norm_(script.model.parameters(), 0.3)
            scaler.step(script.optimizer)
            scaler.update()

    with warnings.catch_warnings(action="error"):
        assert_like_one_process(loop)


@pytest.mark.parametrize("how", ["not finite", "infinite", "error", "further pass"])
def test_a_mean_that_one_rank_gives_up_leaves_the_others_their_own_gradients(how):
    """The result must be that of a loop whose passes never average."""

    def fail(_):
        raise MemoryError

    def train(script, context):
        for index, rows in enumerate(script.loader):
            now = how if (script.rank, index) == (1, 2) else ""
            script.optimizer.zero_grad()
            logits = script.forward(rows) * (math.nan if now == "not finite" else 1.0)
            if now == "error":
                logits.register_hook(fail)
            if now == "infinite":
                hook = script.model[2].bias.register_hook(lambda gradient: gradient + math.inf)
            loss = cross_entropy(logits, LABELS[rows])
            try:
                with context():
                    loss.backward()
                    if now == "further pass":
                        cross_entropy(script.model(-INPUTS[rows]), LABELS[rows]).backward()
            except MemoryError:
                continue
            if now == "infinite":
                hook.remove()
            elif loss.isfinite():
                nn.utils.clip_grad_norm_(script.model.parameters(), 0.1)
                script.step()

    expected, _ = run(lambda script: train(script, script.optimizer.no_sync))
    for script in run(lambda script: train(script, nullcontext)):
        torch.testing.assert_close(script.model.state_dict(), expected.model.state_dict(), rtol=0, atol=1e-10)


def test_a_script_that_reads_ahead_keeps_its_weights_and_its_count():
    scripts = assert_like_one_process(lambda script: script.train(reading_ahead(script.loader, 2)))
    assert scripts[0].optimizer.global_samples == len(ROWS)


def test_reading_ahead_with_a_loss_that_hides_its_rows_gets_a_remedy():
    def loop(script):
        for rows in reading_ahead(script.loader, 1):
            LOSSES["weighted features"](script.forward(rows), rows, None).backward()
            script.step()

    with pytest.raises(UsageError, match=r"reading batches ahead.*mark_loss"):
        run(loop)


LOADERS = {
    "own generator": lambda: DataLoader(ROWS, 16, shuffle=True, generator=torch.Generator().manual_seed(5)),
    "lists of indices": lambda: DataLoader(
        torch.tensor(ROWS), None, sampler=BatchSampler(RandomSampler(ROWS), 16, drop_last=False)
    ),
    "processes": lambda: DataLoader(ROWS, 16, shuffle=True, num_workers=1, persistent_workers=True),
}


@pytest.mark.slow_except("own generator", "lists of indices")
@pytest.mark.parametrize("name", LOADERS)
def test_all_ranks_draw_the_order_of_rank_0(name):
    def loop(script):
        torch.manual_seed(script.rank)
        for _ in range(2):
            script.train()

    assert_like_one_process(loop, LOADERS[name])


def test_one_rank_may_look_at_batches_anywhere_and_an_evaluation_gets_them_whole():
    def look(script):
        if script.rank == 0:
            list(islice(script.loader, 3))

    def loop(script):
        for _ in range(2):
            look(script)
            for rows in script.loader:
                look(script)
                script.train([rows])
        with script.optimizer.consensus():
            assert sorted(torch.cat(list(script.loader)).tolist()) == list(ROWS)

    first, second = run(loop, lambda: DataLoader(ROWS, 16, shuffle=True))
    assert sorted(first.drawn + second.drawn) == sorted([*ROWS, *ROWS])
    assert first.optimizer.global_samples == 2 * len(ROWS)
    assert first.scheduler.last_epoch == second.scheduler.last_epoch == 12


@pytest.mark.slow_except("*-False-*0")
@pytest.mark.parametrize(
    "keywords", [{}, {"algorithm": "auto"}, {"compression": "4bit"}, STREAMING, {"algorithm": "lasgd"}]
)
@pytest.mark.parametrize("after_backward", [False, True])
@pytest.mark.parametrize(
    ("has_sampler", "ahead"), [(False, (0, 0)), (False, (1, 1)), (True, (0, 0)), (True, (1, 3))]
)
def test_skipped_steps_leave_the_same_weights_data_and_schedule(has_sampler, ahead, after_backward, keywords):
    def loop(script):
        for epoch in range(3):
            for index, rows in enumerate(reading_ahead(script.loader, ahead[script.rank])):
                script.optimizer.zero_grad()
                loss = cross_entropy(script.forward(rows), LABELS[rows])
                skips = script.rank == epoch % 2 and index in ((0, 3), (2,), (3, 4, 5))[epoch]
                if after_backward or not skips:
                    loss.backward()
                if not skips:
                    nn.utils.clip_grad_norm_(script.model.parameters(), 0.1)
                    script.step()

    first, second = run(loop, has_sampler=has_sampler, **keywords)
    assert sorted(first.drawn + second.drawn) == sorted(3 * [*ROWS])
    assert first.scheduler.last_epoch == second.scheduler.last_epoch == 18
    if first.optimizer.algorithm.replicas_are_identical:
        torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("has_sampler", [False, True])
@pytest.mark.parametrize("looks", [False, True])
def test_rank_0_does_not_wait_for_ranks_that_wait_for_it_or_are_late(has_sampler, looks):
    def loop(script):
        if script.ranks is not None and looks:
            script.rank or next(iter(script.loader))
            script.ranks.barrier()
        elif script.ranks is not None:
            script.ranks.clock.sleep(60 * script.rank)
        script.train()

    assert_like_one_process(loop, has_sampler=has_sampler)


class RandomItems:
    def __len__(self):
        return 64

    def __getitem__(self, _):
        return torch.randint(1 << 40, ())


class RandomStream(IterableDataset):
    def __iter__(self):
        return map(RandomItems().__getitem__, range(64))


@pytest.mark.parametrize(("data", "num_workers"), [(RandomStream, 0), (RandomItems, 0), slow(RandomItems, 1)])
def test_random_samples_differ_between_ranks_and_epochs(data, num_workers):
    seen = set()

    def loop(script):
        for numbers in chain(*[script.loader] * 3):
            seen.update(numbers.tolist())
            torch.rand(1)
            script.train([numbers % len(ROWS)])

    run(loop, lambda: DataLoader(data(), 16, num_workers=num_workers))
    assert len(seen) >= 3 * 64 - 8  # Only the first batch shows that the samples are random.


def test_a_worker_init_fn_that_is_set_after_prepare_leaves_each_rank_its_own_random_samples():
    seen = set()

    def loop(script):
        script.loader.worker_init_fn = abs
        for numbers in script.loader:
            seen.update(numbers.tolist())
            script.train([numbers % len(ROWS)])

    run(loop, lambda: DataLoader(RandomItems(), 16, num_workers=1))
    assert len(seen) == 64


class ShiftableStream(IterableDataset):
    shift = 0

    def __iter__(self):
        return ((row + self.shift) % len(ROWS) for row in ROWS)


def shift_stream(_):
    get_worker_info().dataset.shift = 5


def collate_halves(rows):
    return torch.tensor(rows) // 2


def test_a_stream_is_read_with_the_attributes_that_are_set_after_prepare():
    def loop(script):
        script.loader.worker_init_fn = shift_stream
        script.loader.collate_fn = collate_halves
        script.train()

    assert_like_one_process(loop, lambda: DataLoader(ShiftableStream(), 16, num_workers=1))


def test_a_stream_whose_ranks_set_different_num_workers_after_prepare_is_refused():
    def loop(script):
        script.loader.num_workers = 1 + script.rank
        script.train()

    with pytest.raises(UsageError, match="the same num_workers"):
        run(loop, lambda: DataLoader(ShiftableStream(), 16, num_workers=1))


@pytest.mark.parametrize("num_steps", [12, 14])
def test_a_rank_whose_own_count_of_steps_lags_ends_with_the_same_weights(num_steps):
    def loop(script):
        batches = enumerate(chain(*[script.loader] * 4))
        script.train(
            islice((rows for index, rows in batches if not (script.rank and 2 < index < 7)), num_steps)
        )

    first, second = run(loop)
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("batches", "cause"),
    [
        (lambda loader: (rows for rows in loader if len(rows) == 16), "not taken a step"),
        (lambda loader: (rows for rows in chain(*[loader] * 4) if len(rows) > 4), "every batch of size"),
    ],
)
def test_a_loop_that_tests_the_size_of_its_parts_is_refused(batches, cause):
    with pytest.raises(UsageError, match=f"{cause}.*drop_last=True"):
        run(lambda script: script.train(batches(script.loader)))


@pytest.mark.parametrize(
    ("skips", "cause"),
    [
        (lambda index, rows: len(rows) == 3, "every batch of size 3"),
        (lambda index, rows: index > 6, "most of its batches"),
    ],
)
def test_a_rank_that_keeps_losing_its_parts_is_refused(skips, cause):
    def loop(script):
        # Every second batch is larger, and so is the slow rank's part of it.
        for index, rows in enumerate(script.loader):
            if not (script.rank and skips(index, rows)):
                script.train([rows])

    batches = [list(ROWS[: (16, 32)[index % 2]]) for index in range(30)]
    with pytest.raises(UsageError, match=cause):
        run(loop, lambda: DataLoader(ROWS, batch_sampler=batches))


def test_a_loop_that_does_not_use_the_prepared_loader_is_told():
    with pytest.warns(UserWarning, match="without the loader"):
        run(lambda script: script.train(script.loader.original))


def test_passes_without_a_step_that_lose_nothing_are_accepted():
    def loop(script):
        with script.optimizer.consensus():
            assert sum(map(len, script.loader)) == len(ROWS)
        for rows in script.loader:  # This accumulates over more than an epoch.
            script.forward(rows).mean().backward()
        script.optimizer.finish()
        script.train()

    run(loop)


def test_a_rank_that_waits_in_a_call_while_the_others_train_is_refused():
    def loop(script):
        for index, rows in enumerate(chain(*[script.loader] * 3)):
            script.train([rows])
            if index == 9 + script.rank:
                script.optimizer.finish()

    with pytest.raises(CoordinationError, match=r"rank 0 has waited .* after the same batch"):
        run(loop)


def test_a_plateau_scheduler_gets_the_loss_of_all_ranks():
    def loop(script):
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(script.optimizer)
        loader, prepared = script.optimizer.prepare(DataLoader(ROWS, 16), plateau)
        script.train(loader)
        prepared.step(sum(script.drawn) / len(script.drawn))
        assert isinstance(prepared, type(plateau))
        assert prepared.best == pytest.approx(sum(ROWS) / len(ROWS))

    run(loop)


def test_a_count_of_accumulated_batches_that_a_skip_has_shifted_is_named():
    def loop(script):
        count = 0
        for index, rows in enumerate(chain(*[script.loader] * 4)):
            if (index, script.rank) == (2, 1):
                continue
            script.forward(rows).mean().backward()
            if (count := count + 1) % 2 == 0:
                script.step()

    with pytest.raises(CoordinationError, match="enumerate"):
        run(loop)


def test_an_evaluation_that_a_skip_has_shifted_brings_the_ranks_level_again():
    def loop(script):
        count = 0
        for index, rows in enumerate(chain(*[script.loader] * 3)):
            if (index, script.rank) == (7, 1):
                continue
            script.train([rows])
            if (count := count + 1) % 5 == 0:
                script.optimizer.finish()

    first, second = run(loop)
    assert 3 * len(ROWS) - len(first.drawn) - len(second.drawn) <= 16  # One machine skips a batch too.
    assert first.scheduler.last_epoch == second.scheduler.last_epoch == 18
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=1e-12)


@pytest.mark.parametrize(("batch_size", "parts"), [(16, [8, 8]), (64, [48, 16])])
def test_batch_norm_gets_no_tiny_part(batch_size, parts):
    def body(ranks):
        model = nn.BatchNorm1d(4)
        optimizer = DistributedOptimizer(
            torch.optim.SGD(model.parameters()), model, "allreduce", communicator=ranks
        )
        for inputs in optimizer.prepare(DataLoader(torch.ones(4 * batch_size, 4), batch_size)):
            ranks.clock.sleep((1, 9)[ranks.rank] * len(inputs))
            model(inputs).mean().backward()
            optimizer.step()
        optimizer.finish()
        return len(inputs)

    assert SimulatedCluster(2).run(body) == parts


@pytest.mark.filterwarnings("ignore:the optimizer trains a tensor")
@pytest.mark.parametrize("is_trainer", [False, True])
def test_weights_outside_the_model_are_refused(is_trainer):
    def body(ranks):
        model, temperature = nn.Linear(1, 1), nn.Parameter(torch.ones(()))
        plain = torch.optim.SGD([*model.parameters(), temperature])
        optimizer = DistributedOptimizer(
            plain, model, "allreduce", divide_batches=is_trainer, communicator=ranks
        )

        if is_trainer:
            divider = optimizer.batches.divide_micro_batches(2)
        else:
            batches = iter(optimizer.prepare(DataLoader(ROWS, 16)))

        def step(factor):
            if is_trainer:
                divider.accumulate(2, lambda _: (model(torch.ones(1)) * factor).mean().backward())
            else:
                (model(next(batches)[:, None].float()) * factor).mean().backward()
            optimizer.step()

        step(1.0)  # Weights without a gradient are harmless.
        with pytest.raises(UsageError, match=r"outside the model.*ModuleList"):
            step(temperature)

    SimulatedCluster(2).run(body)


def test_unequal_shards_keep_clipping_the_mean_gradient():
    def train(ranks):
        torch.manual_seed(0)
        model = nn.Linear(4, 3).double()
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        if ranks is not None:
            optimizer = DistributedOptimizer(optimizer, model, "allreduce", communicator=ranks)
        for index, batch in enumerate(torch.arange(48).split(16)):
            rows = batch if ranks is None else batch.split([12, 4])[ranks.rank]
            optimizer.zero_grad()
            cross_entropy(model(INPUTS[rows]), LABELS[rows]).backward()
            if index:  # The first step shows that the ranks' sizes differ.
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step(**({} if ranks is None else {"num_samples": len(rows)}))
        return model.state_dict()

    torch.testing.assert_close(SimulatedCluster(2).run(train), [train(None)] * 2)


def test_a_sampler_in_place_of_the_data_set_draws_the_indices():
    def body(ranks):
        model = nn.Linear(1, 1)
        plain = torch.optim.SGD(model.parameters())
        optimizer = DistributedOptimizer(plain, model, "allreduce", divide_batches=True, communicator=ranks)
        weighted = WeightedRandomSampler(MASK.double(), int(MASK.sum()), replacement=False)
        return list(chain(*DividedBatchSampler(weighted, 16, optimizer)))

    assert set(chain(*SimulatedCluster(2).run(body))) == set(MASK.nonzero().flatten().tolist())


@pytest.mark.parametrize(
    ("loader", "remedy"),
    [
        (lambda _: [INPUTS], "pass the DataLoader"),
        (lambda _: DataLoader(ROWS, None), "yield single samples"),
        (lambda _: DataLoader(ROWS, 1), "raise batch_size from 1 to 2"),
        (lambda rank: DataLoader(ROWS, 8, sampler=DistributedSampler(ROWS, 2, rank)), "shuffle=True"),
        (lambda rank: DataLoader(ROWS, 8 + rank), "the batch size differs"),
        (lambda rank: DataLoader(ROWS[rank::2], 8), "the training data differs"),
        (lambda rank: DataLoader(ROWS, 8, sampler=ROWS[rank::2]), "draw different batches"),
    ],
)
def test_a_loader_that_is_not_one_machines_gets_a_remedy_on_all_ranks(loader, remedy):
    def body(ranks):
        with pytest.raises(ValueError, match=remedy):
            Script(ranks, lambda: loader(ranks.rank)).train()

    SimulatedCluster(2).run(body)
