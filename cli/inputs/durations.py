"""Parses the lengths of time that options take."""

import math
import re

import typer

_UNITS = {
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86400: "d day days",
    7 * 86400: "w week weeks",
}
_UNIT_S = {name: seconds for seconds, names in _UNITS.items() for name in names.split()}
_TERM = r"([0-9]{1,9}(?:\.[0-9]{1,9})?|\.[0-9]{1,9}) ?([a-z]{1,7}) ?"


def parse_time_s(text: str) -> float:
    """Convert a time such as ``90m``, ``1h30m``, ``1.5 hours`` or ``2d`` to seconds. Raises BadParameter."""
    plain = " ".join(text.lower().split())
    terms = re.findall(_TERM, plain) if re.fullmatch(f"(?:{_TERM}){{1,5}}", plain) else []
    if not terms or any(unit not in _UNIT_S for _, unit in terms):
        raise typer.BadParameter(
            f"{text!r} is not a duration; give each number a unit, as in 90m, 1h30m or 7d"
        )
    seconds = sum(float(number) * _UNIT_S[unit] for number, unit in terms)
    if not seconds:
        raise typer.BadParameter("the time must be more than zero, such as 90m")
    return seconds


def parse_duration_s(text: str) -> int:
    """Like ``parse_time_s``, but round up to whole seconds, and read a number without a unit as seconds."""
    seconds = parse_time_s(f"{text}s" if text.isdecimal() else text)
    return max(1, math.ceil(round(seconds, 3)))  # In floating point, 1.1h is slightly more than 3,960 s.


def time_argument(seconds: float) -> str:
    """Return a text that ``parse_time_s`` reads as ``seconds``."""
    unit = next((name for name in "dhm" if seconds % _UNIT_S[name] == 0), "s")
    return f"{seconds / _UNIT_S[unit]:.9g}{unit}"
