"""The runner of averages, on a group that is a mock."""

from unittest.mock import Mock

import pytest
import torch

from pushreduce.communication.interface.compressed_average import CompressedAverage
from pushreduce.communication.torch_distributed.operations import Operation, Runner
from pushreduce.compression.formats import format_named


def test_an_error_in_the_early_encoding_is_raised_by_the_run(monkeypatch):
    wire_format = format_named("8bit")
    monkeypatch.setattr(wire_format, "encode_and_leave_errors", Mock(side_effect=MemoryError))
    values, mean = torch.ones(1024), torch.empty(1024)
    average = CompressedAverage(values, "gradients", wire_format, mean, rank=0, size=2)
    operation = Operation("gradients", "compressed average", values, mean, average)
    runner = Runner(Mock(rank=lambda: 0, size=lambda: 2, is_point_to_point=True), make_nccl=Mock())
    runner.begin(operation)
    with pytest.raises(MemoryError):
        runner.run([operation])
