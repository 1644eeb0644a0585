"""Recognizes an answer that repeats itself. It reads characters, so it holds for any script and tokenizer. No I/O."""

WINDOW_CHARACTERS = 24
REPEATS_MIN = 40
"""A loop has at least this many windows that occurred earlier in the text, and they are most of its windows."""


def is_looping(text: str) -> bool:
    windows = [text[at : at + WINDOW_CHARACTERS] for at in range(len(text) - WINDOW_CHARACTERS + 1)]
    return len(windows) - len(set(windows)) >= max(REPEATS_MIN, len(windows) / 2)
