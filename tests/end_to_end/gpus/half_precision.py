"""Starts an average in bfloat16, for the programs of this folder."""

import torch

from pushreduce.communication.interface.wire_format import HalfPrecision


def average_in_bfloat16(communicator, buffer, name):
    """Returns a handle whose result is a new tensor. `buffer` keeps the residual."""
    out = torch.empty_like(buffer, dtype=torch.bfloat16)
    return communicator.average_compressed_async(buffer, name, HalfPrecision(torch.bfloat16), out=out)
