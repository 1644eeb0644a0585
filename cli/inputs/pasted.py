"""What people paste for a command to read: from a terminal, where nothing of it may be left, or from a pipe.

Owns the mode of the terminal meanwhile, which is given back however reading ends. What a program leaves unread, the
shell takes for commands and keeps in its history, and the last line of an invite may be a secret. So a paste is read to
its end, also when its beginning was enough or of no use, and is not shown. Terminals say where a paste begins and ends
when they are asked to ("bracketed paste"); on one that does not, it has ended when nothing comes any more.
"""

from __future__ import annotations

import contextlib
import os
import select
import sys
import termios
import tty
from collections.abc import Callable, Iterator

QUIET_S = 0.5
READ_BYTES = 4096
KEPT_BYTES_MAX = 1 << 16
"""What comes after them is read and thrown away."""
ASK_FOR_MARKS, NO_MORE_MARKS = b"\x1b[?2004h", b"\x1b[?2004l"
BEGINS, ENDS = b"\x1b[200~", b"\x1b[201~"
CTRL_D = b"\x04"


def read_pasted(whole: Callable[[str], bool]) -> str:
    """Standard input until it is ``whole`` or ends; in a terminal all that is pasted, up to an Enter after it."""
    source = sys.stdin.fileno()
    if os.isatty(source):
        return _from_terminal(source, whole)
    data = b""
    while len(data) < KEPT_BYTES_MAX and (read := os.read(source, READ_BYTES)):
        data += read
        if whole(_text(data)):
            break
    return _text(data)


def _from_terminal(keyboard: int, whole: Callable[[str], bool]) -> str:
    kept = last = b""
    marked = False
    with _keys_unseen(keyboard):
        while not last.endswith(CTRL_D):
            pasting = last.rfind(BEGINS) > last.rfind(ENDS)
            marked |= BEGINS in last
            enough = whole(_text(kept))
            if enough and marked and not pasting:
                break
            may_be_all = enough or (not pasting and last.endswith((b"\n", b"\r")))
            if may_be_all and not select.select([keyboard], [], [], QUIET_S)[0]:
                break
            read = os.read(keyboard, READ_BYTES)
            if not read:
                break
            kept = (kept + read)[:KEPT_BYTES_MAX]
            # A mark may come in two parts, and the last one counts until there is another.
            last = (BEGINS if pasting else b"") + last[-len(ENDS) :] + read
    return _text(kept)


def _text(data: bytes) -> str:
    plain = data.replace(BEGINS, b"").replace(ENDS, b"").replace(b"\r", b"\n")
    return plain.decode(errors="replace")


@contextlib.contextmanager
def _keys_unseen(keyboard: int) -> Iterator[None]:
    """Characters are read as they come, and not shown; Ctrl-C stays what it is. What is unread in the end is lost."""
    before = termios.tcgetattr(keyboard)
    marks = os.environ.get("TERM", "dumb") != "dumb"
    try:
        tty.setcbreak(keyboard, termios.TCSADRAIN)  # what was pasted before this program was up stays
        if marks:
            _tell(keyboard, ASK_FOR_MARKS)
        yield
    finally:
        if marks:
            _tell(keyboard, NO_MORE_MARKS)
        termios.tcsetattr(keyboard, termios.TCSAFLUSH, before)


def _tell(terminal: int, code: bytes) -> None:
    with contextlib.suppress(OSError):  # opened for reading only
        os.write(terminal, code)
