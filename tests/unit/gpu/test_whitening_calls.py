"""Whitening takes few calls for many small matrices, and none for which CUDA would wait."""

from unittest import mock

import torch

from pushreduce.algorithms.streaming.whitening import whiten, whiten_all
from pushreduce.communication.interface.staging import Staging

CPU = Staging(torch.device("cpu"))


def inverted_shapes(shapes):
    generator = torch.Generator().manual_seed(0)
    matrices = [torch.randn(each, generator=generator).triu(-3) for each in shapes]
    expected = [each.clone() for each in matrices]
    for each in expected:
        whiten(each, torch.zeros_like(each), CPU)
    with mock.patch.object(torch.linalg, "inv_ex", wraps=torch.linalg.inv_ex) as spy:
        whiten_all([(each, torch.zeros_like(each)) for each in matrices], CPU)
    torch.testing.assert_close(matrices, expected)
    return [each.args[0].shape for each in spy.call_args_list]


def test_adapters_are_whitened_together_as_they_are_alone():
    assert len(inverted_shapes([(16, 64), (64, 16)] * 30)) == 2


def test_at_most_16_tall_blocks_are_inverted_at_once():
    assert max(each[:-2].numel() for each in inverted_shapes([(1280, 1280)] + [(32, 64)] * 20)) == 16
