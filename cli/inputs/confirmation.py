"""Ask the user a question on the terminal."""

import sys

from gossamer.common.system.terminal import is_terminal


def can_ask() -> bool:
    return is_terminal(sys.stdin)


def confirm(question: str) -> bool:
    """Ask on standard error, and return whether the answer is yes."""
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def agrees(question: str) -> bool:
    """Like ``confirm``, but the answer is no unless somebody can see the question."""
    return can_ask() and sys.stderr.isatty() and confirm(question)
