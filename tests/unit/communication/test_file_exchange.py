"""Files arrive whole, in bounded chunks, and only from inside the run directory."""

from __future__ import annotations

import random

import pytest
from threaded_ranks import MemoryChannel, results_of

from pushreduce.communication.runtime import file_exchange
from pushreduce.communication.runtime.file_exchange import MIN_CHUNK_BYTES, FileExchange


@pytest.fixture
def reader(tmp_path):
    """Rank 0's exchange. Rank 1 serves the directory `run`."""
    (tmp_path / "run").mkdir()
    exchanges = [FileExchange(channel, tmp_path / "run") for channel in results_of(2, MemoryChannel)]
    yield exchanges[0]
    for exchange in exchanges:
        exchange.close()


@pytest.mark.parametrize("size", [0, 1, MIN_CHUNK_BYTES, 3 * MIN_CHUNK_BYTES, 1_000_003])
def test_a_file_arrives_whole_under_either_of_its_names(reader, tmp_path, size):
    content = random.Random(0).randbytes(size)
    (tmp_path / "run" / "final").write_bytes(content)
    assert b"".join(reader.read(1, ["draft/file", "final"])) == content
    assert b"".join(reader.read(1, ["final"], size // 2)) == content[size // 2 :]


def test_chunks_stay_small_on_a_busy_link_and_grow_on_a_free_one(reader, tmp_path, monkeypatch):
    (tmp_path / "run" / "file").write_bytes(bytes(12 << 20))
    monkeypatch.setattr(file_exchange, "_DELAY_SECONDS", -1e9)
    monkeypatch.setattr(file_exchange, "_URGENT_DELAY_SECONDS", 1e9)
    assert max(map(len, reader.read(1, ["file"]))) == file_exchange.MAX_CHUNK_BYTES
    reader.is_urgent = False
    assert max(map(len, reader.read(1, ["file"], 11 << 20))) == MIN_CHUNK_BYTES


def test_names_outside_the_directory_are_refused(reader, tmp_path):
    (tmp_path / "outside").write_text("x")
    for name in ("../outside", "a/../../outside", str(tmp_path / "outside")):
        with pytest.raises(PermissionError):
            list(reader.read(1, [name]))
        with pytest.raises(PermissionError):
            reader.digest_of_start(1, name, 1)
    with pytest.raises(PermissionError):
        reader.listing(1, [".."])
    with pytest.raises(FileNotFoundError, match="on rank 1"):
        list(reader.read(1, ["missing"]))
