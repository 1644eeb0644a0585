"""The ``[data.shared]`` section, which arrives from strangers."""

import pytest

from gossamer.node.data_text import data_text
from gossamer.training.spec.run_spec import (
    RECIPE,
    SpecError,
    canonical_bytes,
    parse_run_spec,
    spec_as_toml,
    spec_from_bytes,
    spec_from_fields,
)
from gossamer.training.spec.shared_data import SHARED_BYTES_MAX

PINNED = {"size_bytes": 2048, "listing": "ab" * 32, "listing_bytes": 100}
ON_HUB = {"name": "acme/chats", "revision": "cd" * 20}


def spec_with(shared, **fields):
    data = {"source": "jsonl"} | ({} if shared is None else {"shared": PINNED | shared})
    return spec_from_fields({"name": "a", "recipe": RECIPE, "data": data} | fields, origin="of the test")


def test_section_survives_both_forms_and_is_absent_from_other_runs():
    spec = spec_with(ON_HUB | {"description": 'Grüße "x"', "columns": ["question=Frage"], "split": "a"})
    assert spec_from_bytes(canonical_bytes(spec)) == parse_run_spec(spec_as_toml(spec)) == spec
    assert spec_with(None).shared_data is None
    assert b"listing" not in canonical_bytes(spec_with(None))


@pytest.mark.parametrize(
    ("shared", "key"),
    [
        ({"size_bytes": SHARED_BYTES_MAX + 1}, "size_bytes"),
        ({"description": "a\x1b[2J"}, "description"),
        ({"description": "a\nb"}, "description"),
        ({"name": "acme/chats"}, "revision"),
        (ON_HUB | {"name": "../api"}, "name"),
        (ON_HUB | {"revision": "main"}, "revision"),
        (ON_HUB | {"config": "../x"}, "config"),
        ({"split": "train"}, "split"),
    ],
)
def test_bad_values_are_refused(shared, key):
    with pytest.raises(SpecError, match=key):
        spec_with(shared)


def test_a_run_that_cannot_divide_data_cannot_share_it():
    with pytest.raises(SpecError, match=r"data\.shared needs"):
        spec_with({}, schedule={"preset": "every"})


def test_text_says_what_is_shared_or_what_to_bring():
    text = data_text(spec_with(ON_HUB | {"description": "20 conversations"}))
    assert all(fact in text for fact in ("20 conversations", "2.0 KiB", "acme/chats@cdcdcdcd"))
    assert "founder's files" in data_text(spec_with({}))
    assert all(fact in data_text(spec_with(None)) for fact in ("brings its own", "conversations", ".jsonl"))
