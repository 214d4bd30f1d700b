"""The format of torch.distributed's objects under `pushreduce run` carries data, and runs nothing of the sender's."""

import pickle
import subprocess
from argparse import Namespace
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from uuid import UUID

import msgpack
import numpy as np
import pytest
import torch
from PIL import Image

from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.collectives.objects import decode, encode

unpickled = []


def note():
    unpickled.append(True)


class Noting:
    def __reduce__(self):
        return note, ()


class Score:
    def __init__(self, value):
        self.value = value

    def __eq__(self, other):
        return vars(self) == vars(other)

    __hash__ = None


class Batch(UserDict):
    pass


class Pair(NamedTuple):
    first: object
    second: object


@dataclass(frozen=True, slots=True)
class Layout:
    shape: torch.Size
    dtype: torch.dtype
    layout: torch.layout


@pytest.mark.parametrize(
    "value",
    [
        [
            None,
            True,
            1,
            1 << 80,
            0.5,
            1j,
            "text",
            b"bytes",
            (1, (2,)),
            {1},
            frozenset("a"),
            {(1, 2): range(3)},
        ],
        OrderedDict(b=1, a=2),
        Counter("aab"),
        defaultdict(list, a=[1]),
        deque([1], 3),
        Batch(ids=Layout(torch.Size([2]), torch.int64, torch.strided)),
        Pair(Score(1.0), Namespace(rate=SimpleNamespace(path=Path("a")))),
        [datetime(2020, 1, 2, 3), date(2020, 1, 2), timedelta(1, 2), Decimal("0.1"), UUID(int=1)],
        np.float64(0.5),
        Image.new("RGB", (2, 3), "red").convert("P"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_an_ordinary_object_arrives_as_it_was(value):
    received = decode(encode(value))
    assert received == value
    assert type(received) is type(value)


def test_tensors_and_arrays_arrive_as_they_were():
    value = {"tensor": torch.arange(6).view(2, 3).t().bfloat16(), "array": np.arange(3.0)}
    torch.testing.assert_close(decode(encode(value)), value)


@pytest.mark.parametrize("value", [Noting(), note, Score, torch.nn.ReLU(), [Pair(1, Noting())]])
def test_the_sender_refuses_anything_else(value):
    with pytest.raises(UsageError, match=r"cannot send \w+, because .*: send plain data"):
        encode(value)


@pytest.mark.parametrize("kind", [Noting, subprocess.Popen, note])
def test_the_receiver_refuses_it_too(kind):
    parts = ["instance", f"{kind.__module__}:{kind.__qualname__}", [], {}]
    with pytest.raises(UsageError, match="cannot send"):
        decode(msgpack.packb(msgpack.ExtType(0, encode(parts))))


def test_a_pickle_is_not_run():
    with pytest.raises(msgpack.ExtraData):
        decode(pickle.dumps(Noting()))
    assert not unpickled
