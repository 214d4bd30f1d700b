"""Two ends of a channel whose route loses and repeats messages."""

import asyncio
import random
from collections import deque

import pytest

from pushreduce.communication.encrypted import reliable
from pushreduce.communication.encrypted.messages import Receipt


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
            await sender.send("", each)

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
