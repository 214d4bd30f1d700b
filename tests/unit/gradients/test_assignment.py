"""Rows of uneven length are spread over the ranks, and each is still computed once. All times are virtual."""

import random

import pytest
import torch
from divided_training import DividedTraining
from torch import nn

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients.assignment import Assignment
from pushreduce.gradients.passes import DividedPasses
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.rows import Layout
from pushreduce.gradients.splitting.split import Reduction, Split

SECONDS_PER_TOKEN = 0.01


def balanced(num_rows, counts, sizes):
    assignment = Assignment(num_rows, counts)
    assignment.balance(sizes)
    return [assignment.rows_of(rank) for rank in range(len(counts))]


def padded_lengths(generator, count):
    """Returns the lengths of micro-batches of two rows, which vary as those of chats do."""
    pairs = [[generator.lognormvariate(0, 0.6) for _ in range(2)] for _ in range(count)]
    return [round(32 * min(max(each), 4)) for each in pairs]


def test_every_row_is_assigned_once_and_each_rank_keeps_its_count():
    generator = random.Random(0)
    for _ in range(200):
        most = generator.choice([1, 2, 8])
        num_rows = [generator.randint(1, most) for _ in range(generator.randint(1, 10))]
        owners = generator.choices(range(5), k=sum(num_rows))
        counts = [owners.count(rank) for rank in range(5)]
        by_rank = balanced(num_rows, counts, padded_lengths(generator, len(num_rows)))
        assert [sum(map(len, each.values())) for each in by_rank] == counts
        for number, count in enumerate(num_rows):
            assert [row for each in by_rank for row in each.get(number, ())] == list(range(count))


def test_a_micro_batch_is_not_split_for_a_small_gain():
    assert balanced([8, 8], [8, 8], [100, 110]) == [{0: range(8)}, {1: range(8)}]
    assert balanced([8, 8], [8, 8], [100, 300])[0] == {0: range(4), 1: range(4)}


def test_a_slow_rank_does_not_get_the_only_long_micro_batch():
    assert 0 in balanced([1] * 8, [7, 1], [130] + [100] * 7)[0]


def train(num_ranks, lengths_of, num_steps, repeats=False):
    """Returns each rank's weights, its tokens in each step, and its measured time for a whole step."""

    def body(communicator):
        model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(model.weight)
        plain = torch.optim.SGD(model.parameters(), lr=1.0)
        training = DividedTraining(model, plain, communicator, 8)
        divider = training.divider
        if repeats:
            divider.repeat_everywhere()
        divided = DividedPasses(divider, [])
        divided.policy = SplitPolicy(divider, Layout(), Split(Layout(), Reduction(), {}), [], "accumulation")
        tokens = []

        def run(row_slice):
            rows = row_slice.inputs()
            tokens[-1] += rows.numel()
            communicator.clock.sleep(SECONDS_PER_TOKEN * rows.numel())
            model(rows).sum().backward()
            return {"sums": rows.sum((1, 2))}

        def compute(batches, step):
            with divided.accumulating(batches, step) as row_slices:
                for row_slice in row_slices:
                    with divided.computing(row_slice) as logged:
                        logged.update(run(row_slice))

        for step in range(num_steps):
            tokens.append(0)
            values = torch.tensor([1.0, 2.0], dtype=torch.float64).view(2, 1, 1)
            batches = [values.expand(2, each, 1) for each in lengths_of(communicator.rank, step)]
            batches = divider.of_rank_0(batches, begins_epoch=False)
            divided.policy.review(batches, None, global_step=step + 1, begins_epoch=False, is_last=False)
            compute(batches, step)
            if of_rank_0 := divided.take_back(batches):
                compute(of_rank_0, step)
            training.update()
        logged_sum = sum(values["sums"].sum() for values in divided.logged.merge().values())
        assert logged_sum == pytest.approx(-model.weight.item())
        training.end()
        return model.weight.item(), tokens, divider.shares.own_speed.seconds_for(divider.batch_size)

    return zip(*SimulatedCluster(num_ranks).run(body), strict=True)


@pytest.mark.parametrize(("num_ranks", "busy_share"), [(2, 0.97), (4, 0.93)])
def test_ranks_stay_busy_and_take_one_machines_steps(num_ranks, busy_share):
    generator = random.Random(0)
    lengths = [padded_lengths(generator, 8) for _ in range(20)]
    weights, tokens, seconds = train(num_ranks, lambda _, step: lengths[step], 20)
    total_length = sum(map(sum, lengths))
    assert weights == pytest.approx([-3 * total_length] * num_ranks)
    assert 2 * total_length / num_ranks >= busy_share * sum(map(max, *tokens, strict=False))
    assert seconds == pytest.approx([SECONDS_PER_TOKEN * 2 * total_length / 20] * num_ranks, rel=0.03)


def test_ranks_that_repeat_a_step_compute_all_of_it():
    weights, tokens, _ = train(2, lambda *_: range(1, 9), 3, repeats=True)
    assert weights == pytest.approx([-3 * 36 * 3] * 2)
    assert tokens == ([72] * 3,) * 2


def test_ranks_that_draw_different_batches_compute_those_of_rank_0(capfd):
    weights, _, _ = train(2, lambda rank, _: [10] * 8 if rank else [30, 10] * 4, 4)
    assert weights == pytest.approx([-3 * 160 * 4] * 2)
    assert capfd.readouterr().err.count("the first host sends its own") == 1


@pytest.mark.parametrize(("differing_steps", "num_steps"), [(range(8, 11), 11), ([2], 3), ([3], 5)])
def test_no_update_uses_batches_that_begin_to_differ_late(capfd, differing_steps, num_steps):
    def lengths_of(rank, step):
        return [10] * 8 if rank == 1 and step in differing_steps else [30, 10] * 4

    weights, _, _ = train(2, lengths_of, num_steps)
    assert weights == pytest.approx([-3 * 160 * num_steps] * 2)
    lines = capfd.readouterr().err
    assert lines.count("the first host sends its own") == 1
    assert "before that was noticed" not in lines
