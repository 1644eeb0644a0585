"""Everything in offered.json still exists: commands, options, settings, spec keys, JSON keys, run ids, Python API."""

from __future__ import annotations

import json

import pytest

from gossamer.training.spec.run_spec import parse_run_spec, run_id
from tests.compatibility.breaking import _arguments, all_breaking_changes, breaking_changes
from tests.compatibility.offered import LIST, as_text, offered

BEFORE = json.loads(LIST.read_text())
GENERATED_IDS = {
    "scratch": "e2e0333d1aa0e2b9aaca220a64fbd49d2e847c62562d6555a8a509d7ec12ef59",
    "full": "75b7eb97513d6c0e29980071e0148f4279db334020850639289c05e97d70f8ea",
    "lora": "5f1b942cd27cf9e9da7f4a57f6cebadbc5956ae63fbb6018d547f4ec3a8a018d",
    "public": "0df8dfffbb6a70e70cdee08335dc57b1a9fd863b243de23a0f0254536db4bac1",
    "mlp": "c633a126cc4735fc4b034602bce9d758b13e4d2a1d9a3665028a4c54e61bb93a",
    "custom": "85696ee3487e1a19227677501246318a2cbe4e10a9f13f90f9b2e081b71049f6",
}
"""The ids that version 0.1.0 gave to the specs that it generated, which are in ``specs/``."""
RECIPE_4_IDS = {
    "": "7d6b66c5a5541541f48c1ee301bdd50a",
    'model.kind = "huggingface"': "5f81f635e7a07da9e36d54418012fbf2",
    'model.kind = "huggingface"\nmodel.from_scratch = true': "95ea2103f3d0ed4badf15fe452bd62e2",
    'model.kind = "huggingface"\n[model.lora]': "1a5f17fa8f1d59671349b0753c76d090",
    "[one_byte]": "b0cafd5f1955ee8412d1da757f327086",
    'model.kind = "huggingface"\n[model.lora]\n[one_byte]': "af15d9267b28e0e64415a226d3642f4e",
}
"""The first halves of the ids that version 0.4.0 gave to specs that leave all other keys to the recipe."""
RECIPE_5_IDS = {
    "": "07a1081a743bbb4d36c4f960ffd9401c",
    'model.kind = "huggingface"': "d06b3102d52e3576efe52f972e3873ac",
    'model.kind = "huggingface"\nmodel.from_scratch = true': "0fce1c6ad1ef96eef099a24d3c153820",
    'model.kind = "huggingface"\nmodel.from_scratch = true\nouter = { kind = "nesterov", shards = 4 }': (
        "c5fcd067a5d27a89688d315a2cbf8e82"
    ),
    'model.kind = "huggingface"\n[model.lora]': "761b9e4b0c77984107834c51669531be",
    "[one_byte]": "4acfb8a2254cec7b82adf393fac41e20",
    'model.kind = "huggingface"\n[model.lora]\n[one_byte]': "3d184f128f2cf0efb5b162d126a11b0c",
}
"""The same for version 0.5.0."""


@pytest.fixture(scope="module")
def now():
    return json.loads(as_text(offered()))


def test_no_breaking_changes(now):
    assert all_breaking_changes(BEFORE, now) == []


def test_the_list_is_complete(now):
    assert now == BEFORE, "run: python -m tests.compatibility.offered"


@pytest.mark.parametrize("name", GENERATED_IDS)
def test_specs_generated_by_the_first_version_keep_their_ids(name):
    spec = parse_run_spec((LIST.parent / "specs" / f"{name}.toml").read_text())
    assert run_id(spec).hex() == GENERATED_IDS[name]


@pytest.mark.parametrize("keys", RECIPE_4_IDS)
def test_the_defaults_of_recipe_4_keep_their_ids(keys):
    spec = parse_run_spec(f'name = "run"\nrecipe = 4\n{keys}')
    assert run_id(spec).hex().startswith(RECIPE_4_IDS[keys])


@pytest.mark.parametrize("keys", RECIPE_5_IDS)
def test_the_defaults_of_recipe_5_keep_their_ids(keys):
    spec = parse_run_spec(f'name = "run"\nrecipe = 5\n{keys}')
    assert run_id(spec).hex().startswith(RECIPE_5_IDS[keys])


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
