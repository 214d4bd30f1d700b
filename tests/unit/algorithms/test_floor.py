"""The outer step adds the plain mean while the weights keep their direction or barely move."""

import pytest
import torch

from pushreduce.algorithms.streaming.whitening import Floor

FIRST, OTHER = torch.randn(2, 1000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


@pytest.mark.parametrize(
    ("second", "size", "expected"),
    [
        (FIRST, 1e-2, 2),
        (-FIRST, 1e-2, 0),
        (FIRST + OTHER, 1e-2, 0),
        (-FIRST, 1e-7, 2),
        (OTHER, 4 * 3.5e-5 / 3**0.5, 1),
    ],
)
def test_the_floor_follows_the_angle_and_the_size_of_the_changes(second, size, expected):
    floor = Floor(2.0)
    assert floor.after(1e-2 * FIRST, 1.0, 4) == 1.5
    assert floor.after(size * second, 1.0, 4) == pytest.approx(expected, abs=0.1)


def test_rows_that_have_not_changed_do_not_make_a_change_small():
    floor, rare = Floor(2.0), FIRST * (torch.arange(1000) < 5)
    floor.previous = torch.empty(0)
    assert floor.after(1e-2 * rare, 1.0, 4) < 0.01
    assert floor.after(0 * rare, 1.0, 4).isfinite()


@pytest.mark.parametrize("previous", [None, torch.empty(0), FIRST / FIRST.norm()])
def test_a_saved_floor_has_one_shape_and_continues_exactly(previous):
    floor, loaded = Floor(2.0), Floor(2.0)
    floor.previous = previous
    state = floor.saved(len(FIRST), FIRST.dtype)
    assert state.shape == loaded.saved(len(FIRST), FIRST.dtype).shape
    loaded.load(state)
    assert loaded.after(1e-2 * FIRST, 1.0, 4) == floor.after(1e-2 * FIRST, 1.0, 4)
