"""Parses messages in the formats of transformers, OpenAI, Anthropic, Gemini, Cohere, ShareGPT and LLaMA-Factory."""

import difflib
import functools
import re
from dataclasses import dataclass, field
from typing import Any

from gossamer.training.data.documents import ChatMessage, ToolCall
from gossamer.training.data.parsing.columns import normal_name
from gossamer.training.data.parsing.record_values import (
    Findings,
    UnusableExample,
    decoded,
    describe_type,
    encodable,
    flag_of,
    is_blank,
    is_media_name,
    is_missing,
    json_text,
)
from gossamer.training.data.read_report import SkipReason, printable_name

ROLE_KEYS = ("role", "from", "speaker")
CONTENT_KEYS = ("content", "value", "text", "parts", "message")
REASONING_KEYS = ("reasoning_content", "reasoning", "thinking", "thought")
WEIGHT_KEYS = ("weight", "train", "training", "loss", "loss_mask", "loss_weight")

MEDIA_WORDS = ("image", "audio", "video", "file", "document", "inline_data")

STANDARD_ROLES = ("system", "user", "assistant")
CALL_ROLES = ("function_call", "tool_call")
"""Roles of messages whose content is an assistant's tool call."""
ROLES = {
    **{role: role for role in (*STANDARD_ROLES, "tool", "developer", "ipython")},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "model", "bot", "chatbot", "ai", *CALL_ROLES), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
}
_TEMPLATE_ROLES = ("tools", "functions", "tool_calls", "python", "prompt")
"""Some chat templates have these roles, although they resemble typos."""
ROLE_CHARACTERS_MAX = 40


def parse_messages(value: object, name: str, findings: Findings) -> list[ChatMessage]:
    """Parse the list of messages in the field ``name``. Raises UnusableExample."""
    items = decoded(value)
    if isinstance(items, str):
        raise UnusableExample("its messages are not JSON")
    if not isinstance(items, list):
        raise UnusableExample(f"its messages are {describe_type(items)}, not a list")
    messages: list[ChatMessage] = []
    for number, item in enumerate(items, start=1):
        if (plain := _plain_message(item)) is not None:
            messages.append(plain)
            continue
        try:
            _add_message(messages, _Fields(decoded(item), name, findings))
        except UnusableExample as error:
            raise UnusableExample(f"message {number} {error}", error.reason) from error
    return messages


def is_message_list(value: object) -> bool:
    return (
        isinstance(value, list)
        and bool(value)
        and all(isinstance(item, dict) and "role" in item and "content" in item for item in value)
    )


def is_message(value: object) -> bool:
    """Distinguish a message from other JSON, which may well have a ``role`` or a ``text``."""
    fields = _Fields(decoded(value), "", Findings())
    role = fields.take(*ROLE_KEYS, kind=str) or ""
    has_content = fields.take(*CONTENT_KEYS, "tool_calls", "function_call") is not None
    return (has_content and role.strip().lower() in ROLES) or is_message_list([value])


class _Fields:
    """The fields of one JSON object. ``finish`` reports those that were not taken as ignored."""

    def __init__(self, item: object, path: str, findings: Findings) -> None:
        self.item: dict[str, Any] = item if isinstance(item, dict) else {}
        self.findings = findings
        self._path = path
        self._left = {key: value for key, value in self.item.items() if not is_missing(value)}
        self._keys = {normal_name(key): key for key in self._left} | {key: key for key in self._left}

    def take(self, *names: str, kind: type | tuple[type, ...] = object) -> Any:
        """Remove and return the value of the first of ``names`` that has one of this ``kind``, or None."""
        for name in names:
            if (key := self._keys.get(name)) in self._left and isinstance(self._left[key], kind):
                return self._left.pop(key)
        return None

    def take_text(self, *names: str) -> str | None:
        """Take the first of ``names`` that has any text, and the others if they repeat it."""
        found = None
        for name in names:
            value = self._left.get(self._keys.get(name, ""))
            if value and isinstance(value, str) and found in (None, value):
                found = self.take(name)
        return found and encodable(found)

    def take_flag(self, *names: str, allowed: tuple[bool, ...]) -> bool | None:
        for name in names:
            if (flag := flag_of(self._left.get(self._keys.get(name, "")))) in allowed:
                self.take(name)
                return flag
        return None

    def media(self) -> str | None:
        """Return the name of a field that holds an image or other media, if there is one."""
        keys = (normal_name(key) for key, value in self._left.items() if not is_blank(value))
        return next((key for key in keys if key.removesuffix("_url").removesuffix("s") in MEDIA_WORDS), None)

    def inner(self, name: str, item: object) -> _Fields:
        return _Fields(item, f"{self._path}.{name}", self.findings)

    def finish(self) -> None:
        for key, value in self._left.items():
            self.findings.ignore(f"{self._path}.{key}", value)
            if value and is_media_name(key):
                self.findings.media = key


@dataclass(slots=True)
class _Content:
    text: str | None = None
    reasoning: str = ""
    calls: list[ToolCall] = field(default_factory=list)
    results: list[ChatMessage] = field(default_factory=list)


def _plain_message(item: object) -> ChatMessage | None:
    """The fast path for a message that has only a standard role and a string."""
    if isinstance(item, dict) and len(item) == 2:
        role, content = item.get("role"), item.get("content")
        if role in STANDARD_ROLES and isinstance(content, str):
            return ChatMessage(role, encodable(content))
    return None


def _add_message(messages: list[ChatMessage], fields: _Fields) -> None:
    written = fields.take(*ROLE_KEYS, kind=str)
    if written is None:
        raise UnusableExample("has no role")
    written = encodable(written.strip().lower())
    role = ROLES.get(written) or _unknown_role(written, fields.findings)
    value = fields.take(*CONTENT_KEYS)
    content = (
        _Content("", calls=_calls(value, fields)) if written in CALL_ROLES else _content(value, role, fields)
    )
    message = _message(role, content, fields)
    fields.finish()
    messages += content.results
    if message is None:
        return
    last = messages[-1] if messages else None
    if written in CALL_ROLES and last and (last.role, last.train) == (role, message.train):
        messages[-1] = last._replace(tool_calls=last.tool_calls + message.tool_calls)
    else:
        messages.append(message)


def _unknown_role(role: str, findings: Findings) -> str:
    if intended := intended_role(role[:ROLE_CHARACTERS_MAX]):
        raise UnusableExample(
            f'has the role "{printable_name(role)}" instead of "{intended}"', SkipReason.MISTYPED_ROLE
        )
    findings.notes.append(f'messages with the unknown role "{printable_name(role)}" are context only')
    return role


def _message(role: str, content: _Content, fields: _Fields) -> ChatMessage | None:
    """Combine ``content`` with the other fields. Return None for a message that needs no turn of its own."""
    calls, reasoning, train = content.calls, None, None
    if role == "assistant":
        for key in ("tool_calls", "function_call"):
            calls += _calls(fields.take(key), fields)
        reasoning = content.reasoning or fields.take_text(*REASONING_KEYS)
        train = fields.take_flag(*WEIGHT_KEYS, allowed=(False, True))
    else:
        fields.take_flag(*WEIGHT_KEYS, allowed=(False,))  # Only the assistant is trained in any case.
    if content.text is None and not calls and not reasoning:
        if role == "system" or content.results:
            return None
        raise UnusableExample("has no text content")
    return ChatMessage(
        role,
        content.text,
        tool_calls=tuple(calls),
        reasoning=reasoning,
        name=fields.take_text("name", "tool_name"),
        tool_call_id=fields.take_text("tool_call_id") if role == "tool" else None,
        train=train is not False,
    )


def _content(value: object, role: str, fields: _Fields) -> _Content:
    if value is None or isinstance(value, str):
        return _Content(value and encodable(value))
    if role == "tool" and not _is_part_list(value):
        return _Content(json_text(value))
    if role == "assistant" and _is_structured(value):
        return _Content(json_text(value))
    if not isinstance(value, list):
        raise UnusableExample("has no text content")
    content = _Content(None if value else "")
    for part in value:
        _add_part(content, {"text": part} if isinstance(part, str) else part, role, fields)
    return content


def _is_structured(value: object) -> bool:
    """Distinguish an answer that is a JSON object from an object that wraps an answer's text or media."""
    if not isinstance(value, dict) or "parts" in value or set(value) <= set(CONTENT_KEYS):
        return False
    return value.get("type") not in ("text", "image_url", *MEDIA_WORDS)


def _is_part_list(value: object) -> bool:
    """Distinguish a list of content parts from a tool's result that happens to be a list."""

    def is_part(item: object) -> bool:
        if not isinstance(item, dict):
            return isinstance(item, str)
        return (
            isinstance(item.get("text"), str)
            or item.get("type") in ("image", "image_url")
            or (item.get("type") == "text" and "value" in item)
        )

    return isinstance(value, list) and all(map(is_part, value))


def _add_part(content: _Content, item: object, role: str, message: _Fields) -> None:
    part = message.inner("content", item)
    kind = part.take("type", kind=str) or ""
    if kind in ("thinking", "reasoning") and role == "assistant":
        content.reasoning += part.take_text(*REASONING_KEYS, "text", "value") or ""
    elif kind == "tool_use" and role == "assistant":
        content.calls.append(_call(part))
    elif kind == "tool_call" and role == "assistant":
        content.calls += _calls(part.take("value"), part) or [_call(part)]
    elif kind == "tool_result":
        result = _content(part.take("content"), "tool", part).text or ""
        content.results.append(ChatMessage("tool", result, tool_call_id=part.take_text("tool_use_id")))
    elif media := next((word for word in MEDIA_WORDS if word in kind), None) or part.media():
        raise UnusableExample(f"has a part that is not text ({media})", SkipReason.MEDIA)
    elif (text := part.take("text", *("value", "content") * (kind == "text"), kind=str)) is not None:
        content.text = (content.text or "") + encodable(text)
    else:
        raise UnusableExample("has a part that is not text")
    part.finish()


def _calls(value: object, message: _Fields) -> list[ToolCall]:
    items = decoded(value)
    if is_blank(items):
        return []
    calls = []
    for item in items if isinstance(items, list) else [items]:
        fields = message.inner("tool_calls", decoded(item))
        calls.append(_call(fields))
        fields.finish()
    return calls


def _call(fields: _Fields) -> ToolCall:
    fields.take("type")
    nested = fields.take("function", kind=dict)
    function = fields if nested is None else fields.inner("function", nested)
    name = function.take_text("name")
    if name is None:
        raise UnusableExample("has a tool call that is not a JSON object with a name")
    arguments = function.take("arguments", "parameters", "input", "args")
    if nested is not None:
        function.finish()
    if is_blank(arguments):
        arguments = {}
    text = encodable(arguments) if isinstance(arguments, str) else json_text(arguments)
    return ToolCall(name, text, fields.take_text("id"))


@functools.lru_cache(maxsize=256)
def intended_role(written: str) -> str | None:
    """Return the role of which ``written`` seems to be a typo. ``user2`` and ``user_b`` are none."""
    if written in _TEMPLATE_ROLES or re.search(r"(\d|[ _-][a-z])$", written):
        return None
    letters = "".join(filter(str.isalpha, written))
    swapped = [role for role in ROLES if sorted(role) == sorted(letters)]
    longer = [role for role in ROLES if len(role) > 3]  # Names such as Kai resemble the short ones.
    return next(iter(swapped or difflib.get_close_matches(letters, longer, n=1, cutoff=0.8)), None)
