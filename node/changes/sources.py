"""Adds, withdraws and reweights the sources of a run's shared data."""

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from msgspec import UNSET, structs

from gossamer.common.errors import UsageError
from gossamer.common.formatting import format_bytes
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.data_files import DataSummary, inspect_location, locate_data
from gossamer.node.planning.length import with_warmup_for
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.node.planning.teaching import added_text
from gossamer.node.planning.teaching.earlier_text import EarlierText, Kind
from gossamer.node.rules.plans import FIRST_TEXT, first_plan, terms_of
from gossamer.node.shared_data.location import mixed_location
from gossamer.node.shared_data.provenance import Originals, Provenance
from gossamer.node.shared_data.records import waiting_folder
from gossamer.training.data.documents import Document, document_bytes
from gossamer.training.data.held_out_pin import HeldOutPin, held_out_passages
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.read_report import ReadReport, printable_name
from gossamer.training.data.shards.documents import Source
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.card import CardSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.spec.shared_data import ADDED_TEXT, SOURCES_MAX, MixedSourceSpec, SharedDataSpec
from gossamer.training.tokens.run_rules import with_run_rules

ADDED_FACTOR_MAX = 10.0
"""An addition lengthens a run by at most this many times its first length."""
FIRST_SHARE_MIN = 0.01
"""The first source defines an epoch, so it is still read after a late addition."""


@dataclass(frozen=True, slots=True)
class Part:
    """One source, and the steps that a plan gives it."""

    section: SharedDataSpec
    kind: Source
    steps: float
    location: DataLocation


def parts_of(spec: RunSpec, stored: DataLocation) -> list[Part]:
    """Each source gets a label and its own license, so that both outlast a change of the others."""
    kinds: list[Source] = ["jsonl" if isinstance(spec.data, JsonlDataSpec) else "text"]
    kinds += [each.source for each in spec.mixed_sources]
    places = [replace(stored, mixed=()), *(each.location for each in stored.mixed)]
    parts = []
    for (source, share), kind, place in zip(spec.shared_sources, kinds, places, strict=True):
        terms, fields = terms_of(source, spec), SharedDataSpec.__struct_fields__
        section = SharedDataSpec(**{name: getattr(source, name) for name in fields})
        section = structs.replace(
            section, label=source.label or FIRST_TEXT, data_source=terms.source, data_license=terms.license
        )
        parts.append(Part(section, kind, share * spec.train.steps, place))
    return parts


def with_parts(spec: RunSpec, parts: Sequence[Part]) -> tuple[RunSpec, DataLocation]:
    """Return ``spec`` with these sources and their steps. A limit on the epochs stays in proportion to the steps."""
    if (first := next((each for each in parts if each.steps), None)) is None:
        raise UsageError("nothing would be left to train on. To end the run: gossamer finish")
    (old, old_share), others = spec.shared_sources[0], [each for each in parts if each is not first]
    steps = max(first.steps, FIRST_SHARE_MIN * sum(each.steps for each in others))
    total = steps + sum(each.steps for each in others)
    factor = (steps / first.section.size_bytes) / (old_share * spec.train.steps / old.size_bytes)
    limits = {
        name: getattr(old, name) and factor * getattr(old, name) for name in ("epochs", "swarm_epochs_max")
    }
    unlimited: dict[str, Any] = dict.fromkeys(limits, UNSET)
    fields: list[dict[str, Any]] = [
        structs.asdict(each.section) | unlimited | {"source": each.kind} for each in others
    ]
    mixed = tuple(
        MixedSourceSpec(share=round(each.steps / total, 6), **own)
        for each, own in zip(others, fields, strict=True)
    )
    sources: dict[str, Any] = {"shared": structs.replace(first.section, **limits), "mixed": mixed or UNSET}
    data = (JsonlDataSpec if first.kind == "jsonl" else TextDataSpec)(**structs.asdict(spec.data) | sources)
    anew = structs.replace(
        spec.train, continues=UNSET
    )  # A place in the data does not carry over to other data.
    spec = with_warmup_for(structs.replace(spec, data=data, train=anew), max(1, round(total)))
    return spec, mixed_location(spec, [each.location for each in (first, *others)])


def reweighted(parts: Sequence[Part], weights: Sequence[float]) -> list[Part]:
    if len(weights) != len(parts) or not sum(weights):
        raise UsageError(f"--mix needs one weight for each source, in this order: {listed(parts)}")
    steps = sum(each.steps for each in parts)
    return [
        replace(each, steps=steps * weight / sum(weights))
        for each, weight in zip(parts, weights, strict=True)
    ]


def listed(parts: Sequence[Part]) -> str:
    return ", ".join(f'"{each.section.label}" ({each.section.description})' for each in parts)


@dataclass(frozen=True, slots=True)
class SourceEditor:
    """Prepares records for the run ``past``, whose data is ``stored`` here. All methods raise GossamerError."""

    past: RunSpec
    stored: DataLocation
    pretrained: Pretrained
    runs_folder: Path
    config: NodeConfig

    def read(self, path: Path) -> tuple[DataLocation, DataSummary]:
        """Inspect a user's files as those of the run were read, unless the command names other columns."""
        sources = [each for spec in (first_plan(self.past), self.past) for each, _ in spec.shared_sources]
        known = [own.originals.columns for each in sources if (own := Provenance.of(self.runs_folder, each))]
        location = locate_data(path, self.config)
        choices = (location.columns, *known, *(Columns.parse(each.columns) for each in sources))
        columns = next((each for each in choices if each.pairs), location.columns)
        location = replace(location, columns=columns, plain_completions=sources[0].plain_completions)
        return location, inspect_location(location, path)

    def added(self, parts: Sequence[Part], given: DataLocation, kind: Source, stated: CardSpec) -> Part:
        """Return what is new in ``given``, with the steps for as many epochs as the first plan gave its data."""
        if len(parts) == SOURCES_MAX:
            raise UsageError(
                f"a run has at most {SOURCES_MAX} sources. Withdraw one with --remove, or add the rest after the"
                " run's end: gossamer train continue"
            )
        known = added_text.earlier_text(self.past, self.stored, all_sources=True)
        with added_text.scratch_folder(self.runs_folder) as scratch:
            size = added_text.write_parts(self._records(kind, given), known.divide, Path(scratch))["new"]
            if size < added_text.NEW_BYTES_MIN:
                raise UsageError(
                    f"{printable_name(given.path)} has only {format_bytes(size)} that the run lacks."
                    f" Add at least {format_bytes(added_text.NEW_BYTES_MIN)}"
                )
            section, place = self._pinned(Path(scratch, added_text.NEW))
        Provenance.of_files(Originals.of(kind, given), self.runs_folder).store(self.runs_folder, section)
        taken = {each.label for each, _ in self.past.shared_sources}
        label = next(text for n in itertools.count(len(taken)) if (text := f"{ADDED_TEXT} {n}") not in taken)
        section = structs.replace(
            section, label=label, data_source=stated.data_source, data_license=stated.data_license
        )
        plan = first_plan(self.past)
        first, share = plan.shared_sources[0]
        steps = plan.train.steps * share * min(ADDED_FACTOR_MAX, section.size_bytes / first.size_bytes)
        return Part(section, kind, math.ceil(steps), place)

    def without(self, parts: Sequence[Part], name: str) -> list[Part]:
        """Withdraw the source with the label ``name``, or else the text of the files at that path from all sources."""
        if len(rest := [each for each in parts if each.section.label != name]) < len(parts):
            return rest
        if not (path := Path(name).expanduser()).exists():
            raise UsageError(
                f"--remove takes files or a source, and {name!r} is neither. The run has: {listed(parts)}"
            )
        given, summary = self.read(path)
        records = self._records(summary.source, given)
        kept = [each if each.location.remote else self._filtered(each, records) for each in parts]
        if kept == list(parts):
            raise UsageError(f"the run has none of the text in {printable_name(path)}")
        return [each for each in kept if each]

    def _filtered(self, part: Part, withdrawn: UserData) -> Part | None:
        """The rest of its held-out passages become its validation data, so that they stay untrained."""
        location = with_run_rules(part.location, with_shared_data(self.past, None))
        pin = held_out_passages(part.kind, location, is_mixed=bool(self.past.mixed_sources))
        records, removed = UserData(part.kind, location, ReadReport()), Counter[str]()
        own = EarlierText((each for _, each in added_text.documents_of(records)), [pin])
        unwanted = EarlierText(
            (each for _, each in added_text.documents_of(withdrawn)), [HeldOutPin.of(b"", pin.whole_max, ())]
        )

        def divide(document: Document) -> Iterator[tuple[Kind, Document]]:
            for kind, whole in own.divide(document):
                for found, piece in unwanted.divide(whole):
                    if found == "new":
                        yield "held out" if kind == "held out" else "earlier", piece
                    else:
                        removed["held out" if kind == "held out" else "trained"] += len(document_bytes(piece))

        with added_text.scratch_folder(self.runs_folder) as scratch:
            left = added_text.write_parts(records, divide, Path(scratch))["earlier"]
            if not (removed and left):
                return None if removed else part
            new, place = self._pinned(Path(scratch, added_text.EARLIER))
        kept = {name: getattr(part.section, name) for name in ("label", "data_source", "data_license")}
        kept["description"] = f"a part of {part.section.description.removeprefix('a part of ')}"[:200]
        return Part(
            structs.replace(new, **kept), part.kind, part.steps * left / (left + removed["trained"]), place
        )

    def _records(self, kind: Source, location: DataLocation) -> UserData:
        return UserData(kind, with_run_rules(location, with_shared_data(self.past, None)), ReadReport())

    def _pinned(self, folder: Path) -> tuple[SharedDataSpec, DataLocation]:
        section, _ = added_text.pinned(folder, self.past, self.pretrained, self.runs_folder)
        return section, DataLocation(waiting_folder(self.runs_folder, section), may_shard=True)
