"""Translates a run spec into the rules by which its members read their data."""

from dataclasses import replace

from msgspec import UNSET

from gossamer.training.data.documents import DataError
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.splits.held_out import A_TENTH, HeldOutSize
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.spec.shared_data import SharedDataSpec

EXPANSION_MAX, EXPANDED_BYTES_FREE = 100, 64 << 20
"""Shared files may hold this many times their size in text, or this many bytes if that is more."""


def may_shard(spec: RunSpec) -> bool:
    """Return whether the members of a run prepare large data as they need it."""
    has_files = isinstance(spec.data, TextDataSpec | JsonlDataSpec)
    return has_files and spec.train.sampling == "disjoint" and not spec.privacy


def with_run_rules(location: DataLocation, spec: RunSpec) -> DataLocation:
    """Return ``location`` with the rules by which ``spec`` reads data."""
    mixed = tuple(
        each._replace(location=with_source_rules(each.location, spec, section))
        for each, section in zip(location.mixed, spec.mixed_sources, strict=False)
    )
    return replace(with_source_rules(location, spec, spec.shared_data), mixed=mixed)


def with_source_rules(location: DataLocation, spec: RunSpec, shared: SharedDataSpec | None) -> DataLocation:
    """Like ``with_run_rules``, for one source."""
    data = spec.data
    if not isinstance(data, TextDataSpec | JsonlDataSpec):
        return location
    if shared:
        location = _with_shared_rules(location, shared)
    share = A_TENTH.share if data.held_out_share is UNSET else data.held_out_share
    return replace(
        location,
        may_shard=location.may_shard and may_shard(spec),
        held_out=HeldOutSize(share, data.held_out_bytes),
        context=spec.model.context if isinstance(spec.model, HuggingFaceSpec) else None,
    )


def _with_shared_rules(location: DataLocation, shared: SharedDataSpec) -> DataLocation:
    """All members must get the same sequences from the files, so their own settings do not apply."""
    try:
        columns = Columns.parse(shared.columns) or location.columns
    except ValueError as error:
        raise DataError(
            "data.shared.columns in the run spec is invalid",
            why=str(error),
            fix="write the spec again: gossamer train new run.toml --data PATH --columns FIELD=COLUMN --share-data",
        ) from error
    text_bytes_max = max(EXPANDED_BYTES_FREE, EXPANSION_MAX * shared.size_bytes)
    return replace(
        location, columns=columns, plain_completions=shared.plain_completions, text_bytes_max=text_bytes_max
    )
