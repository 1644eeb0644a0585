"""Recognizes the format of a record from the names of its fields."""

import functools
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from gossamer.training.data.parsing.columns import IGNORE, Columns, normal_name
from gossamer.training.data.parsing.record_values import is_media_name

NAMES = {
    "messages": ("messages", "conversations", "conversation", "chat", "contents"),
    "question": ("instruction", "question", "prompt", "query", "problem", "user", "human", "input"),
    "answer": ("output", "response", "completion", "solution", "answer", "assistant", "reply", "target"),
    "input": ("input", "context"),
    "history": ("history",),
    "reasoning": ("reasoning_content", "reasoning", "thinking", "thought"),
    "system": ("system", "system_prompt", "system_message", "system_instruction"),
    "tools": ("tools", "functions"),
    "template_kwargs": ("chat_template_kwargs", "template_kwargs"),
    "text": ("text",),
    "rejected": (
        "rejected",
        "rejected_response",
        "rejected_messages",
        "response_rejected",
        "non_preferred_output",
    ),
    "label": ("label", "kto_tag"),
}
"""The usual names for each slot of a record, in order of precedence."""

_VAGUE_NAMES = ("query", "user", "reply", "target")
"""Next to a ``text``, these are more likely to be metadata than a question or an answer."""

_CHAT_SLOTS = ("system", "tools", "template_kwargs")
_PAIR_SLOTS = (*_CHAT_SLOTS, "input", "history", "reasoning")

type Slots = dict[str, str]
"""The record's own key for each slot."""


class Format(NamedTuple):
    """One way to read a record. It applies if its ``required`` keys have values."""

    slots: Slots
    required: tuple[str, ...]
    unused: tuple[str, ...]
    is_completion: bool
    """True if the pair is named prompt and completion, and so is not necessarily a chat."""
    has_standard_keys: bool
    """True if the keys are those of TRL, whose records list their tools as chat templates expect them."""


class Layout(NamedTuple):
    """What records with the same keys have in common."""

    formats: tuple[Format, ...]
    """In order of precedence."""
    rejected: str | None
    """The key of the rejected answer in preference data."""
    label: str | None
    """The key that may mark an answer as good or bad."""
    columns: frozenset[str]
    """The columns of the user's mapping that are present."""
    media: tuple[str, ...]
    """The keys that may hold images, audio or video."""


@functools.lru_cache(maxsize=256)
def layout_of(keys: tuple[str, ...], columns: Columns) -> Layout:
    names = {normal_name(key): key for key in keys} | {key: key for key in keys if key == normal_name(key)}
    found = [(field, column) for field, column in columns.pairs if normal_name(column) in names]
    taken = [(field, names.pop(normal_name(column))) for field, column in found]
    mapped = {field: key for field, key in taken if field != IGNORE}
    names |= mapped
    if "systeminstruction" in names:
        names.setdefault("system_instruction", names["systeminstruction"])
    formats = list(_formats(keys, names, mapped))
    if "instruction" in names and "question" in names:
        formats = [_with_query(format, names["instruction"], names["question"]) for format in formats]
    formats.sort(key=lambda format: -len(set(mapped.values()) & set(format.slots.values())))
    marks = _slots(names, mapped, ("rejected", "label"))
    return Layout(
        tuple(formats),
        marks.get("rejected"),
        marks.get("label"),
        frozenset(column for _, column in found),
        tuple(key for name, key in names.items() if is_media_name(name)),
    )


def _with_query(format: Format, instruction: str, question: str) -> Format:
    """Use a ``question`` that stands next to an ``instruction``, which is often the same in every record."""
    if format.slots.get("question") != instruction:
        return format
    return format._replace(
        slots=format.slots | {"query": question},
        required=format.required[-1:],
        unused=tuple(key for key in format.unused if key != question),
    )


def _formats(keys: tuple[str, ...], names: Mapping[str, str], mapped: Mapping[str, str]) -> Iterator[Format]:
    for name in NAMES["messages"]:
        if name in names:
            yield _format(keys, names, {"messages": names[name]}, _slots(names, mapped, _CHAT_SLOTS))
    pairs = [_slots(names, mapped, ("question", "answer"))]
    if "prompt" in names and "completion" in names:
        pairs.insert(0, {"question": names["prompt"], "answer": names["completion"]})
    text = [_format(keys, names, {"text": names["text"]}, {})] if "text" in names else []
    if any(normal_name(key) in _VAGUE_NAMES for key in pairs[0].values()):
        yield from text
    for pair in pairs:
        if len(pair) == 2:
            others = {name: key for name, key in names.items() if key not in pair.values()}
            yield _format(keys, names, pair, _slots(others, mapped, _PAIR_SLOTS))
    yield from text


def _slots(names: Mapping[str, str], mapped: Mapping[str, str], wanted: tuple[str, ...]) -> Slots:
    """Find a key for each ``wanted`` slot. The user's mapping takes precedence over the usual names."""
    slots = {}
    for slot in wanted:
        if present := [name for name in NAMES[slot] if name in names]:
            # A column that is mapped to "input" supplements the question, and is not the question itself.
            chosen = [name for name in present if name in mapped and (name != "input" or slot == name)]
            slots[slot] = names[(chosen or present)[0]]
    return slots


def _format(keys: tuple[str, ...], names: Mapping[str, str], required: Slots, optional: Slots) -> Format:
    slots = required | optional
    needed = tuple(required.values())
    return Format(
        slots,
        required=needed[-1:] if "input" in slots else needed,
        unused=tuple(key for key in keys if key not in slots.values()),
        is_completion=needed == (names.get("prompt"), names.get("completion")),
        has_standard_keys=needed in (("messages",), ("prompt", "completion")),
    )
