"""Reads chat messages from a terminal, with line editing, or from a pipe."""

import sys
from collections.abc import Callable

from gossamer.common.errors import GossamerError

PROMPT, CONTINUATION = ">>> ", "... "
QUOTES = '"""'
MESSAGE_BYTES_MAX = 1 << 18


def read_typed(read_line: Callable[[str], str]) -> str:
    """Read one message: a line, or several between triple quotes. Raises EOFError on Ctrl-D."""
    line = read_line(PROMPT)
    if not line.lstrip().startswith(QUOTES):
        return line
    text = line.lstrip().removeprefix(QUOTES)
    while not text.rstrip().endswith(QUOTES):
        text += "\n" + read_line(CONTINUATION)
    return text.rstrip().removesuffix(QUOTES).strip("\n")


def read_unedited(prompt: str) -> str:
    """Read a line with the prompt on standard error. A line editor would write to standard output."""
    sys.stderr.write(prompt)
    sys.stderr.flush()
    return input()


def read_piped() -> str:
    """Read standard input to its end. Raises GossamerError if it is too long."""
    data = sys.stdin.buffer.read(MESSAGE_BYTES_MAX + 1)
    _check_size(data)
    return data.decode("utf-8-sig", errors="replace").strip()


def checked_text(text: str) -> str:
    """Return ``text`` with undecodable bytes replaced. Raises GossamerError if it is too long."""
    data = text.encode(errors="surrogateescape")
    _check_size(data)
    return data.decode(errors="replace")


def _check_size(data: bytes) -> None:
    if len(data) > MESSAGE_BYTES_MAX:
        raise GossamerError(
            "the message is too long", why=f"the limit is {MESSAGE_BYTES_MAX:,} bytes", fix="shorten it"
        )
