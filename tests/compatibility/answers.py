"""Compares the keys of a command's JSON output with those that a release printed."""

from collections.abc import Iterator
from typing import Any


def shape(value: Any) -> Any:
    """Return the nested keys of ``value``. Keys that are peer ids become a placeholder."""
    if isinstance(value, dict):
        return {"PEER" if key.startswith("12D3KooW") else key: shape(inner) for key, inner in value.items()}
    return [shape(value[0])] if isinstance(value, list) and value and isinstance(value[0], dict) else None


def missing_keys(before: Any, now: Any, path: str = "") -> Iterator[str]:
    """Yield the keys of ``before`` that ``now`` lacks. A null or an empty list in ``now`` matches anything."""
    if isinstance(before, dict) and now is not None:
        for key, inner in before.items():
            if key not in now:
                yield f"{path}.{key}"
            else:
                yield from missing_keys(inner, now[key], f"{path}.{key}")
    elif isinstance(before, list) and now:
        yield from missing_keys(before[0], now[0], f"{path}[]")
