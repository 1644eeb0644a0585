"""Parses amounts of data and data rates as people write them. A unit that could mean bits or bytes is refused."""

import re
from fractions import Fraction
from typing import Literal

Period = Literal["second", "day", "month"]

_AMOUNT = re.compile(
    r"(?P<number>\d{1,30}(?:\.\d{1,30})?) ?(?P<prefix>[kmgt]?)(?P<binary>i?)(?P<unit>b|bits?|bytes?|)"
    r"(?:(?P<ps>ps)|(?: ?/ ?| per | a )(?P<period>[a-z]+))?",
    re.IGNORECASE | re.ASCII,
)
_PERIODS = {
    **dict.fromkeys(("s", "sec", "second"), "second"),
    **dict.fromkeys(("d", "day"), "day"),
    **dict.fromkeys(("mo", "month"), "month"),
}
_EXAMPLES = {
    None: "20 GiB or 500 MB",
    "second": "8 Mbit/s or, which is the same, 1 MB/s",
    "day": "20 GB or 500 MB",
    "month": "400 GB or 1.2 TB",
}


def parse_bytes(text: str, per: Period | None = None) -> int:
    """Parse ``20 GiB``, ``1.5 gb`` or a plain count of bytes. Raises ValueError.

    An amount ``per`` period may name that period, as in ``8 Mbit/s`` or ``40 GB a day``.
    """
    kind = "a rate" if per == "second" else f"an amount per {per}" if per else "a size"
    match = _AMOUNT.fullmatch(" ".join(text.split()))
    period = match and ("s" if match["ps"] else match["period"])
    if match is None or (period and _PERIODS.get(period.lower(), period) != per):
        raise ValueError(f"{text!r} is not {kind}; write for example {_EXAMPLES[per]}")
    base = 1024 if match["binary"] else 1000
    amount = Fraction(match["number"]) * base ** " kmgt".index(match["prefix"].lower() or " ")
    count = int(amount / 8 if _is_in_bits(match, is_rate=per == "second") else amount)
    if amount and not count:  # For a limit, 0 would mean that there is none.
        raise ValueError(f"{text!r} is less than a byte; write for example {_EXAMPLES[per]}")
    return count


def _is_in_bits(match: re.Match[str], *, is_rate: bool) -> bool:
    """Providers write ``Mbps`` and ``Mb/s`` for bits, whereas an amount in ``gb`` is always meant in bytes."""
    unit, prefix = match["unit"], match["prefix"]
    if unit.lower().startswith("bit"):
        return True
    if unit == "b" and is_rate and (match["ps"] or (prefix.isupper() and match["period"])):
        return True
    is_unclear = match["ps"] in ("ps", "PS") and (not unit or match["ps"] == "PS")
    if is_unclear or (unit == "b" and (is_rate or prefix.isupper())):
        amount, period = (
            f"{match['number']} {prefix.upper()}{match['binary'].lower()}",
            "/s" if is_rate else "",
        )
        raise ValueError(
            f"{match[0]!r} could mean bits or bytes;"
            f" write {amount}bit{period}, or {amount}B{period} for eight times as much"
        )
    return False
