"""Generate docs/RUN-SPEC.md from the run spec's types and attribute docstrings."""

import inspect
from collections.abc import Iterator

import msgspec
from msgspec import inspect as schema

from gossamer.node.planning.new_run import STEPS_MIN
from gossamer.node.planning.step_size import TOKENS_MIN
from gossamer.training.spec import defaults
from gossamer.training.spec.recommended import Table, defaults_for, with_defaults
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import MixedSourceSpec, SharedDataSpec
from scripts.reference.rendering import (
    attribute_docs,
    page,
    prose,
    table,
    table_without_repeats,
    toml_value,
    type_text,
)

INTRODUCTION = """
A run spec is the TOML file that describes a run: the model, the kind of data, the optimizers and the merge schedule.
Its hash is the run id, so nodes whose specs differ in any value are in different runs. Unknown keys are rejected.
Options that belong to one machine are [settings](SETTINGS.md).

```sh
gossamer train new run.toml       # writes a commented spec with recommended values
gossamer config check run.toml    # validates it
```

Begin a handwritten spec with `recipe = 6`. The **Default** columns give the value of an omitted key in a LoRA
fine-tune, and then any exceptions: for a *full* fine-tune, and for the built-in *GPT* and *MLP*. If you set the GPT's
`outer.variance_correction` to a boolean, `outer.momentum` defaults to 0.6 and `outer.warmup` to 0.3. `gossamer.Swarm`
uses the GPT's `schedule`, `merge` and `outer`, but without `outer.scale_with_swarm`.
[ALGORITHMS.md](ALGORITHMS.md) explains the defaults, and [RESEARCH.md](RESEARCH.md#other-methods) the alternatives.
"""
TRAIN_NEW_NOTES = f"""
`gossamer train new` and `gossamer run --model` fit a fine-tune on records to the data and the machine:

| | For GPUs | For CPUs |
|---|---|---|
| Tokens per step | {defaults.TOKENS_PER_STEP:,}, or as few as {TOKENS_MIN} if that keeps a GPU busy | \
{defaults.CPU_SHORT_CONTEXT} if the records fit, and otherwise {defaults.CPU_TOKENS_PER_STEP} |
| `train.steps` | One epoch divided by `--members`, and at least {STEPS_MIN}. Without data, {defaults.TUNING_STEPS} | \
The same, but at most {defaults.TUNING_STEPS}, and fewer for larger models |

Long records [raise the context](DATA.md#long-records), and with it the tokens per step. `--public` sets
`merge.replicas = 2`, `merge.newcomers = "earned"` and, for 2 bits, `outer.rate = {defaults.REPLICATED_NF2_RATE}`. It
selects AdamW for adapters. [Pretraining](PRETRAINING.md#defaults) and
[plain text](TEACHING.md#the-plan) have their own values.
"""
MODELS: dict[str, Table] = {
    "LoRA": {"kind": "huggingface", "lora": {}},
    "full": {"kind": "huggingface"},
    "GPT": {"kind": "gpt"},
    "MLP": {"kind": "mlp"},
}
TEXT_SECTIONS = ("data", "one_byte")
"""The defaults of these sections concern only language models."""
HEADER = ["Key", "Type", "Default", "Description"]
WRITTEN_BY_COMMANDS = (
    "data.pairs.",
    "data.shared.",
    "data.mixed.",
    "earlier.",
    "follows.",
    "plan.",
    "withdrawals.",
)
"""Users do not write these sections, so their types and defaults are left out."""


def render() -> str:
    root = schema.type_info(RunSpec)
    assert isinstance(root, schema.StructType)
    return page(
        "Run spec reference",
        INTRODUCTION,
        "## Top level",
        table(HEADER, _rows(root, "", attribute_docs(RunSpec))),
        *_sections(root, "", level=2, shown=set()),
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
    selected = {struct.tag_field: struct.tag} if struct.tag_field else {}
    for field in struct.fields:
        if not _tables_in(field.type):
            path = prefix + field.encode_name
            default = "required" if field.required else _defaults(path, field.default, selected)
            values = ["", ""] if path.startswith(WRITTEN_BY_COMMANDS) else [type_text(field.type), default]
            yield [f"`{field.encode_name}`", *values, prose(docs.get(field.name))]


def _defaults(path: str, plain: object, selected: Table) -> str:
    """Describe a key's defaults in a section of the ``selected`` kind. ``plain`` is that of its class."""
    section, _, key = path.rpartition(".")
    runs: dict[str, list[str]] = {}
    for name, model in MODELS.items():
        if name == "MLP" and section in TEXT_SECTIONS:
            continue
        written = {"model": model} | ({section: selected} if section else {})
        fields = with_defaults(written, defaults_for(written))
        runs.setdefault(_value(fields.get(section, fields).get(key, plain)), []).append(name)
    usual, *exceptions = runs
    return "<br>".join([usual, *(f"{', '.join(runs[value])}: {value}" for value in exceptions)])


def _value(value: object) -> str:
    return "not set" if value in (msgspec.NODEFAULT, msgspec.UNSET) else toml_value(value)


def _sections(parent: schema.StructType, prefix: str, level: int, shown: set[str]) -> Iterator[str]:
    """Yield the sections in ``parent``. Those that an earlier kind has ``shown`` are only named."""
    tables = {prefix + field.encode_name: field for field in parent.fields if _tables_in(field.type)}
    if repeated := [f"`{path}`" for path in tables if path in shown]:
        yield f"It also takes {', '.join(repeated)}."
    for path, field in tables.items():
        if path in shown:
            continue
        shown.add(path)
        kinds = _tables_in(field.type)
        yield f"{'#' * level} {path}"
        is_list = isinstance(field.type, schema.VarTupleType)
        about = prose(attribute_docs(parent.cls).get(field.name))
        if isinstance(field.type, schema.VarTupleType):
            yield f"{about} Write up to {field.type.max_length} `[[{path}]]` tables."
        # For an ordinary section, the field's docstring would only repeat that of its class.
        elif len(kinds) > 1 or not isinstance(field.default, msgspec.Struct):
            yield about
        if len(kinds) > 1:
            key = f"{path}.{kinds[0].tag_field}"
            default = _defaults(key, field.default.__struct_config__.tag, {})
            usual, *exceptions = default.split("<br>")
            yield f"The default `{key}` is {usual}" + (f" ({'; '.join(exceptions)})." if exceptions else ".")
        # A key that several kinds share needs a docstring in only the first of them.
        docs: dict[str, str] = {}
        seen: dict[str, str] = {}
        for kind in kinds:
            docs |= attribute_docs(kind.cls)
            heading = f'{path}.{kind.tag_field} = "{kind.tag}"'
            if len(kinds) > 1:
                yield f"{'#' * (level + 1)} {heading}"
            if not is_list:
                yield prose(inspect.getdoc(kind.cls))
            rows = list(_rows(kind, f"{path}.", docs))
            if kind.cls is MixedSourceSpec:  # It begins with the keys that it inherits.
                inherited = {f"`{name}`" for name in SharedDataSpec.__struct_fields__}
                seen = {"|".join(row): "data.shared" for row in rows if row[0] in inherited}
            yield table_without_repeats(HEADER, rows, heading, seen)
            yield from _sections(kind, f"{path}.", level + 1, shown)
