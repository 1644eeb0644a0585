"""Read pasted text from a terminal or a pipe.

The shell runs any input that a program leaves unread and saves it in its history, and an invite's last line
may be a secret. So a paste is never echoed, and is always read to its end, even if its beginning was already
sufficient or invalid. Bracketed paste mode marks where a paste ends; on terminals without it, a pause in the
input does. The terminal mode is restored however reading ends.
"""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator

from gossamer.common.system.terminal import HAS_BRACKETED_PASTE, hidden_keys, is_terminal, read_keys

QUIET_S = 0.5
READ_BYTES = 4096
INPUT_BYTES_MAX = 1 << 16
"""Further input is read and discarded."""
BRACKETED_PASTE_ON, BRACKETED_PASTE_OFF = b"\x1b[?2004h", b"\x1b[?2004l"
PASTE_START, PASTE_END = b"\x1b[200~", b"\x1b[201~"
CTRL_D = b"\x04"


def read_pasted(is_complete: Callable[[str], bool]) -> str:
    """Read standard input until ``is_complete`` accepts it or it ends. On a terminal, read the entire paste."""
    source = sys.stdin.fileno()
    if is_terminal(sys.stdin):
        return _from_terminal(source, is_complete)
    data = b""
    while len(data) < INPUT_BYTES_MAX and (chunk := os.read(source, READ_BYTES)):
        data += chunk
        if is_complete(_text(data)):
            break
    return _text(data)


def _from_terminal(keyboard: int, is_complete: Callable[[str], bool]) -> str:
    data = last = b""
    marked = False
    with _hidden_input(keyboard):
        while not last.endswith(CTRL_D):
            pasting = last.rfind(PASTE_START) > last.rfind(PASTE_END)
            marked |= PASTE_START in last
            enough = is_complete(_text(data))
            if enough and marked and not pasting:
                break
            may_be_all = enough or (not pasting and last.endswith((b"\n", b"\r")))
            chunk = read_keys(QUIET_S if may_be_all else None)
            if not chunk:
                break
            data = (data + chunk)[:INPUT_BYTES_MAX]
            # A marker may be split across reads, and a start marker applies until the next marker.
            last = (PASTE_START if pasting else b"") + last[-len(PASTE_END) :] + chunk
    return _text(data)


def _text(data: bytes) -> str:
    plain = data.replace(PASTE_START, b"").replace(PASTE_END, b"").replace(b"\r", b"\n")
    return plain.decode(errors="replace")


@contextlib.contextmanager
def _hidden_input(keyboard: int) -> Iterator[None]:
    """Read characters immediately and without echo. Ctrl-C still interrupts. Unread input is discarded on exit."""
    marks = HAS_BRACKETED_PASTE and os.environ.get("TERM", "dumb") != "dumb"
    with hidden_keys(discard_unread=True):
        try:
            if marks:
                _send(keyboard, BRACKETED_PASTE_ON)
            yield
        finally:
            if marks:
                _send(keyboard, BRACKETED_PASTE_OFF)


def _send(terminal: int, code: bytes) -> None:
    with contextlib.suppress(OSError):  # The terminal may be open read-only.
        os.write(terminal, code)
