"""Durations on the command line, such as ``30m`` or ``7d``."""

import re

import typer


def parse_duration_s(text: str) -> int:
    """Convert a duration such as ``90s``, ``30m``, ``12h`` or ``7d`` to seconds."""
    match = re.fullmatch(r"(\d{1,9})([smhd]?)", text)
    if match is None or int(match[1]) == 0:
        raise typer.BadParameter(f"{text!r} is not a duration; write for example 12h or 7d")
    return int(match[1]) * {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}[match[2]]
