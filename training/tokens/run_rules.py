"""Translates a run spec into the rules by which its members read their data."""

from __future__ import annotations

from dataclasses import replace

from msgspec import UNSET

from gossamer.training.data.corpus import DataLocation
from gossamer.training.data.held_out import A_TENTH, HeldOutSize
from gossamer.training.data.record_formats import CURRENT_READER, FIRST_READER
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec


def with_run_rules(location: DataLocation, spec: RunSpec) -> DataLocation:
    """Return ``location`` with the rules by which ``spec`` reads data."""
    data = spec.data
    if not isinstance(data, TextDataSpec | JsonlDataSpec):
        return location
    share = A_TENTH.share if data.held_out_share is UNSET else data.held_out_share
    if spec.recipe is UNSET:
        return replace(
            location, reader=data.reader or FIRST_READER, held_out=HeldOutSize(share), context=None
        )
    return replace(
        location,
        reader=CURRENT_READER,
        held_out=HeldOutSize(share, data.held_out_bytes),
        context=spec.model.context if isinstance(spec.model, HuggingFaceSpec) else None,
    )
