"""Fuzzes the messages between hosts. Each is refused as a whole, or is safe to use."""

import math
from contextlib import suppress

import msgspec
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from pushreduce.algorithms.streaming.algorithm import gain_of
from pushreduce.algorithms.worker.membership import screening
from pushreduce.algorithms.worker.membership.ledger import Claim, Header, Ledger, Version, elect
from pushreduce.algorithms.worker.membership.members import Replay
from pushreduce.algorithms.worker.membership.recovery.transfers import Change, Download, Position, Record
from pushreduce.algorithms.worker.membership.report import Report
from pushreduce.algorithms.worker.membership.roster import Membership, Status
from pushreduce.algorithms.worker.membership.shared_model import SharedModel
from pushreduce.communication.encrypted.messages import Card, Frame, Hello, MeshMessage, Neighbour
from pushreduce.communication.interface.peer_messages import BadMessageError, decode, encode
from pushreduce.compression.formats import format_named

VERSION, PLACE = Version("a 1 7", 80, 2, 64, "a 1"), ("10.0.0.1", 29600)
LEDGER = Ledger(VERSION, 8, 14, {"a": [10, 12], "b": [11], "": [13]}, ["x", "y"], [40, 40], 1.0, {"a": 40})
HEADER = Header(
    "x",
    2,
    16,
    8,
    [10],
    8,
    1,
    5,
    [12],
    0.1,
    80.0,
    change_size=0.5,
    joining={"c": "z"},
    link_times=(0.1, 0.1, 9),
)
MEMBERSHIP = Membership(1, "a 1", ("a", "b"))
STATUS = Status(
    "x",
    "x",
    "a 1",
    False,
    ("b", "c"),
    ("d",),
    False,
    frozenset("b"),
    ("a",),
    MEMBERSHIP,
    False,
    False,
    MEMBERSHIP,
    "",
)
RECORD = Record(
    Position("a 1 8", 8), Change(0, 4, 1.0, 2, 0.0, 2, [bytes(160)] * 2), bytes(48), b"1234", LEDGER
)


def use_header(header):
    headers = {"a": header, "b": HEADER._replace(label="y")}
    screening.find_drifted([header, HEADER])
    screening.find_huge([header, HEADER])
    samples = [header.num_samples, HEADER.num_samples]
    assert math.isfinite(gain_of(samples, [header.num_steps, HEADER.num_steps], max(samples)).factor)
    if header.num_batches < 1000:  # More only take longer.
        Report().count(after := LEDGER.after("a 1", headers), headers)
        batches = [each for own in after.assigned.values() for each in own]
        assert len(batches) == len(set(batches))


def use_record(record):
    def replay(change, _):
        wire_format, zeros = format_named("4bit:hadamard"), torch.zeros(2, 512)
        Replay(change.num_hosts, change.messages).average_compressed_async(
            zeros[0], "", wire_format, out=zeros[1]
        )

    model = SharedModel(torch.zeros(8), torch.zeros(8).bfloat16(), LEDGER)
    with suppress(BadMessageError):
        Download(model, b"0000", replay)._take(record)
    Download(model, b"0000", replay)._take(record._replace(change=None))
    Report().count(model.ledger.after("a 1", {"a": HEADER}), {"a": HEADER})


CASES = {
    "hello": (
        Hello("1", "control", "a", "x", PLACE, "x", {"seed": "0"}, True),
        lambda each: each.label.encode("ascii"),
    ),
    "card": (
        Frame("a", "b", Card(1, {"b": Neighbour("1", PLACE, PLACE)}, ("c",), ("t",), ("u",), b"s")),
        encode,
    ),
    "part": (Frame("a", "b", MeshMessage("a 1", 3, b"data")), encode),
    "status": (STATUS, lambda each: (each.precedence, each.next and each.next.hosts[0])),
    "claim": (
        Claim(VERSION, VERSION, True, False),
        lambda each: elect({0: each, 1: Claim(VERSION, None, True, False)}),
    ),
    "header": (HEADER, use_header),
    "record": (RECORD, use_record),
}
LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.integers(0, 20),
    st.floats(),
    st.text(),
    st.binary(),
)
VALUES = st.recursive(
    LEAVES, lambda inner: st.lists(inner) | st.dictionaries(st.text("abc"), inner), max_leaves=4
)


def with_one_value_replaced(value, draw):
    if not (value and isinstance(value, list | dict)) or draw(st.integers(0, 15)) == 15:
        return draw(VALUES)
    key = draw(st.sampled_from(list(value) if isinstance(value, dict) else range(len(value))))
    value[key] = with_one_value_replaced(value[key], draw)
    return value


@pytest.mark.parametrize("case", CASES)
@settings(derandomize=True, deadline=None)
@given(st.data())
def test_a_damaged_message_is_refused_or_safe(case, data):
    message, use = CASES[case]
    sent = encode(message)
    decode(sent, type(message))
    first = data.draw(st.integers(0, len(sent)))
    spliced = sent[:first] + data.draw(st.binary(max_size=5)) + sent[first + data.draw(st.integers(0, 5)) :]
    for each in (spliced, encode(with_one_value_replaced(msgspec.msgpack.decode(sent), data.draw))):
        with suppress(BadMessageError):
            use(decode(each, type(message)))


@pytest.mark.parametrize(
    "data",
    [b"\x91" * 10**6, b"\xdd\xff\xff\xff\xff", b"\x91\xdb\xff\xff\xff\xff", b"\x91\xa1\xff"],
    ids=range(4),
)
@pytest.mark.parametrize("kind", [Frame, Hello, Header, Record], ids=lambda each: each.__name__)
def test_depths_and_lengths_that_are_not_there_cost_nothing(data, kind):
    with pytest.raises(BadMessageError):
        decode(data, kind)


def test_a_label_cannot_control_the_terminal():
    with pytest.raises(BadMessageError):
        decode(encode(Header("\x1b[2J")), Header)
