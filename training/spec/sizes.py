"""Numbers of parameters as users write them, such as 360M."""

import re

_UNITS = {"B": 10**9, "M": 10**6, "K": 10**3}


def parse_size(text: str) -> int | None:
    """Return None unless ``text`` is a number with an optional unit."""
    match = re.fullmatch(r"(\d{1,12}(?:\.\d+)?) ?([BMK]?)", text.strip().upper())
    return round(float(match[1]) * _UNITS.get(match[2], 1)) if match else None


def size_text(size: int) -> str:
    return next((f"{size / unit:.4g}{name}" for name, unit in _UNITS.items() if size >= unit), str(size))
