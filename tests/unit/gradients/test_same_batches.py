"""Ranks that draw different samples get those of rank 0, and ranks that only augment them differently send nothing."""

from types import SimpleNamespace

import pytest
import torch
from tokenizers import Encoding
from transformers import BatchEncoding

from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients.same_batches import SameBatches, _encoded
from pushreduce.optimizer.collectives import objects

LABELS = torch.arange(8)
IMAGES = torch.arange(32.0).view(8, 4)


def used_by_rank(batch_of, num_draws=1):
    """Returns each rank's last batch, and the lines that it would print. Every 20th draw begins an epoch."""

    def body(ranks):
        lines = []
        batches = SameBatches(
            coordinator_of(ranks), SimpleNamespace(say=lines.append, note_difference=lines.append)
        )
        for draw in range(num_draws):
            (used,) = batches.of_rank_0([batch_of(ranks.rank, draw)], is_due=draw % 20 == 0)
        batches.close()
        return used, " ".join(lines)

    return zip(*SimulatedCluster(3).run(body), strict=True)


@pytest.mark.parametrize(
    ("batch_of", "num_draws"),
    [
        (lambda rank, _: {"x": IMAGES.roll(rank, 0), "y": LABELS.roll(rank)}, 1),
        (lambda rank, _: [IMAGES.roll(rank, 0), torch.ones(8, dtype=torch.long)], 1),
        (lambda rank, _: IMAGES[rank:], 1),
        (lambda rank, draw: LABELS.roll(rank * (draw >= 6)), 7),
        (lambda rank, draw: LABELS.roll(rank * (draw >= 20)), 23),
        (lambda rank, _: (torch.arange(20_000).view(2, -1) + rank, torch.tensor(1), LABELS[:0]), 1),
    ],
    ids=["order", "no labels", "shape", "later worker", "later epoch", "long rows"],
)
def test_different_samples_are_replaced_by_those_of_rank_0(batch_of, num_draws):
    used, lines = used_by_rank(batch_of, num_draws)
    torch.testing.assert_close(used, (batch_of(0, num_draws - 1),) * 3)
    assert "the first host sends its own" in lines[0]
    assert "before that was noticed" not in lines[0]


def test_each_rank_keeps_its_augmentations_of_the_same_samples():
    used, lines = used_by_rank(lambda rank, _: (IMAGES + rank, LABELS))
    assert torch.equal(used[2][0], IMAGES + 2)
    assert lines[0] == "each host draws its own augmentations"


def test_a_short_batch_of_augmented_samples_is_no_difference():
    def batch_of(rank, draw):
        num_rows = 3 if draw == 18 else 8
        return IMAGES[:num_rows] + rank, LABELS[:num_rows]

    _, lines = used_by_rank(batch_of, 21)
    assert "sends its own" not in lines[0]


def test_files_may_be_in_other_folders():
    _, lines = used_by_rank(lambda rank, _: (IMAGES, [f"/home/{rank}/{index}.png" for index in range(8)]))
    assert not any(lines)


def test_a_batch_that_cannot_be_sent_is_an_error():
    with pytest.raises(UsageError):
        used_by_rank(lambda rank, _: (LABELS + rank, lambda: None))


def test_a_fast_tokenizers_batch_can_be_sent():
    batch = BatchEncoding({"input_ids": torch.tensor([[1, 2]])}, encoding=[Encoding()])
    (received,) = objects.decode(_encoded([batch]))
    assert type(received) is BatchEncoding
    assert received["input_ids"].tolist() == [[1, 2]]
