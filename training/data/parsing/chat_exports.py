"""Recognizes the exports of messengers and chat services. They are intact, but must be converted."""

import re
from collections.abc import Iterable

from gossamer.common.user_text import decode_sample
from gossamer.training.data.files.encodings import content_head
from gossamer.training.data.files.text_files import DataFile
from gossamer.training.data.parsing.record_values import UnusableExample

_SCRIPT = "convert it with examples/chat_export.py from Gossamer's repository"
_BY_HAND = 'convert it to JSON Lines, with a list of "messages" from "user" and "assistant" on each line'
_SERVICES = (
    ("Telegram", {"type", "id", "name", "messages"}, _SCRIPT),
    ("Telegram", {"about", "chats"}, _SCRIPT),
    ("Discord", {"guild", "channel", "messages"}, _SCRIPT),
    ("Discord", {"AuthorID", "Author", "Date", "Content"}, f"export it as JSON, and {_SCRIPT}"),
    (
        "Discord",
        {"ID", "Timestamp", "Contents"},
        "learn your messages as plain text: --columns text=Contents",
    ),
    ("Messenger or Instagram", {"participants", "thread_path", "messages"}, _BY_HAND),
    ("ChatGPT", {"mapping", "current_node"}, _BY_HAND),
    ("Claude", {"chat_messages", "uuid"}, _BY_HAND),
)
_WHATSAPP_LINE = re.compile(
    r"^\W{0,2}\d+[./-]\d+[./-]\d+,? \d+[:.]\d\d[^\]\n-]{0,10}(\]| -) [^:\n]+: ", re.MULTILINE
)
WHATSAPP_LINES_MIN = 3
WHATSAPP_NOTE = (
    f"a WhatsApp export, learned as plain text with its timestamps (to learn a speaker's replies, {_SCRIPT})"
)


def as_chat_export(keys: Iterable[str]) -> UnusableExample | None:
    """Return the refusal for an unusable record with these ``keys``, if they are those of a known export."""
    present = set(keys)
    for service, known, fix in _SERVICES:
        if known <= present:
            return UnusableExample(f"it is the export of a chat service ({service})", fix=fix)
    return None


def is_whatsapp_export(file: DataFile) -> bool:
    head = decode_sample(content_head(file.path)) if file.size > 0 else ""
    return len(_WHATSAPP_LINE.findall(head)) >= WHATSAPP_LINES_MIN
