"""Finds the breaking changes between two descriptions of the public interface."""

from collections.abc import Iterator
from typing import Any

OUTPUT_SECTIONS = {"json"}
"""Narrowing the values of an output is compatible. Narrowing those of an input is not."""


def all_breaking_changes(before: dict[str, Any], now: dict[str, Any]) -> list[str]:
    return [
        change
        for name in before
        for change in breaking_changes(before[name], now[name], name, is_output=name in OUTPUT_SECTIONS)
    ]


def breaking_changes(before: Any, now: Any, path: str, *, is_output: bool = False) -> Iterator[str]:
    """Yield the path of everything that ``before`` allows and ``now`` does not."""
    if isinstance(before, dict):
        for key, value in before.items():
            inner = f"{path} > {key}"
            if key == "kinds" and "kinds" not in now and is_output:
                continue  # A free-form string became a set of choices.
            if key in {"ge", "gt", "min_length"}:
                if now.get(key, value) > value:
                    yield f"{inner}: {now[key]}, was {value}"
            elif key in {"le", "lt", "max_length"}:
                if now.get(key, value) < value:
                    yield f"{inner}: {now[key]}, was {value}"
            elif key == "arguments":
                yield from _arguments(value, now[key], inner)
            elif key == "required":
                continue
            elif key not in now:
                yield inner
            else:
                yield from breaking_changes(value, now[key], inner, is_output=is_output)
        if now.get("required") is True and not before.get("required") and not is_output:
            yield f"{path}: is now required"
    elif isinstance(before, list):
        if not is_output and (gone := [each for each in before if each not in now]):
            yield f"{path}: no {', '.join(map(str, gone))}"
    elif before != now:
        yield f"{path}: {now}, was {before}"


def _arguments(before: list[dict[str, Any]], now: list[dict[str, Any]], path: str) -> Iterator[str]:
    """Compare positional arguments by position. Their names may change."""
    for index, argument in enumerate(now):
        if index < len(before):
            yield from breaking_changes(
                before[index] | {"name": argument["name"]}, argument, f"{path} {index + 1}"
            )
        elif argument.get("required"):
            yield f"{path}: {argument['name']} is now required"
    yield from (f"{path}: no {argument['name']}" for argument in before[len(now) :])
