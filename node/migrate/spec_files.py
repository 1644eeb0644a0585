"""Spec files from before the latest recipe. One names the run that it began, and otherwise gets today's defaults."""

from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.common.schema_errors import with_default_kinds
from gossamer.node.migrate.closed_specs import FIRST, has_split_recipe, without_split_recipe
from gossamer.training.spec.recommended import Table, defaults_for, with_defaults
from gossamer.training.spec.run_spec import RECIPE, RunSpec, read_spec_fields, spec_in_file

_PINNED = frozenset(
    {"files", "files_bytes", "parameters", "revision", "name", "config_from", "base", "start"}
)
"""The keys that a start may fill in. It also adds to ``model.lora.train_tokens``."""


@dataclass(frozen=True, slots=True)
class SpecFile:
    path: Path
    fields: Table

    @classmethod
    def read(cls, path: Path) -> SpecFile:
        """Raises SpecError."""
        return cls(path, read_spec_fields(path))

    def spec(self) -> RunSpec:
        """Return the spec of a new run. Raises SpecError."""
        return spec_in_file(without_split_recipe(self.fields), self.path)

    @property
    def is_outdated(self) -> bool:
        return self.fields.get("recipe") != RECIPE or has_split_recipe(self.fields)

    @property
    def note(self) -> str:
        """What its user should know when a new run starts from it; empty if the file is current."""
        if not self.is_outdated:
            return ""
        remove = ", and remove data.split_recipe" if has_split_recipe(self.fields) else ""
        return (
            f"{self.path.name} gets today's rules and defaults, which differ from those of earlier versions;"
            f" to confirm that, set recipe = {RECIPE} at its top{remove}"
        )

    def began(self, stored: RunSpec) -> bool:
        """Return whether an earlier release has started the run of ``stored`` from this file."""
        if not self.is_outdated:
            return False
        try:
            written = msgspec.to_builtins(self.as_released())
        except msgspec.ValidationError:
            return False
        if stored.start:
            written["init"] = "shared"
        return _agrees(written, msgspec.to_builtins(stored))

    def as_released(self) -> RunSpec:
        """Return the spec as the release that introduced its recipe has parsed it. Raises ValidationError."""
        fields = {"recipe": FIRST} | without_split_recipe(self.fields)
        return msgspec.convert(with_default_kinds(with_defaults(fields, _defaults(fields)), RunSpec), RunSpec)


def _defaults(fields: Table) -> Table:
    """Return the defaults of the recipe of ``fields``. Each earlier table is one that another kind of run has today."""
    match fields:
        case {"recipe": 1}:  # The classes' defaults.
            return {}
        case {"recipe": 2}:  # No whitening, a fixed outer momentum, and an interval that ignores the length.
            return defaults_for(
                fields | {"optimizer": {"kind": "adamw"}, "outer": {"variance_correction": True}, "train": {}}
            )
        case {"recipe": 4, "model": {"from_scratch": True}}:  # The built-in GPT's cosine.
            return defaults_for({"train": fields.get("train")})
    return defaults_for(fields)


def _agrees(written: Table, stored: Table) -> bool:
    """Compare two specs, apart from what pins the base model. ``written`` may leave that open."""
    for key in written.keys() | stored.keys():
        ours, theirs = written.get(key), stored.get(key)
        if isinstance(ours, dict) and isinstance(theirs, dict):
            if not _agrees(ours, theirs):
                return False
        elif ours != theirs and key != "train_tokens" and not (key in _PINNED and not (ours and theirs)):
            return False
    return True
