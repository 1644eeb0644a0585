"""Everything in offered.json still exists: commands, options, settings, spec keys, JSON keys, run ids, Python API."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.compatibility.offered import offered

BEFORE = json.loads((Path(__file__).parent / "offered.json").read_text())
OUTPUT_SECTIONS = {"json"}
"""Narrowing the values of an output is compatible. Narrowing those of an input is not."""


@pytest.fixture(scope="module")
def now() -> dict[str, Any]:
    # Round-trip through JSON to turn tuples into lists.
    return json.loads(json.dumps(offered()))  # type: ignore[no-any-return]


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


@pytest.mark.parametrize("section", BEFORE)
def test_no_breaking_changes(section: str, now: dict[str, Any]) -> None:
    assert (
        list(breaking_changes(BEFORE[section], now[section], section, is_output=section in OUTPUT_SECTIONS))
        == []
    )


def test_breaking_changes_are_detected() -> None:
    before = {"a": {"takes": 1, "choices": ["x", "y"], "le": 5}, "b": {"takes": 0}}
    assert list(breaking_changes(before, before, "s")) == []
    assert list(breaking_changes(before, before | {"c": {"takes": 1}}, "s")) == []
    for now, expected in [
        ({"a": before["a"]}, "s > b"),
        (before | {"b": {"takes": 1}}, "s > b > takes: 1, was 0"),
        (before | {"b": {"takes": 0, "required": True}}, "s > b: is now required"),
        (before | {"a": {"takes": 1, "choices": ["x"], "le": 5}}, "s > a > choices: no y"),
        (before | {"a": {"takes": 1, "choices": ["x", "y"], "le": 4}}, "s > a > le: 4, was 5"),
    ]:
        assert list(breaking_changes(before, now, "s")) == [expected]
    assert list(_arguments([{"name": "a", "takes": 1}], [], "s")) == ["s: no a"]
    assert list(_arguments([], [{"name": "a", "takes": 1, "required": True}], "s")) == [
        "s: a is now required"
    ]
