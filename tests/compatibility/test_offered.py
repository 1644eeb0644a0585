"""Everything in offered.json still exists: commands, options, settings, spec keys, JSON keys, run ids, Python API."""

import json

import pytest

from tests.compatibility.breaking import _arguments, all_breaking_changes, breaking_changes
from tests.compatibility.offered import LIST, as_text, offered

BEFORE = json.loads(LIST.read_text())


@pytest.fixture(scope="module")
def now():
    return json.loads(as_text(offered()))


def test_no_breaking_changes(now):
    assert all_breaking_changes(BEFORE, now) == []


def test_the_list_is_complete(now):
    assert now == BEFORE, "run: python -m tests.compatibility.offered"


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
