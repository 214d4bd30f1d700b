"""Tokenises files of chats into the cache, and holds some of them out for validation if no file serves for that."""

from __future__ import annotations

import hashlib
import json
import math
from array import array
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from pushreduce.settings.error_text import listed
from pushreduce.workloads.fine_tuning import cache
from pushreduce.workloads.fine_tuning.chats import MAX_CHAT_BYTES, TOO_LONG, Chat, read_chats
from pushreduce.workloads.fine_tuning.forms import as_argument
from pushreduce.workloads.fine_tuning.progress import shown
from pushreduce.workloads.fine_tuning.sequences import Example
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.sources import Splits
from pushreduce.workloads.fine_tuning.templates import ChatFormat

_VALIDATION_SHARE = 0.05
_MAX_VALIDATION_CHATS = 1000
_MAX_NAMED_FIELDS = 12
_UNANSWERED = "that are not used, because they have no response"


def write(
    splits: Splits, settings: FineTuningSettings, tokenizer: Any, max_length: int | None, folder: Path
) -> dict[str, Any]:
    """Writes the sequences into `folder`, and returns further fields of `Examples`. Raises ValueError."""
    reader = _Reader(settings, tokenizer, max_length)
    own_keys = array("Q")
    given_keys = array("Q")
    cache.write_examples(folder / "all.arrow", reader.examples(splits.train, own_keys))
    keys = np.frombuffer(own_keys, np.uint64)
    if splits.validation:
        cache.write_examples(folder / "validation.arrow", reader.examples(splits.validation, given_keys))
        if not (own_keys and given_keys):
            raise reader.too_few("training and validation each need a chat")
        reader.counts["that are in both the training and the validation data"] = int(
            np.isin(given_keys, keys).sum()
        )
        is_held_out = np.zeros(len(keys), bool)
    else:
        distinct = np.unique(keys)  # Duplicates have one key, so they stay in one split.
        if len(distinct) < 2:
            raise reader.too_few("training and validation need at least 2 different chats")
        is_held_out = (
            keys <= distinct[min(math.ceil(_VALIDATION_SHARE * len(distinct)), _MAX_VALIDATION_CHATS) - 1]
        )
        np.save(folder / "validation.npy", np.flatnonzero(is_held_out))
    np.save(folder / "train.npy", rows := np.flatnonzero(~is_held_out))
    if settings.packing:
        # In a sorted file, the chats of one sequence would otherwise all be alike.
        train = cache.read_sequences(folder / "all.arrow").select(rows[np.argsort(keys[rows], kind="stable")])
        length = max(settings.length_to_fill(max_length), reader.longest)
        cache.write_examples(folder / "train.arrow", train.examples, packed_length=length + 1)
    return {
        "warnings": reader.warnings(),
        "unused_data": reader.unused_data,
        "stop_token": reader.format.stop_token,
    }


class _Reader:
    def __init__(self, settings: FineTuningSettings, tokenizer: Any, max_length: int | None) -> None:
        self._settings = settings
        self._max_length = max_length
        self.longest = 0
        """The length of the longest chat so far, without its last token, which is only predicted."""
        self.format = ChatFormat(tokenizer)
        self.counts: Counter[str] = Counter()
        self.unused_data: list[str] = []
        self._unused: set[str] = set()
        self._num_chats = 0
        self._column = ""

    def examples(self, files: list[Path], keys: array[int]) -> Iterator[Example]:
        """Yields the usable chats, and adds the hash of each to `keys`."""
        for chat in shown((chat for file in files for chat in read_chats(file, self._settings)), "chats"):
            # A stored run must keep its split, which has never depended on the speakers' names.
            said = [
                {key: value for key, value in message.items() if key != "name"} for message in chat.messages
            ]
            content = json.dumps(said, ensure_ascii=False).encode(errors="replace")
            if len(content) + len(json.dumps(chat.tools)) > MAX_CHAT_BYTES:
                raise ValueError(f"{chat.place} {TOO_LONG}")
            self._num_chats += 1
            self._column = chat.column
            if len(self._unused) <= _MAX_NAMED_FIELDS:
                self._unused |= chat.unused
            if (example := self._example_of(chat)) is not None:
                keys.append(int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "big"))
                yield example

    def _example_of(self, chat: Chat) -> Example | None:
        counts = self.counts
        if chat.is_rejected:
            counts["that are not used, because they are labelled false"] += 1
            return None
        tokens, is_response = self.format.tokenise(chat)
        if not is_response.any():
            counts[_UNANSWERED] += 1
            return None
        length = self._settings.sequence_length or len(tokens) - 1
        if self._max_length is not None and length > self._max_length:
            raise ValueError(
                f"{chat.place} has {length:,} tokens, but the model takes at most {self._max_length:,}: shorten such "
                f"chats, or truncate them with --sequence-length {self._max_length}"
            )
        if not is_response[1 : length + 1].any():
            counts[f"that are not used, because they have no response within --sequence-length {length}"] += 1
            return None
        counts[f"that are truncated to --sequence-length {length}"] += len(tokens) > length + 1
        counts["with an empty response, which teaches the model to say nothing"] += any(
            not ("tool_calls" in chat.messages[index] or chat.messages[index]["content"].strip())
            for index in chat.learnt_responses()
        )
        counts["with an empty prompt"] += any(
            message["role"] == "user" and not message["content"].strip() for message in chat.messages
        )
        counts["whose response is a list or an object, which is learnt as JSON"] += chat.has_json
        if not self.unused_data and self.format.drops_reasoning(chat):
            self.unused_data.append(
                f"{chat.place} has reasoning, which the chat template leaves out: give a --chat-template that keeps it"
            )
        is_response[0] &= not self._settings.packing  # It would be predicted from the chat before it.
        self.longest = max(self.longest, min(length, len(tokens) - 1))
        return tokens[: length + 1].copy(), is_response[: length + 1].copy()

    def _problems(self) -> list[str]:
        return [f"chats {what}: {count:,}" for what, count in self.counts.items() if count]

    def warnings(self) -> list[str]:
        found = self._problems()
        if self._unused:
            found.append(f"these fields of the data are not used: {self._unused_fields()}")
        if self.format.stop_token is None:
            found.append(
                "the chat template ends responses without a special token, so the model may not learn to stop"
            )
        return found

    def _unused_fields(self) -> str:
        return listed((repr(field[:40]) for field in sorted(self._unused)[:_MAX_NAMED_FIELDS]), "and")

    def too_few(self, need: str) -> ValueError:
        if self.counts[_UNANSWERED] == self._num_chats:
            if not self._unused:
                return ValueError("the rows have no response: end each chat with a message of the assistant")
            response = as_argument(min(self._unused)) if len(self._unused) == 1 else "NAME"
            return ValueError(
                f"the rows have no response, and their {self._unused_fields()} would not be used: name the columns to "
                f"learn, as in --prompt-column {as_argument(self._column)} --response-column {response}"
            )
        problems = self._problems()
        remedy = (
            ": raise --sequence-length" if any("within" in problem for problem in problems) else ": add some"
        )
        details = f" ({'; '.join(problems)})" if problems else ""
        return ValueError(need + details + remedy)
