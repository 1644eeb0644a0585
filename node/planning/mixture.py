"""``--mix``: pins the further sources of a run's data."""

import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

from gossamer.common.errors import UsageError
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.config import SMALL_DATA_EPOCHS, NodeConfig
from gossamer.node.planning.data_files import DataSummary, inspect_location, locate_data
from gossamer.node.planning.length import Length, two_digits
from gossamer.node.planning.request import RunRequest
from gossamer.node.planning.shared_data import DataToShare
from gossamer.node.planning.text_checks import PlanWarning
from gossamer.training.data.loading.location import DataLocation, MixedSource
from gossamer.training.data.parsing.columns import NO_COLUMNS
from gossamer.training.data.parsing.records import MissingColumn
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import LABEL_CHARACTERS_MAX, MixedSourceSpec

REPETITION_TOLERANCE = 1.25
"""The epochs of a source are estimates, and suggested weights are rounded."""


def with_mixture(
    spec: RunSpec, pretrained: Pretrained, location: DataLocation, request: RunRequest, config: NodeConfig
) -> tuple[RunSpec, DataLocation, tuple[DataSummary, ...]]:
    """Add the further sources to the spec and the location of the first, and summarize them. Raises GossamerError."""
    assert request.data is not None
    assert spec.shared_data is not None
    first, *labels = _labels([request.data, *request.mix.paths])
    sections, sources, summaries = [], [], []
    for path, share, label in zip(request.mix.paths, request.mix.shares, labels, strict=True):
        to_share = DataToShare.of(path)
        place, summary = _inspect(locate_data(to_share.path, config), path)
        section = to_share.pinned_in(spec, place, summary, pretrained, request.runs_folder).shared_data
        assert section is not None
        fields: dict[str, Any] = structs.asdict(section) | {"label": label}
        sections.append(MixedSourceSpec(source=summary.source, share=share, **fields))
        sources.append(MixedSource(label, share, summary.source, place))
        summaries.append(summary)
    try:
        data = structs.replace(
            spec.data, shared=structs.replace(spec.shared_data, label=first), mixed=tuple(sections)
        )
        return structs.replace(spec, data=data), replace(location, mixed=tuple(sources)), tuple(summaries)
    except ValueError as error:
        raise UsageError(f"this data cannot be mixed: {error}") from error


def repetition_warnings(length: Length) -> Iterator[PlanWarning]:
    """Warn of a further source that would be memorized. The fix gives it the weight that it can bear."""
    readings = length.mix
    allowed = max(SMALL_DATA_EPOCHS, readings[0].epochs) if readings else math.inf
    repeated = [each for each in readings if each.epochs > REPETITION_TOLERANCE * allowed]
    weights = (100 * each.share * (allowed / each.epochs if each in repeated else 1) for each in readings)
    mix = ",".join(two_digits(weight).replace(",", "") for weight in weights)
    for each in repeated:
        yield PlanWarning(
            f"{each.label} would be read about {two_digits(each.epochs)} times, so the model may memorize it",
            f"add data to it, or read it {two_digits(allowed)} times: --mix {mix}",
        )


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
