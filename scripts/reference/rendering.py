"""Helpers that turn docstrings and msgspec types into Markdown."""

import ast
import inspect
import itertools
import json
import re
from collections.abc import Iterable, Sequence

from msgspec import inspect as schema

COMMAND = "python -m scripts.reference"
PATTERNS = {
    "[0-9a-f]{16}": "16 hex digits",
    "[0-9a-f]{40}": "40 hex digits",
    "[0-9a-f]{64}": "64 hex digits",
    "([0-9a-f]{64})?": "64 hex digits, or empty",
    "12D3KooW[1-9A-HJ-NP-Za-km-z]{44}": "peer id",
    r"[A-Za-z0-9][\w.-]*(/[\w.-]+)?": "Hub name",
    "[A-Za-z0-9_][A-Za-z0-9_.-]*/[A-Za-z0-9_][A-Za-z0-9_.-]*": "Hub name",
}
"""Names for the patterns of strings."""
RANGE_ROWS_MIN = 6
"""This many consecutive rows of an earlier table are referred to by the first and the last."""


def page(title: str, *blocks: str) -> str:
    """Return a whole page, marked as generated."""
    marker = f"<!-- Generated from the code by `{COMMAND}`. Do not edit. -->"
    return "\n\n".join([f"# {title}", marker, *(block.strip() for block in blocks if block.strip())]) + "\n"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table without its empty columns, or an empty string if there are no rows."""
    columns = [column for column in zip(header, *rows, strict=True) if any(column[1:])]
    lines = [f"| {' | '.join(row)} |" for row in zip(*columns, strict=True)]
    return "\n".join([lines[0], "|---" * len(columns) + "|", *lines[1:]]) if lines else ""


def table_without_repeats(
    header: Sequence[str], rows: Iterable[list[str]], heading: str, seen: dict[str, str]
) -> str:
    """Return a table of the new rows, and a sentence that refers to earlier sections for the others.

    ``seen`` maps each row to the heading under which it first appeared, and is updated.
    """
    groups: dict[str, list[list[str]]] = {heading: []}
    for row in rows:
        groups.setdefault(seen.setdefault("|".join(row), heading), []).append(row)
    new = table(header, groups.pop(heading))
    repeats = [f"{_references(group, list(seen))} as for `{first}`" for first, group in groups.items()]
    if not repeats:
        return new
    return f"{new}\n\nAlso takes {'; '.join(repeats)}." if new else f"Takes {'; '.join(repeats)}."


def _references(rows: list[list[str]], order: list[str]) -> str:
    """Name ``rows`` in the ``order`` in which they first appeared, with long sequences as ranges."""
    numbered = sorted((order.index("|".join(row)), _names(row)) for row in rows)
    parts = []
    for _, sequence in itertools.groupby(enumerate(numbered), key=lambda each: each[1][0] - each[0]):
        names = [name for _, (_, name) in sequence]
        parts += [f"{names[0]} through {names[-1]}"] if len(names) >= RANGE_ROWS_MIN else names
    return ", ".join(parts)


def _names(row: list[str]) -> str:
    """Return the names in the first cell of ``row``, without the value that follows them."""
    return row[0][: row[0].rindex("`") + 1]


def prose(text: str | None) -> str:
    """Convert a docstring or help text to one line of Markdown that is safe in a table cell."""
    bulleted = re.sub(r"^\s*[*-] ", "\N{BULLET} ", text or "", flags=re.MULTILINE)
    line = " ".join(bulleted.split()).replace("``", "`")
    line = re.sub(r"\[bold\](.*?)\[/(?:bold)?\]", r"`\1`", line)
    # References to modules are meant for readers of the code.
    line = re.sub(r" \(`(?:gossamer\.)?(?:common|gossip|netsim|node|p2p|training)\.[\w.]+`\)", "", line)
    parts = line.split("`")
    parts[::2] = [_markup(part) for part in parts[::2]]
    return "`".join(parts).replace("|", r"\|").replace(" \N{BULLET}", "<br>\N{BULLET}")


def _markup(text: str) -> str:
    text = text.replace("<", "&lt;").replace("*", r"\*")
    text = re.sub(r"\bdocs/([A-Z-]+\.md)", r"[\1](\1)", text)
    return re.sub(r"(?<![\w-])--[a-z][a-z-]*", r"`\g<0>`", text)


def attribute_docs(cls: type) -> dict[str, str]:
    """Return the docstrings that follow the attributes of ``cls``, including inherited ones."""
    docs = {}
    for base in reversed(cls.__mro__):
        if not base.__module__.startswith("gossamer."):
            continue
        (definition,) = ast.parse(inspect.getsource(base)).body
        assert isinstance(definition, ast.ClassDef)
        for statement, following in itertools.pairwise(definition.body):
            match statement, following:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    docs[name] = text
    return docs


def toml_value(value: object) -> str:
    """Return ``value`` as TOML in a code span."""
    return f"`{json.dumps(value)}`"


def type_text(node: schema.Type) -> str:
    """Describe the values that a field accepts, with their bounds."""
    match node:
        case schema.Metadata(type=inner):
            return type_text(inner)
        case schema.UnionType(types=options):
            return " or ".join(type_text(each) for each in options if not isinstance(each, schema.NoneType))
        case schema.LiteralType(values=values):
            return ", ".join(map(toml_value, values))
        case schema.BoolType():
            return "boolean"
        case schema.IntType():
            return "integer" + bounds_text(node.ge, node.le, above=node.gt, below=node.lt)
        case schema.FloatType():
            return "number" + bounds_text(node.ge, node.le, above=node.gt, below=node.lt)
        case schema.StrType():
            length = bounds_text(node.min_length, node.max_length)
            pattern = node.pattern and node.pattern.removeprefix("^").removesuffix(r"\Z")
            if pattern is None or pattern in PATTERNS:
                return PATTERNS.get(pattern or "", "string") + (length and f"{length} characters")
            return "string" + (length and f"{length} characters") + f", matching `{pattern}`"
        case schema.BytesType():
            return "string in Base64"
        case schema.VarTupleType(item_type=item):
            length = bounds_text(node.min_length, node.max_length)
            return f"list ({type_text(item)})" + (length and f"{length} items")
        case schema.StructType():
            return "table"
        case schema.CustomType(cls=cls):
            return cls.__name__.lower()
    raise NotImplementedError(f"no description for {node}")


def bounds_text(
    low: float | None, high: float | None, *, above: float | None = None, below: float | None = None
) -> str:
    """Return bounds as a suffix such as ``, 1 to 8``, or an empty string if there are none."""
    if low is not None and high is not None:
        return f", {number(low)} to {number(high)}"
    bounds = {"at least": low, "above": above, "at most": high, "below": below}
    return "".join(f", {words} {number(value)}" for words, value in bounds.items() if value is not None)


def number(value: float, *, powers_above: int = 1 << 16) -> str:
    """Format a number exactly, writing large powers of two and of ten as such."""
    if value < 0:
        return f"-{number(-value, powers_above=powers_above)}"
    if value != int(value):
        return f"{value:g}"
    integer = int(value)
    if integer > powers_above and integer.bit_count() == 1:
        return f"2^{integer.bit_length() - 1}"
    if integer >= 10**6 and (integer + 1).bit_count() == 1:
        return f"2^{integer.bit_length()} - 1"
    if integer >= 10**6 and str(integer).rstrip("0") == "1":
        return f"10^{len(str(integer)) - 1}"
    return f"{integer:,}"
