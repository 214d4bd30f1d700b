"""Writes and reads single checkpoint files (torch states and JSON), with SHA-256 checksums that detect damage.

`checkpoint.py` manages the directories and coordinates the ranks.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import OrderedDict
from pathlib import Path
from typing import IO, Any, cast

import torch

from pushreduce.communication.runtime.file_exchange import digest_of_start
from pushreduce.settings.atomic_file import write_atomically

SEAL = "sha256_of_the_rest"


def is_plain(value: Any) -> bool:
    """Returns whether `value` has only types that `torch.load(weights_only=True)` restores unchanged."""
    if type(value) in (dict, OrderedDict):
        return all(is_plain(key) and is_plain(item) for key, item in value.items())
    if type(value) in (list, tuple):
        return all(is_plain(item) for item in value)
    return value is None or type(value) in (bool, int, float, str) or isinstance(value, torch.Tensor)


def copy_state(state: dict[str, Any]) -> dict[str, Any]:
    """Returns a CPU copy of a state that satisfies `is_plain`. Shared storage stays shared in the copy."""
    storages: dict[tuple[torch.device, int, int], torch.UntypedStorage] = {}

    def copy(value: Any) -> Any:
        if isinstance(value, dict):
            return type(value)((key, copy(item)) for key, item in value.items())
        if isinstance(value, (list, tuple)):
            return type(value)(map(copy, value))
        if not isinstance(value, torch.Tensor):
            return value
        storage = value.untyped_storage()
        key = (storage.device, storage.data_ptr(), storage.nbytes())
        if key not in storages:
            storages[key] = storage.clone() if storage.device.type == "cpu" else storage.cpu()
        copied = torch.empty(0, dtype=value.dtype)
        return copied.set_(storages[key], value.storage_offset(), value.shape, value.stride())

    return cast(dict[str, Any], copy(state))


def save_state(path: Path, state: dict[str, Any]) -> dict[str, Any]:
    """Writes `state` to `path` and syncs it to disk. The state must satisfy `is_plain`.

    Returns:
        The file's SHA-256 and size, to be passed to `find_file_damage`.

    Raises:
        OSError: The file cannot be written. A partial file may remain.
    """
    assert is_plain(state), f"{path.name} would hold a type that torch.load(weights_only=True) refuses"
    with open(path, "wb") as file:
        record = write_state(file, state)
        file.flush()
        os.fsync(file.fileno())
    return record


def write_state(file: IO[bytes], state: dict[str, Any]) -> dict[str, Any]:
    """Writes `state` to an open file, and returns its SHA-256 and size.

    A full disk raises OSError here, whereas `torch.save` raises a RuntimeError that omits the cause.
    """
    hashing = _HashingFile(file)
    try:
        torch.save(state, cast(IO[bytes], hashing))
    except RuntimeError:
        if hashing.error is None:
            raise
    if hashing.error is not None:
        raise hashing.error
    return {"sha256": hashing.sha256.hexdigest(), "num_bytes": hashing.num_bytes}


def load_state(path: Path) -> dict[str, Any]:
    """Loads a state written by `save_state` onto the CPU, without executing any code from the file.

    Raises:
        ValueError: The file holds something else, such as a state from another version of torch.
    """
    try:
        return cast(dict[str, Any], torch.load(path, map_location="cpu", weights_only=True))
    except Exception as error:  # torch.load can raise any exception on an unknown file.
        raise ValueError(
            f"{path} cannot be loaded as a training state ({type(error).__name__}): remove its checkpoint directory "
            "to resume from an earlier one"
        ) from error


def find_file_damage(path: Path, record: dict[str, Any]) -> str | None:
    """Returns how the file at `path` differs from the `record` that `save_state` returned, or None if it matches."""
    try:
        num_bytes = path.stat().st_size
        if num_bytes != record["num_bytes"]:
            return f"{path} has {num_bytes} bytes instead of {record['num_bytes']}"
        digest = digest_of_start(path, num_bytes)
    except OSError as error:
        return f"{path} cannot be read ({error.strerror})"
    return None if digest == record["sha256"] else f"{path} has been altered (SHA-256 differs)"


def write_sealed_json(path: Path, content: dict[str, Any]) -> None:
    """Writes `content` and its checksum to `path` atomically and syncs it to disk. Raises OSError on failure."""
    # Hash the content as it will be read back, because JSON turns tuples into lists and keys into strings.
    content = json.loads(json.dumps(content))
    sealed = {SEAL: _digest(content), **content}
    write_atomically(path, json.dumps(sealed, indent=1).encode())


def read_sealed_json(path: Path) -> tuple[dict[str, Any] | None, str | None]:
    """Reads a file from `write_sealed_json`. Returns (content, None), or (None, a description of the damage)."""
    try:
        return parse_sealed_json(path.read_bytes(), path)
    except OSError as error:
        return None, f"{path} cannot be read ({error.strerror})"


def parse_sealed_json(text: bytes, path: Path) -> tuple[dict[str, Any] | None, str | None]:
    """Parses the bytes of the sealed file at `path`, and returns what `read_sealed_json` would."""
    try:
        content = json.loads(text)
    except ValueError, RecursionError:
        return None, f"{path} is not valid JSON (it has been truncated or altered)"
    if not isinstance(content, dict) or content.pop(SEAL, None) != _digest(content):
        return None, f"{path} has been altered (SHA-256 differs)"
    return content, None


def _digest(content: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()


class _HashingFile:
    """A file wrapper that hashes the bytes from `torch.save` as they are written, so they need not be read again.

    It also keeps the OSError of a failed write, because torch replaces that with a RuntimeError that omits the cause.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.sha256 = hashlib.sha256()
        self.num_bytes = 0
        self.error: OSError | None = None

    def write(self, data: bytes) -> int:
        try:
            self._file.write(data)
        except OSError as error:
            self.error = error
            raise
        self.sha256.update(data)
        self.num_bytes += len(data)
        return len(data)

    def flush(self) -> None:
        self._file.flush()
