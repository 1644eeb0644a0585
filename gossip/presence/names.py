"""Validation of display names, both for this node's own setting and for every name received from a peer."""

import unicodedata

NAME_CHARS_MAX = 32
PUNCTUATION = " .,-_'\N{RIGHT SINGLE QUOTATION MARK}()+@!?"
"""None of these starts markup in HTML or rich, and they cannot spell a URL."""


def check_display_name(name: str) -> None:
    """Raise ValueError unless ``name`` is plain, visible text. The empty name means that none was chosen."""
    if len(name) > NAME_CHARS_MAX:
        raise ValueError(f"a display name has at most {NAME_CHARS_MAX} characters")
    for char in name:
        if not _is_allowed(char):
            shown = f"'{char}'" if char.isprintable() else f"the invisible character U+{ord(char):04X}"
            raise ValueError(
                f"a display name cannot contain {shown}; use letters, digits, spaces and . , - _ ' ( ) + @ ! ?"
            )
    if name != name.strip():
        raise ValueError("a display name cannot begin or end with a space")


def trusted_name(name: str) -> str:
    """Return ``name`` if it is a valid display name, otherwise the empty string.

    An invalid name is not an offence: the sender's Python may know a newer version of Unicode.
    """
    try:
        check_display_name(name)
    except ValueError:
        return ""
    return name


def member_label(peer: str, name: str) -> str:
    """Return the label shown for a member. Names are not unique, so it always includes the end of the peer id."""
    return f"{name} ({shown_id(peer)})" if name else shown_id(peer)


def shown_id(peer: str) -> str:
    return peer[-8:]


def _is_allowed(char: str) -> bool:
    category = unicodedata.category(char)
    return category[0] in "LMN" or category == "So" or char in PUNCTUATION
