"""Reads chat messages from a terminal, with line editing, or from a pipe."""

from __future__ import annotations

import contextlib
import sys

from gossamer.common.errors import GossamerError

PROMPT, CONTINUATION = ">>> ", "... "
QUOTES = '"""'
MESSAGE_BYTES_MAX = 1 << 18


def enable_line_editing() -> None:
    """Give ``input`` editing keys and a history, and make a pasted text one message."""
    with contextlib.suppress(ImportError):
        import readline

        if "libedit" not in (readline.__doc__ or ""):
            readline.parse_and_bind("set enable-bracketed-paste on")


def read_typed(*, edit: bool) -> str:
    """Read one message: a line, or several between triple quotes. Raises EOFError on Ctrl-D.

    Line editing writes to standard output. Without ``edit``, only standard error is used.
    """
    line = _read_line(PROMPT, edit)
    if not line.lstrip().startswith(QUOTES):
        return line
    text = line.lstrip().removeprefix(QUOTES)
    while not text.rstrip().endswith(QUOTES):
        text += "\n" + _read_line(CONTINUATION, edit)
    return text.rstrip().removesuffix(QUOTES).strip("\n")


def _read_line(prompt: str, edit: bool) -> str:
    if edit:
        return input(prompt)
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
