"""Helpers for the loosely typed values in a record, shared by the record and message parsers."""

import ast
import json
import math
import re
import warnings
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import islice

from gossamer.common.errors import Fix
from gossamer.training.data.documents import DECODE_TOKENS
from gossamer.training.data.parsing.columns import EXAMPLE, normal_name
from gossamer.training.data.read_report import SkipReason, printable_name

NAME_COLUMNS = [f"name your columns: --columns {EXAMPLE}", "or --columns text=COLUMN"]
TEXT_ONLY = "pass records that consist of text only: Gossamer does not train on images, audio or video"
KEYS_SHOWN = 12
LITERAL_CHARACTERS_MAX = 1 << 20
"""Python's parser needs far more memory than the JSON parser, so longer cells must be JSON."""


class UnusableExample(Exception):
    """An example cannot be learned. The message says why."""

    def __init__(
        self, detail: str, reason: SkipReason = SkipReason.MALFORMED_EXAMPLE, *, fix: Fix = ""
    ) -> None:
        super().__init__(detail)
        self.reason = reason
        self.fix = TEXT_ONLY if reason is SkipReason.MEDIA else fix
        """What to do if a file has only such examples."""


@dataclass(slots=True)
class Findings:
    """What the user must be told about one record."""

    ignored: dict[str, None] = field(default_factory=dict)
    """Field names, as an ordered set."""
    notes: list[str] = field(default_factory=list)
    media: str | None = None
    """A field of a message that holds an image, audio or video."""

    def ignore(self, name: str, value: object) -> None:
        """Note that the field ``name`` is not used, unless its ``value`` is blank."""
        if not is_blank(value):
            self.ignored[name] = None


def is_missing(value: object) -> bool:
    """Return whether ``value`` is null, or the NaN that pandas writes for it."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def is_blank(value: object) -> bool:
    return is_missing(value) or (isinstance(value, str | list | dict) and not value)


def is_media_name(name: str) -> bool:
    return re.fullmatch(r"(image|audio|video)s?(_?(url|path|file)s?)?", normal_name(name)) is not None


def flag_of(value: object) -> bool | None:
    """Return the truth value of a Boolean, 0 or 1, also if it is written as text. Otherwise return None."""
    if not isinstance(value, str | int | float):
        return None
    word = str(value).strip().lower()
    return True if word in ("true", "1", "1.0") else False if word in ("false", "0", "0.0") else None


def decoded(value: object) -> object:
    """Return the list or object that a table cell holds as text, or else ``value`` itself.

    The text may be JSON, or the Python literal that pandas writes.
    """
    if not isinstance(value, str) or not (text := value.strip()).startswith(("[", "{")):
        return value
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return _python_literal(text) if len(text) <= LITERAL_CHARACTERS_MAX else value


def _python_literal(text: str) -> object:
    try:
        with warnings.catch_warnings(action="ignore"):  # Unknown escape sequences cause warnings.
            return json.loads(json.dumps(ast.literal_eval(text)))
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
        return text


def json_text(value: object) -> str:
    try:
        return encodable(json.dumps(value, ensure_ascii=False, default=str))
    except RecursionError as error:
        raise UnusableExample("it is nested too deeply") from error


def encodable(text: str) -> str:
    """Replace lone surrogates, which JSON can express but UTF-8 cannot encode."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text


def describe_keys(keys: Collection[str]) -> str:
    names = [printable_name(key) for key in islice(keys, KEYS_SHOWN)]
    if not names:
        return "nothing"
    return f"the keys {', '.join(names)}{' and more' if len(keys) > KEYS_SHOWN else ''}"


def describe_type(value: object) -> str:
    kinds = {
        dict: "an object",
        list: "a list",
        int: "a number",
        float: "a number",
        bool: "true or false",
        str: "text",
    }
    return kinds.get(type(value), type(value).__name__)


def advice_for_unknown(keys: Iterable[str]) -> Fix:
    """Return what to do about records with these ``keys``, which are in no known format."""
    return NAME_COLUMNS if {"input_ids", "token_ids"}.isdisjoint(keys) else DECODE_TOKENS
