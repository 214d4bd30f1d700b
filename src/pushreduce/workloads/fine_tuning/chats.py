"""Reads chats from JSON files, and finds the tokens of their responses, which alone count in the loss."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from jinja2 import TemplateError

from pushreduce.workloads.language.columns import read_json_rows
from pushreduce.workloads.language.documents import format_of, without_surrogates

PLAIN_TEMPLATE = (
    "{{ bos_token if bos_token and bos_token != eos_token else '' }}"
    "{% for message in messages %}{{ message['role'] | capitalize }}:\n{{ message['content'] }}"
    "{{ eos_token if message['role'] == 'assistant' else '\n\n' }}{% endfor %}"
    "{{ 'Assistant:\n' if add_generation_prompt else '' }}"
)
"""The chat template for a model that has none. It is saved with the result."""
_ROLES = {
    **{role: role for role in ("system", "user", "assistant", "tool", "developer")},
    **{"human": "user", "gpt": "assistant", "model": "assistant"},
}
_FIXED_DATE = "{% macro strftime_now(format) %}26 Jul 2024{% endmacro %}"
"""Replaces today's date in a template. Otherwise the tokens would differ between hosts and after a resume."""
FORMS = 'write each row as {"messages": [{"role": "user", "content": ...}, {"role": "assistant", "content": ...}]}'


class Chat(NamedTuple):
    place: str
    """The file and line, for messages."""
    messages: list[dict[str, str]]
    unlearnt: frozenset[int] = frozenset()
    """The indices of the responses with "weight": 0, which serve only as context."""


def holds_chats(path: Path) -> bool:
    """Returns whether a file is JSON and its first row is a chat. It raises ValueError if that row is damaged."""
    if format_of(path, wants_column=True) != "json":
        return False
    _, row = next(read_json_rows(path), (0, None))
    return _turns_of(row) is not None


def read_chats(path: Path) -> Iterator[Chat]:
    """Yields the chats of a file.

    Raises:
        ValueError: A row is damaged or is not a chat.
    """
    for number, row in read_json_rows(path):
        place, turns = f"{path}, line {number},", _turns_of(row)
        if not isinstance(turns, list):
            raise ValueError(f"{place} is not a chat: {FORMS}")
        assert isinstance(row, dict)
        row = _in_lower_case(row)
        if row.get("tools") or row.get("functions"):
            raise ValueError(
                f"{place} defines tools, which are not supported: describe them in a system message"
            )
        turns = [*_earlier_turns(row.get("history") or [], place), *turns]
        turns = [_in_lower_case(turn) if isinstance(turn, dict) else turn for turn in turns]
        if row.get("system"):
            turns = [{"role": "system", "content": row["system"]}, *turns]
        messages = [_message_of(turn, place) for turn in turns]
        if any(turn.get("weight") not in (None, 0, 1) for turn in turns):
            raise ValueError(f"{place} has a message whose weight is not supported: use 0 or 1")
        yield Chat(
            place, messages, frozenset(index for index, turn in enumerate(turns) if turn.get("weight") == 0)
        )


def _in_lower_case(fields: dict[str, Any]) -> dict[str, Any]:
    return {name.strip().lower(): value for name, value in fields.items()}


def _earlier_turns(history: object, place: str) -> list[dict[str, Any]]:
    """Returns the messages in Alpaca's "history", which is a list of pairs of a prompt and its response."""
    if not isinstance(history, list) or not all(
        isinstance(each, list) and len(each) == 2 for each in history
    ):
        raise ValueError(f"{place} has a history that is not a list of [prompt, response] pairs: {FORMS}")
    return [
        {"role": role, "content": content}
        for pair in history
        for role, content in zip(("user", "assistant"), pair, strict=True)
    ]


def _turns_of(row: object) -> object:
    """Returns a row's messages in OpenAI's, ShareGPT's or Alpaca's form or as a prompt and completion, or None."""
    if not isinstance(row, dict):
        return None
    fields = _in_lower_case(row)
    if (turns := fields.get("messages", fields.get("conversations"))) is not None:
        return turns
    if {"instruction", "output"} <= fields.keys():
        parts = [fields["instruction"], *filter(None, [fields.get("input")])]
        is_text = all(isinstance(each, str) for each in parts)
        fields = {"prompt": "\n\n".join(parts) if is_text else None, "completion": fields["output"]}
    if not {"prompt", "completion"} <= fields.keys():
        return None
    prompt, completion = fields["prompt"], fields["completion"]
    if isinstance(prompt, list) and isinstance(completion, list):
        return prompt + completion
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": completion}]


def _message_of(turn: object, place: str) -> dict[str, str]:
    if not isinstance(turn, dict):
        raise ValueError(f"{place} has a message that is not a JSON object: {FORMS}")
    role, content = turn.get("role", turn.get("from")), turn.get("content", turn.get("value"))
    if not isinstance(role, str) or role.strip().lower() not in _ROLES:
        raise ValueError(f"{place} has a message with the role {role!r}: use system, user or assistant")
    for name in ("tool_calls", "function_call", "reasoning_content", "thinking"):
        if turn.get(name):
            raise ValueError(
                f"{place} has {name}, which is not supported: make it part of the message's content"
            )
    if isinstance(content, list) and all(
        isinstance(each, dict) and isinstance(each.get("text"), str) for each in content
    ):
        content = "".join(each["text"] for each in content)
    if not isinstance(content, str):
        raise ValueError(f"{place} has a message whose content is not text: {FORMS}")
    return {
        "role": _ROLES[role.strip().lower()],
        "content": without_surrogates(content)[0].replace("\r\n", "\n"),
    }


def tokenise_chat(chat: Chat, tokenizer: Any) -> tuple[np.ndarray, np.ndarray]:
    """Returns a chat's tokens, and for each whether it belongs to a response. That includes the token that ends it.

    Raises:
        ValueError: The model's chat template does not accept the chat, or does not show where the responses are.
    """

    def text_of(num_messages: int, *, as_prompt: bool = False) -> str:
        try:
            return str(
                tokenizer.apply_chat_template(
                    chat.messages[:num_messages],
                    tokenize=False,
                    add_generation_prompt=as_prompt,
                    chat_template=_FIXED_DATE + tokenizer.get_chat_template(),
                )
            )
        except TemplateError as error:
            reason = " ".join(str(error).split())
            raise ValueError(
                f"{chat.place} does not fit the model's chat template ({reason}): correct it"
            ) from error

    # A greeting before the first prompt is not a response.
    responses = [
        number
        for number, each in enumerate(chat.messages)
        if each["role"] == "assistant" and number > 0 and number not in chat.unlearnt
    ]
    if not responses:
        return np.empty(0, np.int32), np.empty(0, bool)
    spans = [(text_of(number, as_prompt=True), text_of(number + 1)) for number in responses]
    prompt, text = spans[-1]
    content = chat.messages[responses[-1]]["content"].strip()
    if not text.startswith(prompt) and content and content in text:
        # Some templates show the system message only while the prompt is the last message, as it is in generation.
        text = prompt + text[len(text[: text.rindex(content)].rstrip(" ")) :]
        spans[-1] = prompt, text
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    ends = np.array(encoded["offset_mapping"]).reshape(-1, 2)[:, 1]
    is_response = np.zeros(len(ends), bool)
    for prompt, whole in spans:
        if not (text.startswith(whole) and whole.startswith(prompt)):
            raise ValueError(
                f"{chat.place} cannot be split into prompts and responses, because the model's chat template rewrites "
                "its messages: give one response per row, without reasoning, or a model with another template"
            )
        is_response |= (ends > len(prompt)) & (ends <= len(whole))
    return np.array(encoded["input_ids"], np.int32), is_response
