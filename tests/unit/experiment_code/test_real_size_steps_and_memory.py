"""Tests the bookkeeping of the step and memory benchmarks at real model sizes."""

from __future__ import annotations

from math import prod

import pytest
import torch

from experiments.harness.table_files import read_rows, replace_rows
from experiments.real_size import memory, memory_rank, steps
from experiments.real_size.systems import PEERS, algorithm_of, period_of
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.optimizer.keywords import settings_of


def rows_of(system, backend, ratios):
    case = {"model": "resnet50", "hosts": 2, "hosts_per_core": 1, "rate_mbit": 1000, "delay_ms": 0}
    case |= {"system": system, "backend": backend, "num_parameters": 25_557_032, "batch_size": 4}
    return [case | {"step_seconds": 1.1 * ratio, "alone_seconds": 1.1} for ratio in ratios]


def test_a_rerun_replaces_only_its_own_rows(tmp_path):
    path = tmp_path / "steps.csv"
    replace_rows(path, rows_of("lasgd", "mpi", [9.0] * 7), steps.KEY)
    replace_rows(path, rows_of("lasgd", "torch", [1.02, 1.04]), steps.KEY)
    replace_rows(path, rows_of("ddp", "gloo", [1.3] * 5), steps.KEY)
    replace_rows(path, rows_of("lasgd", "mpi", [1.0, 1.1, 1.2, 1.3, 2.0]), steps.KEY)
    table = steps.tables_of(read_rows(path))
    assert (
        "| DDP |  | 1.30 (1.30 to 1.30) |\n| `lasgd` | 1.20 (1.00 to 2.00) | 1.03 (1.02 to 1.04, n = 2) |"
        in table
    )
    assert "takes 1.10 s, which is 1.29 times the 0.86 s" in table


@pytest.mark.parametrize("system", sorted({*steps.SYSTEMS, *memory.SYSTEMS} - PEERS.keys()))
def test_every_default_system_has_valid_settings(system):
    assert settings_of(*algorithm_of(system)) is not None
    periods = {"diloco": period_of("torchft"), "localsgd": 8, "easgd": 4}
    assert period_of(system) == periods.get(system, 1)


def test_the_models_have_their_nominal_sizes():
    millions = {size: round(sum(map(prod, memory.shapes_of(size))) / 1e6) for size in memory.SIZES}
    assert millions == {"20M": 20, "124M": 124, "1B": 1011}


def test_a_case_that_might_exhaust_the_memory_is_refused():
    assert memory.obstacle("lasgd", "1B", "mpi", 22e9) == ""
    assert memory.obstacle("damped-pipesgd", "1B", "mpi", 22e9) == "does not fit"
    assert memory.obstacle("lasgd", "124M", "mpi", 4e9) == "does not fit"


def test_the_memory_table_marks_an_excess():
    case = {"system": "lasgd", "size": "1B", "note": "", "documented_copies": "2.0"}
    rows = [case | {"backend": "mpi", "copies": "2.19"}, case | {"backend": "torch", "copies": "2.21"}]
    assert "| `lasgd` | 2 | 2.19 | **2.21** |" in memory.table_of(rows)


def test_shared_zeros_have_the_memory_of_one_block():
    zeros = memory_rank.shared_zeros(9_000_000)
    assert not zeros.any()
    zeros[5] = 1.0
    assert zeros.nonzero().flatten().tolist() == [5, 5 + 2**22, 5 + 2**23]


def test_shared_weights_and_gradients_are_not_copied():
    tensors = memory_rank.Tensors([[8, 4], [4]], num_own_copies=0)
    model = tensors.new_model()
    tensors.backward(model)
    with tensors.while_wrapping():
        flat = FlatParameters(model.parameters())
    assert flat.buffers[0] is tensors._flat
    assert model[0].grad.data_ptr() == tensors._gradients.data_ptr()
    assert torch.equal(model[1].grad, torch.zeros(4))
