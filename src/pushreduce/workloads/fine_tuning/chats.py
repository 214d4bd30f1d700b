"""Reads chats in their usual forms, and gives them the one that Transformers' chat templates take."""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from pushreduce.workloads.fine_tuning.forms import (
    USE_TRL,
    Form,
    form_of,
    is_filled,
    plain,
    refuse_other_kinds,
)
from pushreduce.workloads.fine_tuning.rows import kind_of, read_rows
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.language.documents import without_surrogates

FORMS = 'write each row as {"messages": [{"role": "user", "content": ...}, {"role": "assistant", "content": ...}]}'
REASONING = ("reasoning_content", "reasoning", "thinking")
_ROLES = {
    **{role: role for role in ("system", "user", "assistant", "tool", "developer")},
    **{"human": "user", "gpt": "assistant", "model": "assistant", "function_call": "assistant"},
    **dict.fromkeys(("observation", "function", "ipython"), "tool"),
}
_SYSTEM, _TOOLS, _LABELS = ("system", "system_prompt"), ("tools", "functions"), ("label", "kto_tag")
_OF_ROW = {*_SYSTEM, *_TOOLS, "history", "chat_template_kwargs"}
_SWITCHES = ("weight", "loss_weight", "train", "training", "loss")
"""With one of these, a message says whether it is to be learnt."""
_PASSED_ON = ("name", "tool_call_id", *REASONING)
_OF_MESSAGE = {"role", "from", "content", "value", "tool_calls", "function_call", *_SWITCHES, *_PASSED_ON}
_TRUTH = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}
_DEFAULTS = FineTuningSettings()


class Chat(NamedTuple):
    place: str
    """The file and line, for messages."""
    messages: list[dict[str, Any]]
    unlearnt: frozenset[int] = frozenset()
    """The indices of the responses that serve only as context."""
    tools: list[dict[str, Any]] | None = None
    template_options: dict[str, Any] | None = None
    num_prompt_messages: int = 0
    """If the row has lists of messages as its prompt and completion, the length of the first."""
    is_rejected: bool = False
    """Whether the row is labelled as a bad example."""
    unused: frozenset[str] = frozenset()
    """The names of the fields that have a value and are left out."""

    def responses(self) -> list[int]:
        """Returns the indices of the assistant's messages."""
        return [index for index, each in enumerate(self.messages) if each["role"] == "assistant"]

    def learnt_responses(self) -> list[int]:
        return [
            each
            for each in self.responses()
            if each >= self.num_prompt_messages and each not in self.unlearnt
        ]


def holds_chats(path: Path, settings: FineTuningSettings = _DEFAULTS) -> bool:
    """Returns whether a file's first row is a chat. It raises ValueError if that row is damaged."""
    place, row = next(read_rows(path, partial(_is_header, settings)), ("", None))
    return _form_of(row, settings, place, is_json=kind_of(path) == "json") is not None


def read_chats(path: Path, settings: FineTuningSettings = _DEFAULTS) -> Iterator[Chat]:
    """Yields the chats of a file.

    Raises:
        ValueError: A row is damaged or is not a chat.
    """
    is_json = kind_of(path) == "json"
    for place, row in read_rows(path, partial(_is_header, settings)):
        if (form := _form_of(row, settings, place, is_json=is_json)) is None:
            raise ValueError(f"{place} is not a chat: {FORMS}")
        assert isinstance(row, dict)
        yield _chat_of(_in_lower_case(row), form, place)


def _is_header(settings: FineTuningSettings, names: list[str]) -> bool:
    try:
        return form_of(set(map(plain, names)), settings) is not None
    except ValueError:  # It is reported for the first row, with its place.
        return True


def _form_of(row: object, settings: FineTuningSettings, place: str, *, is_json: bool) -> Form | None:
    if not isinstance(row, dict):
        return None
    try:
        names = {plain(name) for name, value in row.items() if value is not None}
        return form_of(names, settings, is_json=is_json) or form_of(
            set(map(plain, row)), settings, is_json=is_json
        )
    except ValueError as error:
        raise ValueError(f"{place} {error}") from error


def _in_lower_case(fields: dict[str, Any]) -> dict[str, Any]:
    """It also replaces NaN by None."""
    return {
        plain(name): None if isinstance(value, float) and not is_filled(value) else value
        for name, value in fields.items()
    }


def _chat_of(row: dict[str, Any], form: Form, place: str) -> Chat:
    refuse_other_kinds(row, form.columns, place)
    before = [{"role": "system", "content": row[name]} for name in _SYSTEM if is_filled(row.get(name))]
    before += _earlier_turns(_parsed(row.get("history")) or [], place)
    prompt, rest = _turns_of(row, form, place)
    turns = [*before, *prompt, *rest]
    if not all(isinstance(each, dict) for each in turns):
        raise ValueError(f"{place} has a message that is not a JSON object: {FORMS}")
    turns = [_without_typed_parts(_in_lower_case(each)) for each in turns]
    # A number may be a class, so that 0 would not mean a bad example.
    words = {name: plain(str(row.get(name))) for name in _LABELS}
    labels = {name: word == "true" for name, word in words.items() if word in ("true", "false")}
    known = form.columns | _OF_ROW | labels.keys()
    unused = {name for name, value in row.items() if name not in known and is_filled(value)}
    unused |= {name for turn in turns for name in turn.keys() - _OF_MESSAGE if is_filled(turn[name])}
    options = _parsed(row.get("chat_template_kwargs")) or None
    if not isinstance(options, dict | None):
        raise ValueError(f"{place} has chat_template_kwargs that are not a JSON object: correct them")
    return Chat(
        place,
        [_message_of(turn, place) for turn in turns],
        frozenset(index for index, turn in enumerate(turns) if not _is_learnt(turn, place)),
        _tools_of(row, place),
        options,
        len(before) + len(prompt) if prompt else 0,
        not all(labels.values()),
        frozenset(unused),
    )


def _turns_of(row: dict[str, Any], form: Form, place: str) -> tuple[list[Any], list[Any]]:
    """Returns the messages of a prompt that is a list, and all others."""
    if form.messages is not None:
        if not isinstance(turns := _parsed(row[form.messages]), list):
            raise ValueError(f"{place} is not a chat: {FORMS}")
        return [], turns
    assert form.response is not None
    first, *contexts = (row[name] for name in form.prompt)
    first, response = _with_messages_parsed(first), _with_messages_parsed(row[form.response])
    rest = response if _are_messages(response) else [{"role": "assistant", "content": response}]
    if _are_messages(first) and not any(map(is_filled, contexts)):
        return first, rest
    parts = [_text_of(each, place) for each in (first, *filter(is_filled, contexts))]
    return [], [{"role": "user", "content": "\n\n".join(parts)}, *rest]


def _without_typed_parts(turn: dict[str, Any]) -> dict[str, Any]:
    """LLaMA-Factory keeps a message's text, reasoning and calls in one list of parts, each with a type and a value."""
    parts = turn.get("content")
    if not (
        isinstance(parts, list)
        and all(isinstance(each, dict) and isinstance(each.get("value"), str) for each in parts)
    ):
        return turn
    by_type: dict[str, list[str]] = {"text": [], "reasoning": [], "tool_call": []}
    if not parts or not all(isinstance(kind := each.get("type"), str) and kind in by_type for each in parts):
        return turn
    for each in parts:
        by_type[each["type"]].append(each["value"])
    found = {
        "reasoning_content": "".join(by_type["reasoning"]),
        "tool_calls": list(map(_parsed, by_type["tool_call"])),
    }
    return turn | {"content": "".join(by_type["text"])} | {name: each for name, each in found.items() if each}


def _with_messages_parsed(cell: object) -> Any:
    """A CSV file holds a list of messages as text. Any other JSON in a cell is the text to learn."""
    value = _parsed(cell)
    is_list = isinstance(value, list) and value
    return (
        value
        if is_list and all(isinstance(each, dict) and {"role", "content"} <= set(each) for each in value)
        else cell
    )


def _are_messages(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(each, dict) and "text" not in each for each in value)


def _parsed(value: Any) -> Any:
    """Returns the list or object that a cell holds as JSON, or as pandas prints it. Other values stay as they are."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                return json.loads(json.dumps(parse(value.strip())))
    return value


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


def _is_learnt(turn: dict[str, Any], place: str) -> bool:
    words = {name: plain(str(turn[name])) for name in _SWITCHES if turn.get(name) is not None}
    if unknown := [name for name, word in words.items() if word not in _TRUTH]:
        raise ValueError(f"{place} has a message whose {unknown[0]} is not supported: use 0 or 1")
    return all(_TRUTH[word] for word in words.values())


def _message_of(turn: dict[str, Any], place: str) -> dict[str, Any]:
    role, content = turn.get("role", turn.get("from")), turn.get("content", turn.get("value"))
    if not isinstance(role, str) or plain(role) not in _ROLES:
        raise ValueError(f"{place} has a message with the role {role!r}: use system, user, assistant or tool")
    calls = _parsed(turn.get("tool_calls") or turn.get("function_call"))
    if plain(role) == "function_call":
        calls, content = _parsed(content), None
    elif _ROLES[plain(role)] == "tool" and isinstance(content, dict):
        content = json.dumps(content, ensure_ascii=False)
    text = "" if calls and content is None else _text_of(content, place)
    message: dict[str, Any] = {"role": _ROLES[plain(role)], "content": text}
    message |= {name: _text_of(turn[name], place) for name in _PASSED_ON if is_filled(turn.get(name))}
    if calls:
        message["tool_calls"] = [
            _call_of(each, place) for each in (calls if isinstance(calls, list) else [calls])
        ]
    return message


def _text_of(content: object, place: str) -> str:
    if isinstance(content, list) and all(isinstance(each, dict) for each in content):
        if kinds := [each.get("type") for each in content if not isinstance(each.get("text"), str)]:
            raise ValueError(
                f"{place} has a message with a part of type {kinds[0]!r}, which is not text: {USE_TRL}"
            )
        content = "".join(each["text"] for each in content)
    if type(content) in (int, float) and is_filled(content):
        content = str(content)
    if not isinstance(content, str):
        raise ValueError(f"{place} has a message whose content is not text: {FORMS}")
    return without_surrogates(content)[0].replace("\r\n", "\n")


def _call_of(call: Any, place: str) -> dict[str, Any]:
    """OpenAI's files have the arguments as text, which most templates would quote a second time."""
    function = _function_of(call, place, "tool_calls")
    arguments = _parsed(function.get("arguments") or {})
    if not isinstance(arguments, dict):
        raise ValueError(f"{place} has a tool call whose arguments are not a JSON object: correct it")
    outer = call if "function" in call else {}
    return {"type": "function", **outer, "function": function | {"arguments": arguments}}


def _tools_of(row: dict[str, Any], place: str) -> list[dict[str, Any]] | None:
    if not (tools := _parsed(next(filter(None, map(row.get, _TOOLS)), None))):
        return None
    tools = [_parsed(each) for each in (tools if isinstance(tools, list) else [tools])]
    functions = [_function_of(each, place, "tools") for each in tools]
    return [
        tool if "function" in tool else {"type": "function", "function": function}
        for tool, function in zip(tools, functions, strict=True)
    ]


def _function_of(entry: object, place: str, field: str) -> dict[str, Any]:
    function = entry.get("function", entry) if isinstance(entry, dict) else None
    if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
        raise ValueError(
            f'{place} has {field} without a function\'s name: write each as {{"type": "function", "function": '
            '{"name": ...}}'
        )
    return function
