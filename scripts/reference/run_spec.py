"""Generate docs/RUN-SPEC.md from the run spec's types and attribute docstrings."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect as schema

from gossamer.training.spec import defaults
from gossamer.training.spec.recipe import Table, recipe_defaults
from gossamer.training.spec.run_spec import RunSpec
from scripts.reference.rendering import (
    attribute_docs,
    page,
    prose,
    table,
    toml_value,
    type_text,
    without_repeats,
)

INTRODUCTION = """
A run spec is the TOML file that describes a run: the model, the kind of data, the optimizers and the merge schedule.
Its hash is the run id, so nodes whose specs differ in any value are in different runs. Unknown keys are rejected.
Options that belong to one machine are [settings](SETTINGS.md).

```sh
gossamer train new run.toml       # writes a commented spec with recommended values
gossamer config check run.toml    # validates it
```

The **Default** columns give the value of a key that the file omits, unless [its recipe](#recipes) has another.
Defaults never change, because they are part of the run id. Begin a handwritten spec with `recipe = 3`.
[ALGORITHMS.md](ALGORITHMS.md) explains the default algorithm, and [RESEARCH.md](RESEARCH.md#other-methods) the
alternatives. `outer.kind = "pairs"` (NoLoCo) and `outer.wire = "top64"` are experimental.
"""
RECIPE = """
With recipes 2 and 3, these defaults replace those above, according to the model. An empty cell means that the default
above applies. A section with another `kind` takes none of these values. Text and records also get `data.reader = 2`.
One-byte mode without adapters takes only that and `init = "shared"`. With recipe 2 or
`optimizer.kind = "adamw"`, LoRA takes the optimizer of the Hugging Face column, with a learning rate of 0.0002.
"""
TRAIN_NEW_NOTES = f"""
`gossamer train new` writes `recipe = 3`, the keys that are most often edited, and those that differ from the recipe.

* With a GPU, a fine-tune has {defaults.TUNING_STEPS} steps of {defaults.TOKENS_PER_STEP:,} tokens.
* Without a GPU, `model.context` is {defaults.tuning_context(None, accelerated=False)}, or
  {defaults.CPU_SHORT_CONTEXT} if a sample of the records fits into that, and `train.batch` and `train.steps` are
  reduced. Longer records [raise the context](DATA.md#long-records), but never above the model's own.
* `--context` sets `model.context`, and `--held-out` sets `data.held_out_share` and `data.held_out_bytes`.
* `--model` also writes `model.name` and `model.revision`, and `--lora` a `[model.lora]` table with its defaults.
* `--data` sets `data.source`, or the MLP's `inputs` and `classes`. With `--model`, a small data set lowers
  `train.steps` to about one epoch, and `exchange.every_steps` so that the run still has several merges.
* `--share-data` writes [`[data.shared]`](#datashared).
* `--public` sets `merge.replicas = 2`, `merge.newcomers = "earned"` and, with `nf2`, `outer.rate = 1.13`.
"""
HEADER = ["Key", "Type", "Default", "Description"]


def render() -> str:
    root = schema.type_info(RunSpec)
    assert isinstance(root, schema.StructType)
    return page(
        "Run spec reference",
        INTRODUCTION,
        "## Top level",
        table(HEADER, _rows(root, "", attribute_docs(RunSpec))),
        *_sections(root, "", level=2),
        "## Recipes",
        RECIPE,
        _recipe_table(),
        "## What train new writes",
        TRAIN_NEW_NOTES,
    )


def _tables_in(node: schema.Type) -> list[schema.StructType]:
    """Return the kinds of table that a field can hold: none for a plain value."""
    match node:
        case schema.StructType():
            return [node]
        case schema.UnionType(types=options):
            return [struct for option in options for struct in _tables_in(option)]
        case schema.Metadata(type=inner) | schema.VarTupleType(item_type=inner):
            return _tables_in(inner)
    return []


def _rows(struct: schema.StructType, prefix: str, docs: dict[str, str]) -> Iterator[list[str]]:
    for field in struct.fields:
        if not _tables_in(field.type):
            key = f"`{prefix}{field.encode_name}`"
            yield [key, type_text(field.type), _default(field), prose(docs.get(field.name))]


def _default(field: schema.Field) -> str:
    if field.required:
        return "required"
    return "not set" if field.default in (msgspec.NODEFAULT, msgspec.UNSET) else toml_value(field.default)


def _sections(parent: schema.StructType, prefix: str, level: int) -> Iterator[str]:
    for field in parent.fields:
        kinds = _tables_in(field.type)
        if not kinds:
            continue
        path = prefix + field.encode_name
        yield f"{'#' * level} {path}"
        # For an ordinary section, the field's docstring would only repeat that of its class.
        if len(kinds) > 1 or not isinstance(field.default, msgspec.Struct):
            yield prose(attribute_docs(parent.cls).get(field.name))
        if isinstance(field.type, schema.VarTupleType):
            yield f"Write up to {field.type.max_length} `[[{path}]]` tables."
        if len(kinds) > 1:
            tags = ", ".join(toml_value(kind.tag) for kind in kinds)
            default = toml_value(field.default.__struct_config__.tag)
            yield f"`{path}.{kinds[0].tag_field}` selects one of {tags}. The default is {default}."
        # A key that several kinds share needs a docstring in only the first of them.
        docs: dict[str, str] = {}
        seen: dict[str, str] = {}
        shown: list[list[str]] = []
        for kind in kinds:
            docs |= attribute_docs(kind.cls)
            heading = f'{path}.{kind.tag_field} = "{kind.tag}"'
            if len(kinds) > 1:
                yield f"{'#' * (level + 1)} {heading}"
            yield prose(inspect.getdoc(kind.cls))
            yield table(HEADER, without_repeats(_rows(kind, f"{path}.", docs), heading, seen))
            inner = list(_sections(kind, f"{path}.", level + 1))
            if inner and inner in shown:
                yield f"It takes the same `[{path}.*]` tables as the kind above."
            else:
                yield from inner
            shown.append(inner)


def _recipe_table() -> str:
    models = {
        "GPT": {"kind": "gpt"},
        "Hugging Face": {"kind": "huggingface"},
        "With LoRA": {"kind": "huggingface", "lora": {}},
        "MLP": {"kind": "mlp"},
        "Own loop": {"kind": "custom"},
    }
    columns = [dict(_flattened(recipe_defaults({"model": model}))) for model in models.values()]
    columns.append(dict(_flattened(recipe_defaults({"model": models["With LoRA"], "one_byte": {}}))))
    sections = [field.encode_name for field in msgspec.structs.fields(RunSpec)]
    keys = dict.fromkeys(key for column in columns for key in column)
    rows = (
        [f"`{key}`", *(toml_value(column[key]) if key in column else "" for column in columns)]
        for key in sorted(keys, key=lambda key: sections.index(key.partition(".")[0]))
    )
    return table(["Key", *models, "One-byte with LoRA"], rows)


def _flattened(fields: Table, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in fields.items():
        if isinstance(value, dict):
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value
