"""``--mix``: pins the further sources of a run's data."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from msgspec import structs

from gossamer.common.errors import UsageError
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.data_files import DataSummary, inspect_location, locate_data
from gossamer.node.planning.request import RunRequest
from gossamer.node.planning.shared_data import DataToShare
from gossamer.training.data.loading.location import DataLocation, MixedSource
from gossamer.training.data.parsing.columns import NO_COLUMNS
from gossamer.training.data.parsing.records import MissingColumn
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import LABEL_CHARACTERS_MAX, MixedSourceSpec


def with_mixture(
    spec: RunSpec, pretrained: Pretrained, location: DataLocation, request: RunRequest, config: NodeConfig
) -> tuple[RunSpec, DataLocation]:
    """Add the further sources to a spec that pins the first, and to its location. Raises GossamerError."""
    assert request.data is not None
    assert spec.shared_data is not None
    first, *labels = _labels([request.data, *request.mix.paths])
    sections, sources = [], []
    for path, share, label in zip(request.mix.paths, request.mix.shares, labels, strict=True):
        to_share = DataToShare.of(path)
        place, summary = _inspect(locate_data(to_share.path, config), path)
        section = to_share.pinned_in(spec, place, summary, pretrained, request.runs_folder).shared_data
        assert section is not None
        fields = structs.asdict(section) | {"label": label}
        sections.append(MixedSourceSpec(source=summary.source, share=share, **fields))
        sources.append(MixedSource(label, share, summary.source, place))
    try:
        data = structs.replace(
            spec.data, shared=structs.replace(spec.shared_data, label=first), mixed=tuple(sections)
        )
        return structs.replace(spec, data=data), replace(location, mixed=tuple(sources))
    except ValueError as error:
        raise UsageError(f"this data cannot be mixed: {error}") from error


def _inspect(location: DataLocation, name: Path) -> tuple[DataLocation, DataSummary]:
    """The column mapping applies only to the sources that have those columns."""
    try:
        return location, inspect_location(location, name)
    except MissingColumn:
        return _inspect(replace(location, columns=NO_COLUMNS), name)


def _labels(paths: list[Path]) -> list[str]:
    """Every member sees the labels, so they never name the founder's files."""
    names = [
        hub.repository[: LABEL_CHARACTERS_MAX - 4] if (hub := HubName.of(path)) else f"source {number}"
        for number, path in enumerate(paths, start=1)
    ]
    return [
        name if names.count(name) == 1 else f"{name} ({number})" for number, name in enumerate(names, start=1)
    ]
