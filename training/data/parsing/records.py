"""Converts records to documents. Every field of a record is either used or reported as ignored."""

import json
from collections.abc import Mapping
from typing import Any

from gossamer.training.data.documents import (
    ChatMessage,
    Completion,
    Conversation,
    DataError,
    Document,
    Text,
)
from gossamer.training.data.parsing.chat_exports import as_chat_export
from gossamer.training.data.parsing.columns import IGNORE, Columns, normal_name
from gossamer.training.data.parsing.messages import is_message, is_message_list, parse_messages
from gossamer.training.data.parsing.record_formats import NAMES, Format, Layout, layout_of
from gossamer.training.data.parsing.record_values import (
    Findings,
    UnusableExample,
    advice_for_unknown,
    decoded,
    describe_keys,
    describe_type,
    encodable,
    flag_of,
    is_blank,
    is_missing,
    json_text,
)
from gossamer.training.data.read_report import (
    ReadReport,
    SkipReason,
    printable_name,
)

type Record = Mapping[str, Any]

_INCOMPLETE_KEYS = ("messages", "prompt", "completion", "text")
"""A record with one of these keys and no usable format counts as empty rather than malformed."""

NOTES_MAX = 8


class PreferenceData(DataError):
    """The records compare or rate answers, which supervised fine-tuning cannot use."""


class ComparedAnswers(PreferenceData):
    """The records have a chosen and a rejected answer."""


class BadAnswer(PreferenceData):
    """A label marks a record's answer as bad."""


class MissingColumn(DataError):
    """No record has a column that the user mapped."""


class RecordReader:
    """Converts the records of one pass over the data, and counts what it ignores in ``report``."""

    def __init__(self, columns: Columns, report: ReadReport) -> None:
        self._columns = columns
        self._report = report
        self._columns_seen: set[str] = set()
        self._notes: set[str] = set()
        self._first_keys: tuple[str, ...] = ()

    def document(self, record: Record) -> Document:
        """Raises UnusableExample or PreferenceData."""
        keys = tuple(record)
        layout = layout_of(keys, self._columns)
        self._first_keys = self._first_keys or keys
        self._columns_seen |= layout.columns
        format = next((format for format in layout.formats if _applies(format, record)), None)
        if format is None:
            _refuse_pairs(layout, record)
            raise as_chat_export(keys) or _no_format(layout, record)
        findings = Findings()
        try:
            document = _document(format, layout, record, findings)
        except UnusableExample as error:
            raise as_chat_export(keys) or error from None
        self._refuse_media(document, layout, record, findings)
        for key in format.unused:
            findings.ignore(key, record[key])
        self._report_findings(findings)
        return document

    def _refuse_media(self, document: Document, layout: Layout, record: Record, findings: Findings) -> None:
        """A text stands by itself, but an answer may depend on the media."""
        column = next(
            (key for key in layout.media if not is_missing(record[key]) and decoded(record[key])), None
        )
        if isinstance(document, Text) or not (key := column or findings.media):
            return
        name = printable_name(key)
        advice = f" (if the answers do not depend on it: --columns {IGNORE}={name})" if column else ""
        raise UnusableExample(f"the model cannot see its {name}{advice}", SkipReason.MEDIA)

    def _report_findings(self, findings: Findings) -> None:
        self._report.ignore(findings.ignored)
        for note in findings.notes:
            if len(self._notes) < NOTES_MAX:
                self._notes.add(note)
                self._report.note(note)

    def has_label(self, record: Record) -> bool:
        label = layout_of(tuple(record), self._columns).label
        return label is not None and not is_missing(record[label])

    def include(self, other: RecordReader) -> None:
        """Take account of the columns in another part of the data."""
        self._columns_seen |= other._columns_seen
        self._first_keys = self._first_keys or other._first_keys

    def finish(self) -> None:
        """Call after the last record. Raises DataError if no record had a column that the user mapped."""
        for field, column in self._columns.pairs:
            if field != IGNORE and column not in self._columns_seen and self._first_keys:
                raise MissingColumn(
                    f"no record has the column {printable_name(column)};"
                    f" the first has {describe_keys(self._first_keys)}",
                    why=f"--columns or the setting columns maps it to {field}",
                    fix=f"name one of the record's own columns: --columns {field}=COLUMN",
                )


def record_of(document: Document) -> dict[str, object]:
    """Return a record that is read as ``document``."""
    match document:
        case Text(text):
            return {"text": text}
        case Completion(prompt, completion):
            return {"prompt": prompt, "completion": completion}
        case Conversation(messages, tools, template_kwargs):
            return {
                "messages": [item.as_dict() | ({} if item.train else {"weight": 0}) for item in messages],
                "tools": tools and json.loads(tools),
                "chat_template_kwargs": template_kwargs and json.loads(template_kwargs),
            }


def _applies(format: Format, record: Record) -> bool:
    if (key := format.slots.get("messages")) and key != "messages" and isinstance(record[key], str):
        # A column such as "conversation" often holds a plain transcript or an id.
        return str(record[key]).lstrip().startswith("[")
    asking = [format.slots[slot] for slot in ("question", "input", "query") if slot in format.slots]
    if asking and all(is_missing(record[key]) for key in asking):
        return False
    return not any(is_missing(record[key]) for key in format.required)


def _no_format(layout: Layout, record: Record) -> UnusableExample:
    for format in layout.formats:
        if "answer" in format.slots and not is_missing(record[format.slots["answer"]]):
            return UnusableExample(f"its {format.slots['question']} is empty")
    if layout.formats and is_missing(record[key := layout.formats[0].required[-1]]):
        return _empty(key)
    is_incomplete = any(key in record for key in _INCOMPLETE_KEYS)
    return UnusableExample(
        f"its format is not recognized: it has {describe_keys(record)}",
        SkipReason.EMPTY_EXAMPLE if is_incomplete else SkipReason.MALFORMED_EXAMPLE,
        fix=advice_for_unknown(record),
    )


def _empty(key: str) -> UnusableExample:
    return UnusableExample(f"its {printable_name(key)} is empty", SkipReason.EMPTY_EXAMPLE)


def _document(format: Format, layout: Layout, record: Record, findings: Findings) -> Document:
    values = {slot: record[key] for slot, key in format.slots.items() if not is_missing(record[key])}
    for slot in ("question", "answer"):
        if _is_structured(slot, values):
            values[slot] = json_text(values[slot])
            findings.notes.append(f"{slot}s that are objects or lists are written as JSON")
    if "text" in values:
        if not isinstance(text := values["text"], str):
            raise UnusableExample(f"its text is {describe_type(text)}, not a string")
        if not text.strip():
            raise _empty(format.slots["text"])
        return Text(encodable(text))
    _refuse_bad_label(format, layout, record)
    if "messages" in values:
        messages = parse_messages(values["messages"], format.slots["messages"], findings)
        if not messages:
            raise _empty(format.slots["messages"])
        if messages[-1].role != "assistant":
            _refuse_pairs(layout, record)
    else:
        messages = _pair(format, values, findings)
    conversation = _conversation(messages, format, values, findings)
    if format.is_completion and _is_plain_pair(conversation, values):
        return Completion(messages[0].content or "", messages[1].content or "")
    return conversation


def _is_structured(slot: str, values: Record) -> bool:
    """Return whether a question or answer is data to be written as JSON, and not one or more messages."""
    value = values.get(slot)
    if isinstance(value, dict):
        return not is_message(value) and "messages" not in value
    return (
        isinstance(value, list)
        and not isinstance(values.get("question"), list)
        and not any(map(is_message, value))
    )


def _pair(format: Format, values: Record, findings: Findings) -> list[ChatMessage]:
    """Return the turns of a question and its answer, each of which may be text or a list of messages."""
    question, answer = values.get("question", ""), values["answer"]
    if _holds_messages(question) and _holds_messages(answer):
        question, answer = decoded(question), decoded(answer)
    elif _holds_messages(answer) and "chosen" in normal_name(format.slots["answer"]):
        answer = decoded(answer)
    if isinstance(answer, dict) and not format.is_completion:
        answer = [answer]  # A single message.
    messages = _history(format, values, findings)
    if isinstance(question, list):
        turns = parse_messages(question, format.slots["question"], findings)
        messages += [turn._replace(train=turn.role != "assistant") for turn in turns]
        for slot in ("input", "query"):
            findings.ignore(format.slots.get(slot, ""), values.get(slot))
    else:
        texts = [_text(question, format), _optional_text("input", format, values, findings)]
        if (query := _optional_text("query", format, values, findings)) not in texts:
            texts.append(query)
        if not any(texts) and not format.is_completion:
            raise UnusableExample(f"its {format.slots['question']} is empty")
        messages.append(ChatMessage("user", "\n\n".join(filter(None, texts))))
    if isinstance(answer, list):
        findings.ignore(format.slots.get("reasoning", ""), values.get("reasoning"))
        return _joined(messages, parse_messages(answer, format.slots["answer"], findings))
    if not (text := _text(answer, format)):
        raise _empty(format.slots["answer"])
    reasoning = _optional_text("reasoning", format, values, findings)
    return [*messages, ChatMessage("assistant", text, reasoning=reasoning or None)]


def _joined(prompt: list[ChatMessage], answer: list[ChatMessage]) -> list[ChatMessage]:
    """The answer of preference data often is the whole conversation, which has the prompt already."""
    asked, turns = ([(each.role, each.content) for each in part] for part in (prompt, answer))
    if turns[: len(asked)] == asked:
        return prompt + answer[len(prompt) :]
    return (
        answer if len(asked) == 1 and asked[0] in turns and answer[0].role != "assistant" else prompt + answer
    )


def _holds_messages(value: object) -> bool:
    return isinstance(value, str) and value.startswith("[") and is_message_list(decoded(value))


def _history(format: Format, values: Record, findings: Findings) -> list[ChatMessage]:
    """Return the earlier turns of an Alpaca record, which are pairs of a question and an answer."""
    history = decoded(values.get("history", []))
    if is_message_list(history):
        return parse_messages(history, format.slots["history"], findings)
    if isinstance(history, list) and all(_is_text_pair(turn) for turn in history):
        roles = ("user", "assistant")
        return [ChatMessage(role, encodable(turn[at])) for turn in history for at, role in enumerate(roles)]
    findings.ignore(format.slots["history"], history)
    return []


def _is_text_pair(value: object) -> bool:
    return isinstance(value, list) and len(value) == 2 and all(isinstance(text, str) for text in value)


def _text(value: object, format: Format) -> str:
    if isinstance(value, str):
        return encodable(value)
    if not isinstance(value, int | float):
        names = " and ".join(printable_name(format.slots[slot]) for slot in ("question", "answer"))
        raise UnusableExample(f"{names} must be text or lists of messages, not {describe_type(value)}")
    return json.dumps(value)


def _optional_text(slot: str, format: Format, values: Record, findings: Findings) -> str:
    value = values.get(slot, "")
    if isinstance(value, str):
        return encodable(value)
    if slot == "input" and not is_blank(value):
        return json_text(value)
    if slot == "system" and isinstance(value, dict) and value.get("parts"):  # Gemini's format.
        messages = parse_messages([value | {"role": "system"}], format.slots[slot], findings)
        return "".join(message.content or "" for message in messages)
    findings.ignore(format.slots[slot], value)
    return ""


def _conversation(
    messages: list[ChatMessage], format: Format, values: Record, findings: Findings
) -> Conversation:
    answers = [m for m in messages if m.role == "assistant" and (m.content or m.tool_calls or m.reasoning)]
    if not answers:
        roles = printable_name(", ".join(dict.fromkeys(message.role for message in messages)))
        raise UnusableExample(f"it has no assistant message with content; its roles are {roles}")
    if not any(answer.train for answer in answers):
        raise UnusableExample("all its answers are marked as not to be learned", SkipReason.NOT_TRAINED)
    if system := _optional_text("system", format, values, findings):
        if messages[0].role != "system":
            messages = [ChatMessage("system", system), *messages]
        elif messages[0].content != system:
            findings.ignore(format.slots["system"], system)
    variables = decoded(values.get("template_kwargs", {}))
    if not isinstance(variables, dict):
        findings.ignore(format.slots["template_kwargs"], variables)
    return Conversation(
        tuple(messages),
        tools=_tools(format, values, findings),
        template_kwargs=json_text(variables) if variables and isinstance(variables, dict) else None,
    )


def _tools(format: Format, values: Record, findings: Findings) -> str | None:
    if is_blank(value := decoded(values.get("tools"))):
        return None
    tools = [decoded(tool) for tool in (value if isinstance(value, list) else [value])]
    if not all(isinstance(tool, dict) for tool in tools):
        findings.ignore(format.slots["tools"], value)
        return None
    if format.slots["tools"] != "tools" or not format.has_standard_keys:
        # ShareGPT and OpenAI's older format list bare functions, but chat templates expect them wrapped.
        tools = [
            tool if isinstance(tool, dict) and "function" in tool else {"type": "function", "function": tool}
            for tool in tools
        ]
    return json_text(tools)


def _is_plain_pair(conversation: Conversation, values: Record) -> bool:
    has_lists = any(isinstance(values.get(slot), list) for slot in ("question", "answer"))
    if has_lists or len(conversation.messages) != 2 or _holds_messages(values.get("question")):
        return False
    return not (conversation.tools or conversation.template_kwargs or conversation.messages[1].reasoning)


def _refuse_pairs(layout: Layout, record: Record) -> None:
    if layout.rejected is None or is_blank(record[layout.rejected]):
        return
    chosen = next((key for key in record if "chosen" in normal_name(key)), "COLUMN")
    asking = ("prompt", *NAMES["question"], *NAMES["messages"])
    question = next((key for name in asking for key in record if normal_name(key) == name), None)
    value = decoded(record.get(chosen))
    if question is None and isinstance(value, str):  # A transcript, as in HH-RLHF.
        mapping = f"text={chosen}"
    elif question is None or (isinstance(value, list) and len(value) > 1):
        mapping = f"messages={chosen}"
    else:
        mapping = f"question={question},answer={chosen}"
    raise ComparedAnswers(
        f"this is preference data: it has chosen and rejected answers ({printable_name(layout.rejected)})",
        why="the built-in trainer does supervised fine-tuning, which cannot learn from a comparison",
        fix=[
            "train it with TRL's DPOTrainer: the manual's page 'DPO and GRPO' has an example",
            f"or learn only the chosen answers: --columns {printable_name(mapping)}",
        ],
    )


def _refuse_bad_label(format: Format, layout: Layout, record: Record) -> None:
    if layout.label is None or flag_of(label := record[layout.label]) is not False:
        return
    # Next to a question or a chat, a label of 0 is more likely to be a class number.
    if (
        str(label).strip().lower() == "false"
        or format.is_completion
        or normal_name(layout.label) == "kto_tag"
    ):
        name = printable_name(layout.label)
        raise BadAnswer(
            f"this is preference data in the KTO format: {name} marks an answer as bad",
            why="Gossamer does supervised fine-tuning, which would learn the bad answers too",
            fix=[
                "train it with TRL's KTOTrainer",
                "or remove the bad answers from the file",
                f"or, if {name} means something else: --columns {IGNORE}={name}",
            ],
        )
