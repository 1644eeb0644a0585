"""Validation of display names, both for this node's own setting and for every name received from a peer."""

import unicodedata

from gossamer.common.visible_text import check_visible

NAME_CHARS_MAX = 32
PUNCTUATION = " .,-_'()+@!?"
"""That of ASCII. None of these starts markup in HTML or rich, and they cannot spell a URL."""


def check_display_name(name: str) -> None:
    """Raise ValueError unless ``name`` is plain, visible text. The empty name means that none was chosen."""
    if len(name) > NAME_CHARS_MAX:
        raise ValueError(f"a display name has at most {NAME_CHARS_MAX} characters")
    check_visible(name, "a display name")
    for char in name:
        if char.isascii() and not (char.isalnum() or char in PUNCTUATION):
            raise ValueError(
                f"a display name cannot contain '{char}'; use letters, digits, spaces and . , - _ ' ( ) + @ ! ?"
            )
    if name and all(unicodedata.category(char) == "Cf" for char in name):
        raise ValueError("a display name needs a visible character")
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
    """Return the label shown for a member. Names are not unique, so it always includes the end of the peer id.

    Labels stand in sentences that suggest commands, so a name never spells one.
    """
    name = name.replace("gossamer ", "gossamer\N{NO-BREAK SPACE}")
    return f"{name} ({shown_id(peer)})" if name else shown_id(peer)


def shown_id(peer: str) -> str:
    return peer[-8:]
