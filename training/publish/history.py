"""The training behind an export, which a run that starts from the export takes over.

It is kept in the tokenizer's config, like the private runs, and holds only what the model card shows.
"""

import json
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from gossamer.training.models.definition.pretrained_config import as_json
from gossamer.training.models.pretrained import TOKENIZER_CONFIG, Pretrained
from gossamer.training.spec.card import Languages
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.sections import RunId

KEY = "gossamer_history"


class History(msgspec.Struct, frozen=True, kw_only=True):
    training: EarlierSpec
    unit: Literal["tokens", "records"]
    """What ``training`` counts."""
    languages: Languages = ()
    taught_by: RunId | UnsetType = UNSET
    """The latest run on plain text."""
    context: Annotated[int, Meta(ge=1, le=1 << 24)] | UnsetType = UNSET
    """That of the last run, at which ``gossamer eval`` scores the export."""


def history_in(pretrained: Pretrained) -> History | None:
    """Raises msgspec.ValidationError. The model's files are untrusted."""
    stored = json.loads(pretrained.extra_files.get(TOKENIZER_CONFIG, "{}")).get(KEY)
    return None if stored is None else msgspec.convert(stored, History)


def with_history(tokenizer_config: str, history: History) -> str:
    return as_json(json.loads(tokenizer_config) | {KEY: msgspec.to_builtins(history)})
