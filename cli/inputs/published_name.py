"""Asks a new member whether its name may be published."""

import sys

from gossamer.cli.inputs.confirmation import can_ask, confirm

PUBLISHED = "may be published in the model card and in pictures of the run"


def published_name(name: str) -> str:
    """Return ``name``, or none if the user at the terminal withholds it. Every member can export the names it sees."""
    if not (name and _is_attended()):
        return name
    return name if confirm(f"Your name {PUBLISHED}. Join as {name}, and not under a random id?") else ""


def _is_attended() -> bool:
    return can_ask() and sys.stderr.isatty()
