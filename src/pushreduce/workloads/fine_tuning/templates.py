"""Formats a chat with a template, and finds the tokens of its responses, which alone count in the loss.

If the template marks the responses, or TRL has a version of it that does, the result is that of TRL's `SFTTrainer` with
`assistant_only_loss`. TRL refuses other templates. For those, the responses are found by formatting parts of the chat.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import cached_property, partial
from inspect import signature
from pathlib import Path
from typing import Any

import numpy as np
from jinja2 import TemplateError

from pushreduce.workloads.components.data_file import read_text
from pushreduce.workloads.fine_tuning.chats import REASONING, Chat
from pushreduce.workloads.fine_tuning.sequences import Example
from pushreduce.workloads.fine_tuning.settings import RAW_TEMPLATE

PLAIN_TEMPLATE = (
    "{{ bos_token if bos_token and bos_token != eos_token else '' }}"
    "{% for message in messages %}{{ message['role'] | capitalize }}:\n{{ message['content'] }}"
    "{{ eos_token if message['role'] == 'assistant' else '\n\n' }}{% endfor %}"
    "{{ 'Assistant:\n' if add_generation_prompt else '' }}"
)
"""The chat template for a model that has none. It is saved with the result."""
_RAW = (
    "{% for message in messages %}{{ message['content'] }}"
    "{{ eos_token if message['role'] == 'assistant' and not message['content'].endswith(eos_token) }}{% endfor %}"
)
FIXED_DATE = (
    "{% macro strftime_now(format) %}{{ '2024-07-26' if format == '%Y-%m-%d' else '26 Jul 2024' }}"
    "{% endmacro %}"
)
"""Replaces today's date in a template. Otherwise the tokens would differ between hosts and after a resume."""
_MARK = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_STAND_IN = "\ue000response\ue001"
_OTHER_TEMPLATE = "give a --chat-template that suits the data"
_ONE_RESPONSE_OR_OTHER_TEMPLATE = f"give one response per row, or {_OTHER_TEMPLATE}"
_Messages = list[dict[str, Any]]


def template_named(name: str, tokenizer: Any, load_tokenizer: Callable[[str], Any]) -> Any:
    """Returns the template that --chat-template names, or raises ValueError."""
    if name == RAW_TEMPLATE:
        return "{{ bos_token }}" * len(start_tokens(tokenizer)) + _RAW
    path = Path(name)
    if not (path.is_file() or path.suffix in (".jinja", ".jinja2", ".j2", ".json")):
        template = load_tokenizer(name).chat_template
    elif (template := "".join(read_text(path))) and path.suffix == ".json":
        try:
            template = json.loads(template)["chat_template"]
        except ValueError, KeyError, TypeError:
            template = None
    if not template or "messages" not in str(template):
        raise ValueError(
            f"--chat-template {name} has no template for messages: give a Jinja file, or a model that has one"
        )
    return template


def start_tokens(tokenizer: Any) -> list[int]:
    """Returns the special token with which the model expects every sequence to start, if there is one."""
    return [token for token in tokenizer("a")["input_ids"][:1] if token == tokenizer.bos_token_id]


class ChatFormat:
    """The chat template of a tokenizer, in the version that suits training."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        has_own_marks = bool(_MARK.search(tokenizer.get_chat_template()))
        self._patched = _template_of_trl(tokenizer, has_marks=has_own_marks)
        self._has_marks = has_own_marks or self._patched is not None
        self._checked_shapes: set[int] = set()

    def tokenise(self, chat: Chat) -> Example:
        """Returns a chat's tokens, and for each whether it belongs to a response. That includes the one that ends it.

        Raises:
            ValueError: The template does not accept the chat, leaves out its tools, or hides where the responses are.
        """
        # Without marks, a response is found by its prompt, and none precedes a greeting.
        learnt = [index for index in chat.learnt_responses() if index > 0 or self._has_marks]
        if not learnt:
            return np.empty(0, np.int32), np.empty(0, bool)
        self._refuse_missing_text(chat, learnt)
        self._refuse_missing_tools(chat)
        return self._by_marks(chat) if self._has_marks else self._by_parts(chat, learnt)

    def drops_reasoning(self, chat: Chat) -> bool:
        """Returns whether the template leaves out the reasoning of the last response."""
        last = next(
            (message for message in reversed(chat.messages) if message["role"] == "assistant"),
            {"content": ""},
        )
        inline, has_end, _ = last["content"].partition("</think>")
        thoughts = [*(last.get(name, "") for name in REASONING), has_end and inline.rpartition("<think>")[2]]
        return any(
            thought.strip() not in self._text_of(chat, chat.messages)
            for thought in thoughts
            if thought.strip()
        )

    @cached_property
    def stop_token(self) -> int | None:
        """The special token with which the model learns to end a response, if there is one."""
        pair = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
        tokens, is_response = self.tokenise(Chat("a short chat", pair))
        return self._end_of(tokens[is_response].tolist())

    def _end_of(self, tokens: list[int]) -> int | None:
        last = next((token for token in reversed(tokens) if self._tokenizer.decode([token]).strip()), None)
        return last if last in self._added_tokens else None

    @cached_property
    def _added_tokens(self) -> set[int]:
        return {*self._tokenizer.get_added_vocab().values(), self._tokenizer.eos_token_id}

    def _apply(self, chat: Chat, messages: _Messages, **options: Any) -> Any:
        template = FIXED_DATE + (self._patched or self._tokenizer.get_chat_template(tools=chat.tools))
        try:
            return self._tokenizer.apply_chat_template(
                messages, tools=chat.tools, chat_template=template, **(chat.template_options or {}) | options
            )
        except (TemplateError, TypeError) as error:
            reason = " ".join(str(error).split())
            raise ValueError(
                f"{chat.place} does not fit the model's chat template ({reason}): correct it, or {_OTHER_TEMPLATE}"
            ) from error

    def _text_of(self, chat: Chat, messages: _Messages, *, as_prompt: bool = False) -> str:
        return str(self._apply(chat, messages, tokenize=False, add_generation_prompt=as_prompt))

    def _refuse_missing_text(self, chat: Chat, learnt: list[int]) -> None:
        """Raises `ValueError` if the chat template leaves out a response that is to be learnt.

        Some templates drop text without an error, such as those of vision models, which take only lists of parts. That
        depends on the order and the fields of the messages, so one chat of each such shape is checked.
        """
        shape = hash(
            (
                bool(chat.tools),
                str(chat.template_options),
                *learnt,
                *((message["role"], *message) for message in chat.messages),
            )
        )
        if shape in self._checked_shapes:
            return
        # Many templates, also in TRL's versions, leave out the text beside a tool call.
        marks = {
            index: f"{_STAND_IN}{index}." for index in learnt if "tool_calls" not in chat.messages[index]
        }
        probe = [
            message | {"content": marks.get(index, message["content"])}
            for index, message in enumerate(chat.messages[: None if self._has_marks else learnt[-1] + 1])
        ]
        text = self._text_of(chat, probe)
        is_shown = [mark in text for mark in marks.values()]
        if not all(is_shown):
            remedy = _ONE_RESPONSE_OR_OTHER_TEMPLATE if any(is_shown) else _OTHER_TEMPLATE
            raise ValueError(f"{chat.place} has a response that the chat template leaves out: {remedy}")
        self._checked_shapes.add(shape)

    def _refuse_missing_tools(self, chat: Chat) -> None:
        has_calls = any("tool_calls" in message for message in chat.messages)
        if has_calls and _STAND_IN not in self._text_of(chat, list(map(_with_renamed_calls, chat.messages))):
            raise ValueError(
                f"{chat.place} has tool_calls, which the chat template leaves out: {_OTHER_TEMPLATE}"
            )
        if chat.tools and self._text_of(chat, chat.messages) == self._text_of(
            chat._replace(tools=None), chat.messages
        ):
            raise ValueError(
                f"{chat.place} defines tools, which the chat template leaves out: describe them in a system message, "
                f"or {_OTHER_TEMPLATE}"
            )

    def _by_marks(self, chat: Chat) -> Example:
        responses = chat.responses()
        encode = partial(self._apply, chat, return_dict=True, tokenizer_kwargs={"verbose": False})
        encoded = encode(chat.messages, return_assistant_tokens_mask=True)
        tokens = encoded["input_ids"]
        is_response = np.array(encoded["assistant_masks"], bool)
        if unlearnt := [index for index, number in enumerate(responses) if number in chat.unlearnt]:
            runs = np.flatnonzero(np.diff(is_response, prepend=False, append=False)).reshape(-1, 2)
            if len(runs) != len(responses):
                raise ValueError(
                    f"{chat.place} has a response that is not to be learnt, but the chat template does not keep the "
                    "responses apart: end the row before that response, or let it be learnt"
                )
            for start, end in runs[unlearnt]:
                is_response[start:end] = False
        if chat.num_prompt_messages:
            prompt = encode(chat.messages[: chat.num_prompt_messages], add_generation_prompt=True)[
                "input_ids"
            ]
            is_response[: _common_prefix_length(prompt, tokens)] = False
        return np.array(tokens, np.int32), is_response

    def _by_parts(self, chat: Chat, learnt: list[int]) -> Example:
        messages = chat.messages[: learnt[-1] + 1]
        text = self._text_up_to_response(chat, messages)
        encoded = self._tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        tokens = encoded["input_ids"]
        ends = np.array(encoded["offset_mapping"]).reshape(-1, 2)[:, 1]
        is_response: np.ndarray = np.zeros(len(ends), bool)
        for number in learnt:
            prompt = self._text_of(chat, messages[:number], as_prompt=True)
            whole = text if number == learnt[-1] else self._text_of(chat, messages[: number + 1])
            is_prefix = text.startswith(whole) and whole.startswith(prompt)
            start, end = (
                (len(prompt), len(whole)) if is_prefix else self._locate(chat, messages, number, text)
            )
            is_response |= (ends > start) & (ends <= end)
        if self._end_of(tokens) is None:  # The model would never learn to stop.
            tokens = [*tokens, self._tokenizer.eos_token_id]
            is_response = np.append(is_response, True)
        return np.array(tokens, np.int32), is_response

    def _text_up_to_response(self, chat: Chat, messages: _Messages) -> str:
        """Returns the template's text for `messages`, the last of which is a response.

        Some templates show the system message only while the prompt is the last message, as it is in generation. The
        text is then put together from that prompt and the response.
        """
        text = self._text_of(chat, messages)
        content = messages[-1]["content"].strip()
        system = messages[0]["content"].strip() if messages[0]["role"] == "system" else ""
        if system in text or not content or content not in text:
            return text
        prompt = self._text_of(chat, messages[:-1], as_prompt=True)
        return prompt + text[len(text[: text.rindex(content)].rstrip(" ")) :] if system in prompt else text

    def _locate(self, chat: Chat, messages: _Messages, number: int, text: str) -> tuple[int, int]:
        """Finds a response in a text whose template treats the last message differently, by replacing its content."""
        replaced = [*messages[:number], {"role": "assistant", "content": _STAND_IN}, *messages[number + 1 :]]
        before, found, after = self._text_up_to_response(chat, replaced).partition(_STAND_IN)
        if not (found and text.endswith(after)):
            raise ValueError(
                f"{chat.place} cannot be split into prompts and responses, because the model's chat template rewrites "
                f"its messages: {_ONE_RESPONSE_OR_OTHER_TEMPLATE}"
            )
        ending = self._text_of(chat, replaced[: number + 1]).partition(_STAND_IN)[2]
        start = _common_prefix_length(before.rstrip(" "), text)
        return start, len(text) - len(after) + _common_prefix_length(ending, after)


def _template_of_trl(tokenizer: Any, *, has_marks: bool) -> str | None:
    """Returns TRL's version of the tokenizer's template, which marks the responses, if it has one."""
    # TRL takes a second to import, and only the rank that tokenises needs it.
    try:
        from trl.chat_template_utils import get_training_chat_template
    except ModuleNotFoundError as error:
        if error.name != "trl.chat_template_utils":  # TRL 0.24 has no templates.
            raise
        return None
    # A newer TRL trains without prefix preservation, and also corrects templates that already mark their responses.
    is_newer = "require_prefix_preservation" in signature(get_training_chat_template).parameters
    if has_marks and not is_newer:
        return None
    options: dict[str, Any] = {"require_prefix_preservation": False} if is_newer else {}
    try:
        template = get_training_chat_template(tokenizer, **options)
    except ValueError, TemplateError:  # TRL has no version of this template.
        return None
    return str(template) if template and _MARK.search(template) else None


def _common_prefix_length(first: Any, second: Any) -> int:
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(first), len(second)))


def _with_renamed_calls(message: dict[str, Any]) -> dict[str, Any]:
    """Returns the message with a marker as the name of each function that it calls.

    The marker shows whether a template writes the call. A function's own name may also be in the list of tools or in
    the user's message.
    """
    calls = [
        call | {"function": call["function"] | {"name": _STAND_IN}} for call in message.get("tool_calls", ())
    ]
    return message | {"tool_calls": calls} if calls else message
