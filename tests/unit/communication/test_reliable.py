"""Two ends of a channel whose route loses and repeats messages."""

import asyncio
import random
from collections import deque
from unittest.mock import Mock

import pytest

from pushreduce.communication.encrypted import reliable
from pushreduce.communication.encrypted.messages import Letter, Receipt


@pytest.mark.parametrize("seed", range(5))
def test_every_message_arrives_once_and_in_order(seed, monkeypatch):
    monkeypatch.setattr(reliable, "WINDOW_BYTES", 200_000)
    generator = random.Random(seed)
    messages = [generator.randbytes(generator.choice([0, 9, 50_000])) for _ in range(200)]
    letters, receipts, received = deque(), deque(), []
    sender = reliable.Channel(letters.append, lambda _: None)
    receiver = reliable.Channel(None, receipts.append)

    async def send_all():
        for each in messages:
            await sender.wait_for_room()
            sender.send("", each)

    async def carry():
        sending = asyncio.create_task(send_all())
        while not sending.done() or letters:
            await asyncio.sleep(0)
            if generator.random() < 0.03:
                for _ in range(generator.randint(0, len(letters))):
                    letters.remove(generator.choice(letters))
                receipts.clear()
                sender.repeat()
                receiver.repeat()
            if letters and receiver.accepts(letter := letters.popleft()):
                received.append(letter.data)
            if receipts:
                sender.take_receipt(Receipt("model", receipts.popleft()))
            assert sum(len(each.data) for each in set(letters) if each.number >= len(received)) <= 250_000

    asyncio.run(carry())
    assert received == messages


@pytest.mark.parametrize(("seconds_per_letter", "counts"), [(1.0, list(range(1, 17))), (0.001, [8, 16])])
def test_a_slow_link_acknowledges_every_long_letter_and_a_fast_one_few(
    monkeypatch, seconds_per_letter, counts
):
    clock = Mock(**{"monotonic.return_value": 0.0})
    monkeypatch.setattr(reliable, "time", clock)
    receipts = []
    receiver = reliable.Channel(None, receipts.append)
    for number in range(16):
        clock.monotonic.return_value += seconds_per_letter
        assert receiver.accepts(Letter("", number, bytes(1 << 18)))
    assert receipts == counts
