"""Turn msgspec validation errors into readable messages that name the key and suggest a valid value."""

import contextlib
import difflib
import re
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import msgspec
from msgspec import inspect

type Step = str | int
"""One component of a path into a document: a key or a list index."""

_AT_PATH = re.compile(r" - at `\$\.?([^`]*)`$")
_STEP = re.compile(r"([^.\[\]]+)|\[(\d+)\]|\[\.\.\.\]")
_UNKNOWN = re.compile(r"unknown field `([^`]*)`")
_MISSING = re.compile(r"missing required field `([^`]*)`")
_PATTERNS = {
    r"^[a-z0-9][a-z0-9._-]{0,47}\Z": 'of up to 48 lowercase letters, digits, dots and dashes, for example "my-run"',
    r"^[0-9a-f]{64}\Z": "of 64 hexadecimal digits",
    r"^([0-9a-f]{64})?\Z": "of 64 hexadecimal digits, or empty",
    r"^[0-9a-f]{40}\Z": "of 40 hexadecimal digits",
}


@dataclass(frozen=True, slots=True)
class Explanation:
    what: str
    why: str
    fix: str


@cache
def fields_of(schema: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """Return the fields of ``schema``. Cached, because msgspec takes longer to compute them than to parse a file."""
    return msgspec.structs.fields(schema)


def explain(error: msgspec.ValidationError, data: object, schema: Any) -> Explanation:
    """Explain the ``error`` that ``msgspec.convert(data, schema)`` raised."""
    message = str(error)
    at = _AT_PATH.search(message)
    path = at.group(1) if at else ""
    reason = message[: at.start()] if at else message
    node, value = _walk(inspect.type_info(schema), data, _steps(path))
    if unknown := _UNKNOWN.search(reason):
        return _unknown_key(unknown.group(1), path, node, schema)
    if missing := _MISSING.search(reason):
        return _missing_key(missing.group(1), path, node)
    # raised by the struct's __post_init__
    if isinstance(node, inspect.StructType) and isinstance(value, dict):
        return Explanation(
            f"{_section(path)}: {reason}", "these values cannot be used together", f"correct {_section(path)}"
        )
    return Explanation(
        f"{path} = {_format_value(value)} is not allowed" if path else reason,
        f"{path or 'the file'} must be {_allowed(node)}",
        (_suggestion(node, path, value) if isinstance(value, str) else "") or f"correct {path or 'the file'}",
    )


def with_default_kinds(data: dict[str, Any], schema: type[msgspec.Struct]) -> dict[str, Any]:
    """Return a copy of ``data`` in which every tagged-union section without a tag has the tag of its default."""
    filled = dict(data)
    for field in fields_of(schema):
        section = data.get(field.encode_name)
        if not isinstance(section, dict):
            continue
        default = field.default
        if (
            isinstance(default, msgspec.Struct)
            and (config := default.__struct_config__).tag_field is not None
        ):
            section = {config.tag_field: config.tag} | section
        if isinstance(field.type, type) and issubclass(field.type, msgspec.Struct):
            section = with_default_kinds(section, field.type)
        filled[field.encode_name] = section
    return filled


def nearest(name: str, known: Sequence[str]) -> str:
    """Return the entry of ``known`` that is closest to ``name``, or "" if none is close."""
    return next(iter(difflib.get_close_matches(name, known, n=1)), "")


def _suggestion(node: inspect.Type | None, path: str, value: str) -> str:
    """Suggest a replacement for ``value``, or return "" if there is no good guess."""
    plain = unicodedata.normalize("NFKC", value).strip().casefold()
    near = nearest(plain, _choices(node))
    if isinstance(node, inspect.StrType) and node.pattern:
        latin = unicodedata.normalize("NFKD", plain).encode("ascii", "ignore").decode()
        near = re.sub(r"[^a-z0-9._-]+", "-", latin).strip("._-")[:48]
        near = near if re.search(node.pattern, near) else ""
    kinds: dict[type, type] = {inspect.IntType: int, inspect.FloatType: float, inspect.BoolType: bool}
    if kind := kinds.get(type(node)):
        with contextlib.suppress(msgspec.ValidationError):
            bare: object = msgspec.convert(plain, kind, strict=False)
            return f"write it without quotes: {path.rpartition('.')[2]} = {_format_value(bare)}"
    return f"did you mean {near}?" if near else ""


def _unknown_key(key: str, path: str, node: inspect.Type | None, schema: Any) -> Explanation:
    known = _keys(node)
    near = nearest(key, known)
    elsewhere = [other for other in _paths(inspect.type_info(schema)) if other.rpartition(".")[2] == key]
    if not near and elsewhere:
        near = " or ".join(elsewhere[:3])
    return Explanation(
        f"there is no key {f'{path}.{key}' if path else key}",
        f"{_section(path)} has the keys {', '.join(known)}",
        f"did you mean {near}?" if near else "remove the key",
    )


def _missing_key(key: str, path: str, node: inspect.Type | None) -> Explanation:
    where = f"{path}.{key}" if path else key
    field, _ = _walk(node, {}, (key,))
    return Explanation(f"{where} is missing", "it has no default", f"set it to {_allowed(field)}")


def _steps(path: str) -> tuple[Step | None, ...]:
    """Split a msgspec error path. None stands for a dict value, because msgspec does not report its key."""
    return tuple(
        match[1] if match[1] else int(match[2]) if match[2] else None for match in _STEP.finditer(path)
    )


def _walk(
    node: inspect.Type | None, value: object, steps: Sequence[Step | None]
) -> tuple[inspect.Type | None, object]:
    """Return the type and the value at the end of ``steps``. The type is None if the schema has no such path."""
    current = node
    for step in steps:
        current = _descend(current, value, step)
        if isinstance(value, dict):
            value = value.get(step)
        elif isinstance(value, list | tuple) and isinstance(step, int) and step < len(value):
            value = value[step]
        else:
            value = None
    if isinstance(current, inspect.UnionType) and (member := _tagged_member(current, value)):
        current = member
    return current, value


def _descend(node: inspect.Type | None, value: object, step: Step | None) -> inspect.Type | None:
    match node:
        case inspect.UnionType(types=types):
            if member := _tagged_member(node, value):
                return _descend(member, value, step)
            structs = [option for option in types if isinstance(option, inspect.StructType)]
            if any(step == option.tag_field for option in structs):
                return inspect.LiteralType(_choices(node))
            inner = (_descend(option, value, step) for option in types)
            return next((child for child in inner if child is not None), None)
        case inspect.StructType(fields=fields):
            return next((field.type for field in fields if field.encode_name == step), None)
        case inspect.VarTupleType(item_type=item) | inspect.ListType(item_type=item):
            return item if isinstance(step, int) else None
        case inspect.DictType(value_type=item):
            return item
    return None


def _tagged_member(union: inspect.UnionType, value: object) -> inspect.StructType | None:
    """Return the member of a tagged union that the tag in ``value`` selects."""
    if not isinstance(value, dict):
        return None
    structs = [option for option in union.types if isinstance(option, inspect.StructType)]
    return next((option for option in structs if value.get(option.tag_field) == option.tag), None)


def _keys(node: inspect.Type | None) -> list[str]:
    if not isinstance(node, inspect.StructType):
        return []
    tag = [node.tag_field] if node.tag_field else []
    return tag + [field.encode_name for field in node.fields]


def _choices(node: inspect.Type | None) -> tuple[str, ...]:
    """Return the allowed values of a literal type or the tags of a union."""
    match node:
        case inspect.LiteralType(values=values):
            return tuple(str(value) for value in values)
        case inspect.UnionType(types=types):
            return tuple(str(option.tag) for option in types if isinstance(option, inspect.StructType))
    return ()


def _paths(node: inspect.Type | None, prefix: str = "") -> Iterator[str]:
    """Yield the dotted path of every key under ``node``, without descending into lists."""
    if isinstance(node, inspect.StructType):
        for field in node.fields:
            yield prefix + field.encode_name
            yield from _paths(field.type, f"{prefix}{field.encode_name}.")


def _allowed(node: inspect.Type | None) -> str:
    match node:
        case inspect.LiteralType(values=values):
            return "one of " + ", ".join(_format_value(value) for value in values)
        case inspect.BoolType():
            return "true or false"
        case inspect.IntType():
            return f"a whole number{_range_of(node)}"
        case inspect.FloatType():
            return f"a number{_range_of(node)}"
        case inspect.StrType(pattern=pattern):
            return f"text {_PATTERNS.get(pattern, f'that matches {pattern}')}" if pattern else "text"
        case (
            inspect.VarTupleType(item_type=item, min_length=min_length, max_length=max_length)
            | inspect.ListType(item_type=item, min_length=min_length, max_length=max_length)
        ):
            return f"a list{_count(min_length, max_length)}, each {_allowed(item)}"
        case inspect.UnionType(types=types):
            if choices := _choices(node):
                return "a section of the kind " + ", ".join(choices)
            return " or ".join(
                _allowed(option) for option in types if not isinstance(option, inspect.NoneType)
            )
        case inspect.StructType():
            return "a section with the keys " + ", ".join(_keys(node))
        case inspect.DictType():
            return "a section"
    return "what the schema says"


def _range_of(number: inspect.IntType | inspect.FloatType) -> str:
    bounds = {"from": number.ge, "above": number.gt, "to": number.le, "below": number.lt}
    return "".join(f" {word} {bound:,.15g}" for word, bound in bounds.items() if bound is not None)


def _count(min_length: int | None, max_length: int | None) -> str:
    if min_length and min_length == max_length:
        return f" of {min_length}"
    if max_length is not None:
        return f" of up to {max_length}" if not min_length else f" of {min_length} to {max_length}"
    return f" of at least {min_length}" if min_length else ""


def _section(path: str) -> str:
    return f"[{path}]" if path else "the file"


def _format_value(value: object) -> str:
    """Format a value as it would appear in TOML, truncated to 60 characters."""
    text = msgspec.json.encode(value, enc_hook=str).decode()
    return text if len(text) <= 60 else text[:57] + "..."
