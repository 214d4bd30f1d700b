"""Reads chats in their usual forms, and gives them the one that Transformers' chat templates take."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from pushreduce.workloads.fine_tuning.forms import (
    CONTENT_KEYS,
    QUESTIONS,
    ROLE_KEYS,
    USE_TRL,
    Form,
    are_messages,
    form_by_content,
    form_of,
    is_filled,
    plain,
    refuse_other_kinds,
)
from pushreduce.workloads.fine_tuning.rows import WrittenNumber, as_json, kind_of, read_rows
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.language.documents import without_surrogates

FORMS = 'write each row as {"messages": [{"role": "user", "content": ...}, {"role": "assistant", "content": ...}]}'
REASONING = ("reasoning_content", "reasoning", "thinking")
_ROLES = {
    **{role: role for role in ("system", "user", "assistant", "tool", "developer")},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "model", "bot", "chatbot", "ai", "function_call"), "assistant"),
    **dict.fromkeys(("observation", "function", "ipython"), "tool"),
}
_SYSTEM = ("system", "system_prompt", "systeminstruction", "system_instruction")
_TOOLS = ("tools", "functions")
_LABELS = ("label", "kto_tag")
_TEXT_TYPES = ("text", "input_text", "output_text")
_KEYS_OF_TEXT = {"type", "text", "annotations", "citations", "cache_control", "index", "logprobs"}
_OTHER_PART = re.compile(
    r"(input_|output_)?(image|audio|video|file|document|inline)(_url|_?data)?|(tool|function)_?(use|call|result|response)"
    r"|\w*thinking|thought|reasoning_?(content)?|refusal"
)
"""The pattern for the kinds of a message's parts that are not plain text.

Some programs give the kind of a message's part as its type, and others as its only key.
"""
_MIN_REPEATED_CHARACTERS = 16
MAX_CHAT_BYTES = 10**6
"""The size of the largest chat that is accepted.

A chat is tokenised whole, which takes about 150 times its size in memory.
"""
TOO_LONG = f"has more than {MAX_CHAT_BYTES / 1e6:g} MB, the limit for a chat: shorten it"
_OF_ROW = {*_SYSTEM, *_TOOLS, "history", "chat_template_kwargs"}
_SWITCHES = ("weight", "loss_weight", "train", "training", "loss")
"""The keys with which a message says whether it is to be learnt."""
_PASSED_ON = ("name", "tool_call_id", *REASONING)
_OF_MESSAGE = {*ROLE_KEYS, "tool_calls", "function_call", *_SWITCHES, *_PASSED_ON}
_TRUTH = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}
_DEFAULTS = FineTuningSettings()


class _TooLongError(ValueError):
    """A cell is too long to be parsed."""


class _Json(str):
    """A list or an object of the data, written as text."""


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
    has_json: bool = False
    """Whether a response was a list or an object."""
    column: str = "messages"
    """The column of its messages, or of its prompt."""

    def responses(self) -> list[int]:
        """Returns the indices of the assistant's messages."""
        return [index for index, message in enumerate(self.messages) if message["role"] == "assistant"]

    def learnt_responses(self) -> list[int]:
        return [
            index
            for index in self.responses()
            if index >= self.num_prompt_messages and index not in self.unlearnt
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
        try:
            yield _chat_of(_in_lower_case(row), form, place, has_named_prompt=bool(settings.prompt_column))
        except _TooLongError:
            raise ValueError(f"{place} {TOO_LONG}") from None
        except RecursionError:
            raise ValueError(f"{place} is nested too deeply: correct or remove that row") from None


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
        is_named = settings.messages_column or settings.prompt_column or settings.response_column
        return (
            form_of(names, settings, is_json=is_json)
            or form_of(set(map(plain, row)), settings, is_json=is_json)
            or (None if is_named else form_by_content(_in_lower_case(row), _is_asked))
        )
    except ValueError as error:
        raise ValueError(f"{place} {error}") from error


def _in_lower_case(fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields with their names normalised by `plain`, and with NaN replaced by None."""
    return {
        plain(name): None if isinstance(value, float) and not is_filled(value) else value
        for name, value in fields.items()
    }


def _chat_of(row: dict[str, Any], form: Form, place: str, *, has_named_prompt: bool) -> Chat:
    form = form if has_named_prompt else _without_repeats(form, row)
    refuse_other_kinds(row, form.columns, place)
    systems = [row[name] for name in _SYSTEM if is_filled(row.get(name)) and name not in form.columns]
    before = [
        (system if isinstance(system, dict) and "parts" in system else {"content": system})
        | {"role": "system"}
        for system in systems
    ]
    before += _earlier_turns(_parsed(row.get("history")) or [], place)
    prompt, rest = _turns_of(row, form, place)
    turns = [*before, *prompt, *rest]
    if not all(isinstance(turn, dict) for turn in turns):
        raise ValueError(f"{place} has a message that is not a JSON object: {FORMS}")
    turns = [_with_data_written(_without_typed_parts(_in_lower_case(turn))) for turn in turns]
    # A number may be a class, so that 0 would not mean a bad example.
    words = {name: plain(str(row.get(name))) for name in _LABELS if name not in form.columns}
    labels = {name: word == "true" for name, word in words.items() if word in ("true", "false")}
    known = form.columns | _OF_ROW | labels.keys()
    unused = {name for name, value in row.items() if name not in known and is_filled(value)}
    for turn in turns:
        unused |= {name for name in turn.keys() - {*_OF_MESSAGE, _content_key(turn)} if is_filled(turn[name])}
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
        isinstance(turns[-1].get(_content_key(turns[-1])), _Json) if turns else False,
        form.messages or form.prompt[0],
    )


def _without_repeats(form: Form, row: dict[str, Any]) -> Form:
    """Leaves out a further question that another column has already, or that is an ID or the response."""

    def is_new(name: str) -> bool:
        question = str(row[name]).strip()
        others = [row[column] for column in form.prompt if column != name]
        is_long = len(question) >= _MIN_REPEATED_CHARACTERS
        if any(question == other or (is_long and repr(question)[1:-1] in repr(other)) for other in others):
            return False
        if _has_known_roles(_as_messages(others[0])):
            return False
        return name == "question" or (isinstance(row[name], str) and row[name] != row[form.response or ""])

    further = (column for column in form.prompt[1:] if column not in QUESTIONS or is_new(column))
    return form._replace(prompt=(*form.prompt[:1], *further))


def _turns_of(row: dict[str, Any], form: Form, place: str) -> tuple[list[Any], list[Any]]:
    """Returns the messages of a prompt that is a list, and all others."""
    if form.messages is not None:
        turns = _parsed(row[form.messages])
        if not isinstance(turns := turns.get("messages") if isinstance(turns, dict) else turns, list):
            raise ValueError(f"{place} is not a chat: {FORMS}")
        return [], turns
    assert form.response is not None
    first = _as_messages(row[form.prompt[0]])
    response = _as_messages(row[form.response])
    contexts = [row[name] for name in form.prompt[1:] if is_filled(row[name])]
    rest = response if _has_known_roles(response) else [{"role": "assistant", "content": _written(response)}]
    if not _has_known_roles(first):
        parts = [_text_of(_written(value), place) for value in (first, *contexts)]
        return [], [{"role": "user", "content": "\n\n".join(parts)}, *rest]
    if contexts:
        raise ValueError(
            f"{place} has messages and further text as its prompt: name one with --prompt-column"
        )
    return first, rest


def _written(value: object, *, is_in_message: bool = False) -> object:
    """Returns a list, an object or a truth value as JSON, unless it consists of the parts of a message."""
    items = value if isinstance(value, list) else [value]
    is_divided = bool(items) and all(_is_part(item, may_lack_type=is_in_message) for item in items)
    if isinstance(value, list | dict | bool) and not is_divided:
        with suppress(TypeError):  # Parquet may hold bytes, which are refused later.
            return _Json(as_json(value))
    return value


def _is_part(item: object, *, may_lack_type: bool) -> bool:
    if not isinstance(item, dict) or not ("type" in item or may_lack_type):
        return False
    keys = {name for name, value in item.items() if is_filled(value)}
    is_text = plain(str(item.get("type", "text"))) in _TEXT_TYPES and keys <= _KEYS_OF_TEXT
    return is_text or "parts" in keys or _other_kind(item) is not None


def _other_kind(part: dict[str, Any]) -> str | None:
    """Returns the kind of a part that is neither text nor data."""
    keys = [name for name, value in part.items() if value and name != "text"]
    names = [str(part["type"])] if "type" in part else keys if len(keys) == 1 else []
    return next((name for name in names if _OTHER_PART.fullmatch(plain(name))), None)


def _with_data_written(turn: dict[str, Any]) -> dict[str, Any]:
    """Returns the message with its content written as JSON, if that consists of objects that are data."""
    content = turn.get(key := _content_key(turn))
    items = content if isinstance(content, list) else [content]
    if key == "parts" or not (items and all(isinstance(item, dict) for item in items)):
        return turn
    return turn | {key: _written(content, is_in_message=True)}


def _without_typed_parts(turn: dict[str, Any]) -> dict[str, Any]:
    """Converts a message in LLaMA-Factory's format to the usual fields, and returns any other unchanged.

    LLaMA-Factory keeps a message's text, reasoning and calls in one list of parts, each with a type and a value.
    """
    parts = turn.get("content")
    if not (
        isinstance(parts, list)
        and all(isinstance(part, dict) and isinstance(part.get("value"), str) for part in parts)
    ):
        return turn
    by_type: dict[str, list[str]] = {"text": [], "reasoning": [], "tool_call": []}
    if not parts or not all(isinstance(kind := part.get("type"), str) and kind in by_type for part in parts):
        return turn
    for part in parts:
        by_type[part["type"]].append(part["value"])
    found = {
        "reasoning_content": "".join(by_type["reasoning"]),
        "tool_calls": list(map(_parsed, by_type["tool_call"])),
    }
    return (
        turn | {"content": "".join(by_type["text"])} | {name: value for name, value in found.items() if value}
    )


def _as_messages(cell: object) -> Any:
    """Returns the list of messages that a cell holds in any way, or else the cell. Other JSON is text to learn."""
    value = _parsed(cell)
    if isinstance(cell, dict):
        value = cell["messages"] if cell.keys() == {"messages"} else [cell]
    is_chat = _has_known_roles(value)
    if is_chat and isinstance(cell, str):  # A CSV file holds messages as text.
        is_chat = all({"role", "content"} <= message.keys() for message in value)
    return value if is_chat else cell


def _has_known_roles(value: Any) -> bool:
    return are_messages(value) and any(map(_known_role, value))


def _is_asked(messages: list[dict[str, Any]]) -> bool:
    return "user" in map(_known_role, messages)


def _known_role(turn: dict[str, Any]) -> str | None:
    return _ROLES.get(plain(str(_role_of(_in_lower_case(turn)))))


def _role_of(turn: dict[str, Any]) -> object:
    return next((turn[name] for name in ROLE_KEYS if name in turn), None)


def _content_key(turn: dict[str, Any]) -> str:
    return next((name for name in CONTENT_KEYS if name in turn), "content")


def _parsed(value: Any) -> Any:
    """Returns the list or object that a cell holds as JSON, or as pandas prints it. Other values stay as they are."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        # Parsing takes 200 times its size in memory.
        if len(value) - 5 * value.count("\\u") > MAX_CHAT_BYTES:
            raise _TooLongError
        with suppress(ValueError, RecursionError):
            return json.loads(value.strip(), parse_float=WrittenNumber)
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return json.loads(json.dumps(ast.literal_eval(value.strip())))
    return value


def _earlier_turns(history: object, place: str) -> list[dict[str, Any]]:
    """Returns the messages in Alpaca's "history", which is a list of pairs of a prompt and its response."""
    if not isinstance(history, list) or not all(
        isinstance(pair, list) and len(pair) == 2 for pair in history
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
    role = _role_of(turn)
    content = turn.get(_content_key(turn))
    if not isinstance(role, str) or plain(role) not in _ROLES:
        raise ValueError(f"{place} has a message with the role {role!r}: use system, user, assistant or tool")
    calls = _parsed(turn.get("tool_calls") or turn.get("function_call"))
    if plain(role) == "function_call":
        calls = _parsed(content)
        content = None
    elif _ROLES[plain(role)] == "tool" and isinstance(content, dict):
        content = as_json(content)
    elif _content_key(turn) == "parts" and isinstance(content, list):
        content = list(map(_typed_part, content))
    text = "" if calls and content is None else _text_of(content, place)
    message: dict[str, Any] = {"role": _ROLES[plain(role)], "content": text}
    message |= {name: _text_of(turn[name], place) for name in _PASSED_ON if is_filled(turn.get(name))}
    if calls:
        message["tool_calls"] = [
            _call_of(call, place) for call in (calls if isinstance(calls, list) else [calls])
        ]
    return message


def _typed_part(part: object) -> dict[str, Any]:
    """Returns a part of a Gemini message as {"text": ...}, or as {"type": ...} if it has more than text.

    Gemini's parts are named by their key. The text of a thought is left out, or it would be learnt as the response.
    """
    fields = part if isinstance(part, dict) else {"text": part}
    others = [name for name, value in fields.items() if name != "text" and value]
    return {"type": others[0]} if others else {"text": fields.get("text")}


def _text_of(content: object, place: str) -> str:
    if isinstance(content, list) and all(isinstance(part, dict) for part in content):
        if others := [part for part in content if _other_kind(part) or not isinstance(part.get("text"), str)]:
            kind = _other_kind(others[0]) or others[0].get("type") or next(iter(others[0]), None)
            raise ValueError(
                f"{place} has a message with a part of type {kind!r}, which is not text: {USE_TRL}"
            )
        content = "".join(part["text"] for part in content)
    if type(content) in (int, float, WrittenNumber) and is_filled(content):
        content = as_json(content)
    if not isinstance(content, str):
        raise ValueError(f"{place} has a message whose content is not text: {FORMS}")
    return without_surrogates(content)[0].replace("\r\n", "\n")


def _call_of(call: Any, place: str) -> dict[str, Any]:
    """Returns a tool call in the form that chat templates take, with its arguments as a dictionary.

    OpenAI's files have the arguments as text, which most templates would quote a second time.
    """
    function = _function_of(call, place, "tool_calls")
    arguments = _parsed(function.get("arguments") or {})
    if not isinstance(arguments, dict):
        raise ValueError(f"{place} has a tool call whose arguments are not a JSON object: correct it")
    outer = call if "function" in call else {}
    return {"type": "function", **outer, "function": function | {"arguments": arguments}}


def _tools_of(row: dict[str, Any], place: str) -> list[dict[str, Any]] | None:
    if not (tools := _parsed(next(filter(None, map(row.get, _TOOLS)), None))):
        return None
    tools = [_parsed(tool) for tool in (tools if isinstance(tools, list) else [tools])]
    functions = [_function_of(tool, place, "tools") for tool in tools]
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
