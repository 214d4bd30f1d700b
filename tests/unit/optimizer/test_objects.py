"""The format of torch.distributed's objects under `pushreduce run` carries data, and runs nothing of the sender's."""

import enum
import importlib.util
import pickle
import subprocess
import sys
import threading
from argparse import Namespace
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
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
from pushreduce.communication.torch_distributed import codec
from pushreduce.optimizer.collectives import objects
from pushreduce.optimizer.collectives.objects import decode, encode

unpickled = []


def note():
    unpickled.append(True)


class Noting:
    def __reduce__(self):
        return note, ()


class Freed:
    def __del__(self):
        pass


class Colour(enum.Enum):
    RED = 1

    @classmethod
    def _missing_(cls, value):
        note()


class Access(enum.Flag):
    READ = 1
    WRITE = 2


def instance_of(kind, **attributes):
    return ["instance", 0, f"{kind.__module__}:{kind.__qualname__}", [], attributes]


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
        [defaultdict(Counter, a=Counter("b")), defaultdict(tuple), np.uint8, np.bool_],
        deque([1], 3),
        Batch(ids=Layout(torch.Size([2]), torch.int64, torch.strided)),
        Pair(Score(1.0), Namespace(rate=SimpleNamespace(path=Path("a")))),
        [datetime(2020, 1, 2, 3), date(2020, 1, 2), timedelta(1, 2), Decimal("0.1"), UUID(int=1)],
        np.float64(0.5),
        [Fraction(1, 3), slice(1, None), bytearray(2), np.dtype("int8"), np.float32, Colour.RED, Access(3)],
        {Layout(torch.Size([2]), torch.int64, torch.strided): 1, Path("a"): 2, UUID(int=1): 3, Colour.RED: 4},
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


@pytest.mark.parametrize("value", [Freed(), note, Score, threading.Lock(), torch.Generator()])
def test_the_sender_refuses_anything_else(value):
    with pytest.raises(UsageError, match=r"cannot send \w+, because .*: send plain data"):
        encode(value)


def test_a_refusal_names_the_object_the_path_and_the_way_out():
    with pytest.raises(
        UsageError, match=r"function at Namespace\.scores\['a'\]\[1\]\.value, .*pickle\.dumps"
    ):
        encode(Namespace(scores={"first": 1, "a": Pair(1, Score(note))}))


def test_a_refused_broadcast_takes_place_and_raises_on_both_sides():
    sent = []

    def broadcast(value):
        sent.append(objects._object_to_tensor(None, value, "cpu"))

    with pytest.raises(UsageError, match="cannot send function"):
        objects._raising_afterwards(broadcast, note)
    with pytest.raises(UsageError, match="cannot send function"):
        objects._tensor_to_object(None, *sent[0])


@pytest.mark.parametrize("kind", [Freed, subprocess.Popen, torch.Generator, ValueError, note])
def test_the_receiver_refuses_it_too(kind):
    with pytest.raises(UsageError, match="cannot send"):
        decode(msgpack.packb(instance_of(kind)))


def test_a_pickle_is_not_run():
    with pytest.raises(msgpack.ExtraData):
        decode(pickle.dumps(Noting()))
    assert not unpickled


def test_a_librarys_object_arrives_with_its_shared_and_circular_parts():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))
    model[2].weight = model[0].weight
    model[0].owners = [model]
    copy, normal = decode(encode([model, torch.distributions.Normal(torch.ones(2), 2.0)]))
    torch.testing.assert_close(copy(torch.eye(2)), model(torch.eye(2)))
    assert copy[2].weight is copy[0].weight
    assert copy[0].weight.requires_grad
    assert copy[0].owners[0] is copy
    assert normal.stddev.tolist() == [2.0, 2.0]


def noting(*_):
    note()


class Watched:
    __slots__ = ("__dict__", "slot")
    __new__ = __init__ = __setstate__ = __reduce_ex__ = __setattr__ = __getattribute__ = noting
    __iter__ = __len__ = __index__ = noting
    guarded = property(noting, noting)


def test_rebuilding_runs_no_code_of_the_class():
    received = decode(msgpack.packb(instance_of(Watched, slot=1, guarded=2)))
    assert object.__getattribute__(received, "slot") == 1
    assert object.__getattribute__(received, "__dict__") == {"guarded": 2}
    encode(received)
    assert not unpickled


@pytest.mark.parametrize(
    "node",
    [
        ["bytearray", 1, [instance_of(Watched)], []],
        ["instance", 1, "builtins:list", instance_of(Watched, slot=["same", 7]), {}],
        ["codec", 1, [msgpack.packb(msgpack.ExtType(0, codec.encode([f"{__name__}:Colour", 2])))], []],
    ],
)
def test_a_malformed_message_runs_no_code_either(node):
    with pytest.raises((TypeError, ValueError, KeyError)):
        decode(msgpack.packb(node))
    assert not unpickled


def test_a_key_that_a_library_would_hash_is_refused_on_both_sides():
    with pytest.raises(UsageError, match="Fraction as a key"):
        encode({Pair(1, Fraction(1, 2)): 1})
    with pytest.raises(UsageError, match="Fraction as a key"):
        decode(msgpack.packb(["instance", 1, "builtins:set", [instance_of(Fraction)], {}]))


def test_a_lazy_module_is_not_loaded(tmp_path, monkeypatch):
    (tmp_path / "lazy.py").write_text("raise SystemExit('it must not be run')")
    spec = importlib.util.spec_from_file_location("lazy", tmp_path / "lazy.py")
    module = importlib.util.module_from_spec(spec)
    importlib.util.LazyLoader(spec.loader).exec_module(module)
    monkeypatch.setitem(sys.modules, "lazy", module)
    with pytest.raises(UsageError, match="import that class"):
        decode(msgpack.packb(["instance", 0, "lazy:Kind", [], {}]))
