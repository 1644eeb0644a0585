"""The user's mapping from their own column names to the fields of a record."""

import difflib
import functools
import re
from collections.abc import Iterable
from dataclasses import dataclass

FIELDS = (
    "question",
    "input",
    "answer",
    "reasoning",
    "system",
    "tools",
    "messages",
    "prompt",
    "completion",
    "text",
)
IGNORE = "ignore"
EXAMPLE = "question=COLUMN,answer=COLUMN"
COLUMNS_HELP = (
    "Which columns of your records to use, if their names are not recognized: question=Frage,answer=Antwort."
    f" The fields are {', '.join(FIELDS)} and {IGNORE}."
)


@dataclass(frozen=True, slots=True)
class Columns:
    pairs: tuple[tuple[str, str], ...] = ()
    """Each field of ``FIELDS``, or ``IGNORE``, with its column as the user wrote it."""

    @classmethod
    def parse(cls, items: Iterable[str]) -> Columns:
        """Parse items of the form ``FIELD=COLUMN``. Raises ValueError."""
        pairs: list[tuple[str, str]] = []
        for item in items:
            written, _, column = (part.strip() for part in item.partition("="))
            field = written.lower()
            if not column:
                raise ValueError(f"{item!r} is not FIELD=COLUMN; write for example {EXAMPLE}")
            if field not in (*FIELDS, IGNORE):
                raise ValueError(f"there is no field {written!r}; {_advice(field, column)}")
            if field != IGNORE and field in dict(pairs):
                raise ValueError(f"the field {field} is given twice")
            if any(normal_name(column) == normal_name(other) for _, other in pairs):
                raise ValueError(f"the column {column!r} is given twice")
            pairs.append((field, column))
        return cls(tuple(pairs))

    def __bool__(self) -> bool:
        return bool(self.pairs)

    def __str__(self) -> str:
        return ",".join(f"{field}={column}" for field, column in self.pairs)


NO_COLUMNS = Columns()


@functools.lru_cache(maxsize=1024)
def normal_name(name: str) -> str:
    """Return the form in which names are compared: ``System Prompt`` and ``system_prompt`` are the same."""
    return re.sub(r"[\s_-]+", "_", name.strip().lower())


def _advice(field: str, column: str) -> str:
    if column.lower() in FIELDS:
        return f"the field comes first: {column.lower()}={field}"
    if near := difflib.get_close_matches(field, FIELDS, n=1):
        return f"did you mean {near[0]}?"
    return f"the fields are {', '.join(FIELDS)} and {IGNORE}"
