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
from gossamer.node.changes.cutting import Cutter, Part, kinds_of
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.data_files import DataSummary, inspect_location, locate_data
from gossamer.node.planning.length import with_warmup_for
from gossamer.node.planning.teaching import added_text
from gossamer.node.planning.teaching.earlier_text import EarlierText, Kind
from gossamer.node.rules.plans import FIRST_TEXT, first_plan, terms_of
from gossamer.node.shared_data.location import mixed_location
from gossamer.node.shared_data.provenance import Originals, Provenance
from gossamer.node.shared_data.records import scratch_folder, waiting_folder
from gossamer.node.shared_data.withdrawals import READMIT
from gossamer.training.data.documents import Document, document_bytes
from gossamer.training.data.held_out_pin import HeldOutPin, held_out_passages
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.read_report import printable_name
from gossamer.training.data.shards.documents import Source
from gossamer.training.data.splits.held_out import PASSAGE_CHARACTERS_MAX
from gossamer.training.data.withdrawn import WithdrawnText
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.card import CardSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.spec.shared_data import ADDED_TEXT, SOURCES_MAX, MixedSourceSpec, SharedDataSpec

ADDED_FACTOR_MAX = 10.0
"""An addition lengthens a run by at most this many times its first length."""
FIRST_SHARE_MIN = 0.01
"""The first source defines an epoch, so it is still read after a late addition."""


def parts_of(spec: RunSpec, stored: DataLocation) -> list[Part]:
    """Each source gets a label and its own license, so that both outlast a change of the others."""
    places = [replace(stored, mixed=()), *(each.location for each in stored.mixed)]
    parts = []
    for (source, share), kind, place in zip(spec.shared_sources, kinds_of(spec), places, strict=True):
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
    spec = with_warmup_for(structs.replace(spec, data=data), max(1, round(total)))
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

    @property
    def cutter(self) -> Cutter:
        return Cutter(self.past, self.runs_folder)

    def read(self, path: Path) -> tuple[DataLocation, DataSummary]:
        """Inspect a user's files as those of the run were read, unless the command names other columns."""
        sources = [each for spec in (first_plan(self.past), self.past) for each, _ in spec.shared_sources]
        known = [own.originals.columns for each in sources if (own := Provenance.of(self.runs_folder, each))]
        location = locate_data(path, self.config)
        choices = (location.columns, *known, *(Columns.parse(each.columns) for each in sources))
        columns = next((each for each in choices if each.pairs), location.columns)
        location = replace(location, columns=columns, plain_completions=sources[0].plain_completions)
        return location, inspect_location(location, path)

    def added(
        self,
        parts: Sequence[Part],
        given: DataLocation,
        kind: Source,
        stated: CardSpec,
        withdrawn: WithdrawnText,
    ) -> tuple[Part, int]:
        """Return what ``parts`` lack of ``given``, and how many of its bytes are left out as ``withdrawn``.

        It gets the steps for as many epochs as the first plan gave its data.
        """
        if len(parts) == SOURCES_MAX:
            raise UsageError(
                f"a run has at most {SOURCES_MAX} sources. Withdraw one with --remove, or add the rest after the"
                " run's end: gossamer train continue"
            )
        known, left_out = self._text_of(parts), Counter[str]()

        def divide(document: Document) -> Iterator[tuple[Kind, Document]]:
            if (rest := withdrawn.cut_from(document)) is not document:
                left_out["bytes"] += len(document_bytes(document)) - (
                    len(document_bytes(rest)) if rest else 0
                )
            yield from known.divide(rest) if rest else ()

        with scratch_folder(self.runs_folder) as scratch:
            size = added_text.write_parts(self.cutter.records(kind, given), divide, scratch)["new"]
            if size < added_text.NEW_BYTES_MIN:
                raise UsageError(
                    f"{printable_name(given.path)} has only {format_bytes(size)} that the run lacks."
                    f" Add at least {format_bytes(added_text.NEW_BYTES_MIN)}",
                    why=f"{format_bytes(left_out.total())} of it was withdrawn" * bool(left_out),
                    fix=f"to admit that text again: {READMIT}" * bool(left_out),
                )
            section, _ = added_text.pinned(
                scratch / added_text.NEW, self.past, self.pretrained, self.runs_folder
            )
        files = Provenance.of_files(Originals.of(kind, given), self.runs_folder)
        structs.replace(files, is_compared=not left_out).store(self.runs_folder, section)
        taken = {each.label for each, _ in self.past.shared_sources}
        label = next(text for n in itertools.count(len(taken)) if (text := f"{ADDED_TEXT} {n}") not in taken)
        section = structs.replace(
            section, label=label, data_source=stated.data_source, data_license=stated.data_license
        )
        plan = first_plan(self.past)
        first, share = plan.shared_sources[0]
        steps = plan.train.steps * share * min(ADDED_FACTOR_MAX, section.size_bytes / first.size_bytes)
        place = DataLocation(waiting_folder(self.runs_folder, section), may_shard=True)
        return Part(section, kind, math.ceil(steps), place), left_out.total()

    def _text_of(self, parts: Sequence[Part]) -> EarlierText:
        places = [(each.kind, self.cutter.records(each.kind, each.location).location) for each in parts]
        places = [each for each in places if not each[1].remote]
        pins = [held_out_passages(*each, is_mixed=bool(self.past.mixed_sources)) for each in places]
        documents = (each for place in places for each in self.cutter.documents(*place))
        return EarlierText(documents, pins or [HeldOutPin.of(b"", PASSAGE_CHARACTERS_MAX, ())])
