"""Tests that plain data survives the codec, and that a message cannot run code."""

from __future__ import annotations

import enum
import pickle
import sys
from argparse import Namespace
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import msgpack
import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from pushreduce import algorithms
from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.torch_distributed.codec import decode, encode

CONSTRUCTED = []


@dataclass(frozen=True)
class Record:
    name: str
    sizes: tuple[int, ...] = ()

    def __post_init__(self):
        CONSTRUCTED.append(self.name)


@dataclass
class Derived:
    size: int
    later: int = field(init=False)

    def __post_init__(self):
        self.double = 2 * self.size

    @cached_property
    def layer(self):
        return torch.nn.Linear(self.size, 1)


class Pair(NamedTuple):
    first: int
    second: object


class Colour(enum.IntEnum):
    RED = 1


class Arbitrary:
    pass


LEAVES = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text() | st.binary()
NESTED = st.recursive(
    LEAVES,
    lambda inner: (
        st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(LEAVES | st.tuples(LEAVES), inner)
    ),
    max_leaves=12,
)


@given(NESTED)
def test_nested_containers_keep_their_values_and_types(value):
    assert repr(decode(encode(value))) == repr(value)


@pytest.mark.parametrize(
    "value",
    [
        *(2**200, -(2**70), 1 + 2j, range(1, 9, 2), {1, 2}, frozenset({(1, "a")}), "a file name \udcff"),
        *(OrderedDict(b=1, a=2), Counter("aab"), Namespace(rate=0.1), Path("/a/b")),
        *(
            torch.bfloat16,
            torch.Size([2, 3]),
            torch.device("cuda", 1),
            np.float32(0.5),
            np.float64(0.1),
            np.bool_(True),
        ),
        *(Record("a", (1, 2)), Pair(1, Pair(2, [3])), Colour.RED),
    ],
    ids=ascii,
)
def test_other_plain_data(value):
    received = decode(encode(value))
    assert received == value
    assert type(received) is type(value)


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.int64, torch.bool], ids=str)
@pytest.mark.parametrize("shape", [(), (0, 3), (2, 3)])
def test_tensors(dtype, shape):
    tensor = (10 * torch.rand(shape)).to(dtype).t()
    torch.testing.assert_close(decode(encode({"a": tensor}))["a"], tensor, rtol=0, atol=0)


def test_arrays_errors_and_settings():
    array = np.arange(6).reshape(2, 3).T
    np.testing.assert_array_equal(decode(encode(array)), array)
    error = decode(encode(AgreedError("a cause: a remedy")))
    assert (type(error), str(error)) == (AgreedError, "a cause: a remedy")
    settings = [spec.settings() for spec in algorithms.specs().values() if spec.settings]
    assert decode(encode(settings)) == settings


@pytest.mark.parametrize(
    "value",
    [Arbitrary(), print, Record, np.array([None]), np.ma.array([1], mask=[True]), torch.nn.Linear(1, 1)],
    ids=lambda value: type(value).__name__,
)
def test_other_objects_are_refused_by_their_type(value):
    with pytest.raises(UsageError, match=f"cannot send an object of type {type(value).__qualname__}, "):
        encode([value])


def test_a_dataclass_keeps_the_attributes_that_are_not_fields_except_its_caches():
    sent = Derived(3)
    assert sent.layer.in_features == 3
    assert vars(decode(encode(sent))) == {"size": 3, "double": 6}


def test_receiving_calls_no_constructor():
    data = encode(Record("once"))
    assert decode(data).name == "once"
    assert CONSTRUCTED.count("once") == 1


@pytest.mark.parametrize("name", ["builtins:print", "builtins:list", "pathlib:Path", "this:s", "nothing"])
def test_a_message_can_neither_call_a_function_nor_import_a_module(name):
    with pytest.raises(UsageError, match="does not know as plain data"):
        decode(msgpack.packb(msgpack.ExtType(0, encode([name, ["text"]]))))
    assert "this" not in sys.modules


def test_a_pickle_is_not_a_message():
    with pytest.raises(ValueError, match="extra data"):
        decode(pickle.dumps([1, 2]))
