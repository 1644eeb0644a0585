"""Generate docs/RUN-SPEC.md from the run spec's types and attribute docstrings."""

from __future__ import annotations

import inspect
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec import inspect as schema

from gossamer.cli.inputs.data_files import labelled_run
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec
from scripts.reference.rendering import attribute_docs, page, prose, table, toml_value, type_text

INTRODUCTION = """
A run spec is the TOML file that describes a run: the model, the kind of data, the optimizers and the merge schedule.
Its hash is the run id, so nodes whose specs differ in any value are in different runs. Unknown keys are rejected.
Options that belong to one machine are [settings](SETTINGS.md).

```sh
gossamer train new run.toml       # writes a commented spec with recommended values
gossamer config check run.toml    # validates it
```

The **Default** columns give the value of a key that the file omits. Defaults never change, because they are part of
the run id, so they are not always the best choice: start from [what `train new` writes](#what-train-new-writes).
[ALGORITHMS.md](ALGORITHMS.md) explains the methods. `outer.kind = "pairs"` (NoLoCo) and `outer.wire = "top64"` are
experimental; [QUALITY.md](QUALITY.md) has their results.
"""
TRAIN_NEW = """
`gossamer train new` writes these values in place of the defaults. An empty cell means that the default applies, or
that the key does not exist for that kind.
"""
TRAIN_NEW_NOTES = f"""
* The fine-tuning columns assume a GPU.
* Without a GPU, `model.context` is {defaults.tuning_context(None, accelerated=False)}, or
  {defaults.CPU_SHORT_CONTEXT} if a sample of the records fits into that, and `train.batch` and `train.steps` are
  reduced. The context never exceeds the model's own.
* `--model` also writes `model.name` and `model.revision`, and `--lora` a `[model.lora]` table with its defaults.
* `--data` sets `data.source`, or the MLP's `inputs` and `classes`. With `--model`, a small data set lowers
  `train.steps` to about one epoch, and `exchange.every_steps` so that the run still has several merges.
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
        "## What train new writes",
        TRAIN_NEW,
        _train_new_table(),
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
        for kind in kinds:
            docs |= attribute_docs(kind.cls)
            if len(kinds) > 1:
                yield f'{"#" * (level + 1)} {path}.{kind.tag_field} = "{kind.tag}"'
            yield prose(inspect.getdoc(kind.cls))
            yield table(HEADER, _rows(kind, f"{path}.", docs))
            yield from _sections(kind, f"{path}.", level + 1)


def _train_new_table() -> str:
    specs = {
        "From scratch": defaults.default_run("run"),
        "`--model`": _fine_tuning_spec(msgspec.UNSET),
        "`--model --lora`": _fine_tuning_spec(LoraSpec()),
        "`--data FILE.npz`": _labelled_spec(),
    }
    columns = [dict(_non_defaults(spec, "")) for spec in specs.values()]
    sections = [field.encode_name for field in msgspec.structs.fields(RunSpec)]
    keys = dict.fromkeys(key for column in columns for key in column)
    rows = (
        [f"`{key}`", *(toml_value(column[key]) if key in column else "" for column in columns)]
        for key in sorted(keys, key=lambda key: sections.index(key.partition(".")[0]))
    )
    return table(["Key", *specs], rows)


def _fine_tuning_spec(lora: LoraSpec | msgspec.UnsetType) -> RunSpec:
    model = HuggingFaceSpec(lora=lora, context=defaults.tuning_context(None, accelerated=True))
    return defaults.fine_tuning_run("run", model=model, source="text", parameters=1, accelerated=True)


def _labelled_spec() -> RunSpec:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "examples.npz")
        np.savez(path, x=np.linspace(0, 1, 200).reshape(100, 2), y=np.arange(100) % 2)
        return labelled_run("run", path)


def _non_defaults(section: msgspec.Struct, prefix: str) -> Iterator[tuple[str, Any]]:
    for field in msgspec.structs.fields(section):
        path, value = prefix + field.encode_name, getattr(section, field.name)
        if isinstance(value, msgspec.Struct):
            config = value.__struct_config__
            if config.tag is not None and type(value) is not type(field.default):
                yield f"{path}.{config.tag_field}", config.tag
            yield from _non_defaults(value, f"{path}.")
        elif not field.required and value != field.default:
            yield path, value
