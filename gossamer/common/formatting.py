"""Formats counts, sizes and durations for users."""

import re


def format_bytes(count: float) -> str:
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def format_decimal_bytes(count: float) -> str:
    """Format an amount as providers state their allowances, such as 400 GB or 1.2 TB."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} TB" if count < 999.5 else f"{count:,.0f} TB"


def pluralize(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def duration(seconds: float) -> str:
    """Format seconds as 42s, 3m07s, 2h05m or 4d03h."""
    total = int(seconds)
    if total < 60:
        return f"{total}s"
    if total < 3600:
        return f"{total // 60}m{total % 60:02}s"
    if total < 86400:
        return f"{total // 3600}h{total % 3600 // 60:02}m"
    return f"{total // 86400}d{total % 86400 // 3600:02}h"


def rough_duration(seconds: float) -> str:
    """Format an estimate without false precision, as 42s, 3m10s, 12m, 2h05m or 4d03h."""
    unit_s = 1 if seconds < 60 else 10 if seconds < 600 else 60 if seconds < 86400 else 3600
    return re.sub(r"(?<=[mhd])00[smh]$", "", duration(max(1, round(seconds / unit_s)) * unit_s))


def percent(done: int, total: int) -> int:
    return min(100, max(0, 100 * done // max(1, total)))
