"""Where a member keeps a run's shared data. It is in the run's folder, so that removing the run removes it too."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from gossamer.node.shared_data.streamed import streamed_location
from gossamer.training.data.loading.location import DataLocation, MixedSource
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import MixedSourceSpec, SharedDataSpec
from gossamer.training.tokens.run_rules import with_source_rules

FOLDER = "data"


def shared_location(run_folder: Path, spec: RunSpec) -> DataLocation:
    """Raises GossamerError if the spec's column mapping is invalid, or if streamed data cannot be listed."""
    return mixed_location(
        spec, [source_location(run_folder, spec, shared) for shared, _ in spec.shared_sources]
    )


def mixed_location(spec: RunSpec, locations: Sequence[DataLocation]) -> DataLocation:
    """Combine the locations of all shared sources."""
    pairs = zip(spec.mixed_sources, locations[1:], strict=True)
    mixed = (MixedSource(each.label or "", each.share, each.source, location) for each, location in pairs)
    return replace(locations[0], mixed=tuple(mixed))


def source_location(run_folder: Path, spec: RunSpec, shared: SharedDataSpec) -> DataLocation:
    location = DataLocation(run_folder / folder_name(shared), may_shard=True)
    if shared.streamed:
        location = streamed_location(shared)
    # A closed run's folder is never changed, so the home's cache takes its tokens.
    cache = (
        run_folder.parent.with_name("tokens")
        if spec.is_closed
        else run_folder / folder_name(shared, "tokens")
    )
    return with_source_rules(replace(location, cache=cache), spec, shared)


def folder_name(shared: SharedDataSpec, stem: str = FOLDER) -> str:
    return f"{stem}-{shared.listing[:16]}" if isinstance(shared, MixedSourceSpec) else stem


def is_downloaded(run_folder: Path, shared: SharedDataSpec) -> bool:
    """Return whether all files of a source are present. Only a starting node verifies them."""
    files = [
        file
        for file in (run_folder / folder_name(shared)).glob("*")
        if file.is_file() and file.suffix != ".part"
    ]
    return sum(file.stat().st_size for file in files) == shared.size_bytes
