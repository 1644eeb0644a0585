"""Writes documents as lines of JSON, and parses such lines. No I/O.

Unlike a user's records, a line needs no interpretation, and has no room for anything but a document.
"""

import json
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from gossamer.training.data.documents import ChatMessage, Completion, Conversation, Document, Text, ToolCall
from gossamer.training.data.files.text_files import line_end

RECORDS, TEXTS = ".records", ".texts"
"""The suffixes of files whose documents come from records, and from plain text."""
PART_CHARACTERS_MAX = 40 << 10
"""Plain text is written in parts, so that an excerpt can sample a long one."""


class _Message(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    role: str
    content: str | None
    tool_calls: tuple[ToolCall, ...] = ()
    reasoning: str | None = None
    name: str | None = None
    tool_call_id: str | None = None
    train: bool = True


class _Line(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    text: Annotated[str, Meta(min_length=1)] | None = None
    ends: bool = True
    is_part: bool = False
    """True if the next line has more of the same document."""
    pair: tuple[str, Annotated[str, Meta(min_length=1)]] | None = None
    messages: tuple[_Message, ...] = ()
    tools: str | None = None
    template_kwargs: str | None = None


_ENCODER, _DECODER = msgspec.json.Encoder(), msgspec.json.Decoder(_Line)


def line_of(document: Document) -> bytes:
    match document:
        case Text(text, ends):
            line = _Line(text, ends)
        case Completion(prompt, completion):
            line = _Line(pair=(prompt, completion))
        case Conversation(messages, tools, template_kwargs):
            turns = tuple(_Message(*message) for message in messages)
            line = _Line(messages=turns, tools=tools, template_kwargs=template_kwargs)
    return _ENCODER.encode_lines((line,))


def lines_of_texts(texts: Iterable[str]) -> bytes:
    """Return what ``line_of`` does for each of these whole texts, but much faster."""
    return _ENCODER.encode_lines(map(_Line, texts))


def lines_in_parts(document: Text) -> Iterator[bytes]:
    text, start = document.text, 0
    while len(text) - start > PART_CHARACTERS_MAX:
        end = line_end(text, start, start + PART_CHARACTERS_MAX)
        yield _ENCODER.encode_lines((_Line(text[start:end], ends=False, is_part=True),))
        start = end
    yield line_of(Text(text[start:], document.ends))


def parse_document(data: bytes) -> tuple[Document, bool] | None:
    """Return the document in an untrusted line and whether it is only a part, or None if the line is malformed."""
    try:
        line = _DECODER.decode(data)
        for text, kind in ((line.tools, list[dict[str, Any]]), (line.template_kwargs, dict[str, Any])):
            if text is not None:
                msgspec.convert(json.loads(text), kind)
    except ValueError, RecursionError:
        return None
    if line.text:
        return Text(line.text, line.ends), line.is_part
    if line.pair:
        return Completion(*line.pair), False
    messages = tuple(ChatMessage(*msgspec.structs.astuple(each)) for each in line.messages)
    if not any(message.is_trained for message in messages):
        return None
    return Conversation(messages, line.tools, line.template_kwargs), False
