"""The one rule for the characters of a name, a notice, a question or any other line that one user writes for others."""

import unicodedata

REPLACEMENT = "\N{REPLACEMENT CHARACTER}"

_UNSAFE_CATEGORIES = ("Cc", "Cs", "Co", "Zl", "Zp")
_REORDERING = frozenset(map(chr, (*range(0x202A, 0x202F), *range(0x2066, 0x206A), 0xFEFF)))
"""They would change the direction of the text that follows the line."""
_EMOJI = range(0x1F000, 0x1FB00)


def visible(text: str, replacement: str = REPLACEMENT) -> str:
    """Replace the characters that could control a terminal, or let one Latin word pass for another.

    Joiners and other marks without a width stay beside a character beyond ASCII, because many scripts and emoji need
    them. So do emoji that this version of Unicode does not know yet.
    """
    if text.isprintable():
        return text
    return "".join(char if _is_safe(text, at) else replacement for at, char in enumerate(text))


def check_visible(text: str, what: str) -> None:
    """Raise ValueError, which names the character, unless ``visible`` leaves ``text`` unchanged."""
    for at, char in enumerate(text):
        if not _is_safe(text, at):
            raise ValueError(f"{what} cannot contain the invisible character U+{ord(char):04X}")


def _is_safe(text: str, at: int) -> bool:
    category = unicodedata.category(text[at])
    if category == "Cn":
        return ord(text[at]) in _EMOJI
    if category != "Cf":
        return category not in _UNSAFE_CATEGORIES
    around = text[max(0, at - 1) : at] + text[at + 1 : at + 2]
    return text[at] not in _REORDERING and not around.isascii()
