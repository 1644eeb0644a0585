"""Cuts withdrawn text out of a source. A steward finds the places, and the members repeat the cut on their copies."""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import itemgetter
from pathlib import Path

from msgspec import UNSET, structs

from gossamer.common.errors import GossamerError
from gossamer.node.planning.shared_data import PART_OF, with_shared_data
from gossamer.node.planning.teaching import added_text
from gossamer.node.planning.teaching.earlier_text import EarlierText, Kind
from gossamer.node.shared_data.location import is_downloaded, source_location
from gossamer.node.shared_data.provenance import Originals
from gossamer.node.shared_data.records import RecordWriter, scratch_folder, waiting_folder
from gossamer.training.data.documents import Document, Text, document_bytes
from gossamer.training.data.held_out_pin import held_out_passages
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import Source
from gossamer.training.data.splits.overlap import Span
from gossamer.training.data.withdrawn import WithdrawnText, without_spans
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec
from gossamer.training.spec.shared_data import SharedDataSpec
from gossamer.training.spec.withdrawals import CUTS_MAX, LISTING_DIGITS, CutSpec
from gossamer.training.tokens.run_rules import with_run_rules

Find = Callable[[Document, int], list[Span]]
"""Returns the spans to cut out of a document, given the bytes of all documents before it."""


@dataclass(frozen=True, slots=True)
class Part:
    """One source, and the steps that a plan gives it."""

    section: SharedDataSpec
    kind: Source
    steps: float
    location: DataLocation


def kinds_of(spec: RunSpec) -> list[Source]:
    first: Source = "jsonl" if isinstance(spec.data, JsonlDataSpec) else "text"
    return [first, *(each.source for each in spec.mixed_sources)]


@dataclass(frozen=True, slots=True)
class Cutter:
    """Works on the sources of the plan ``past``. All methods raise GossamerError."""

    past: RunSpec
    runs_folder: Path

    def records(self, kind: Source, location: DataLocation) -> UserData:
        return UserData(kind, with_run_rules(location, with_shared_data(self.past, None)), ReadReport())

    def documents(self, kind: Source, location: DataLocation) -> Iterator[Document]:
        return (each for _, each in added_text.documents_of(self.records(kind, location)))

    def without(self, part: Part, withdrawn: WithdrawnText) -> Part | None:
        """Return ``part`` itself if it has none of the text or is streamed, and None if nothing is left."""
        if part.location.remote or not any(map(withdrawn.spans_in, self.documents(part.kind, part.location))):
            return part
        return self._cut(part, lambda document, _: withdrawn.spans_in(document))

    def repeat(self, run_folder: Path, plan: RunSpec) -> None:
        """Make those sources of ``plan`` that are cut from one in ``run_folder``. Any others are downloaded."""
        cuts = {each.cut.source: each for each, _ in plan.shared_sources if each.cut}
        for (source, _), kind in zip(self.past.shared_sources, kinds_of(self.past), strict=False):
            wanted = cuts.get(source.listing[:LISTING_DIGITS])
            if wanted and wanted.cut and is_downloaded(run_folder, source):
                location = replace(source_location(run_folder, self.past, source), cache=None)
                with suppress(GossamerError):
                    self._cut(Part(source, kind, 0, location), _within(wanted.cut), wanted)

    def _cut(self, part: Part, find: Find, expected: SharedDataSpec | None = None) -> Part | None:
        """The rest of its held-out passages become its validation data, so that they stay untrained."""
        records = self.records(part.kind, part.location)
        pin = held_out_passages(part.kind, records.location, is_mixed=bool(self.past.mixed_sources))
        own = EarlierText(self.documents(part.kind, part.location), [pin])
        cuts, read = list[Span](), Counter[str]()

        def divide(document: Document) -> Iterator[tuple[Kind, Document]]:
            pieces, before = list(own.divide(document)), read.total()
            texts = [each.text for _, each in pieces if isinstance(each, Text)]
            spans = find(Text("".join(texts)) if texts else document, before) if pieces else []
            cuts.extend((before + start, before + end) for start, end in spans)
            for kind, piece in pieces:
                at, size = read.total() - before, len(document_bytes(piece))
                read["held out" if kind == "held out" else "trained"] += size
                near = [(start - at, end - at) for start, end in spans if start < at + size and at < end]
                if rest := without_spans(piece, near):
                    yield "held out" if kind == "held out" else "earlier", rest

        with scratch_folder(self.runs_folder) as scratch:
            if not (left := added_text.write_parts(records, divide, scratch)["earlier"]):
                return None
            rest = Originals.of(part.kind, DataLocation(scratch / added_text.EARLIER))
            writer = RecordWriter(self.runs_folder, self.past, None, None, part.section.plain_completions)
            section = _rest_of(
                part.section, writer.write(rest, is_own=False, expected=expected), _joined(cuts)
            )
        location = DataLocation(waiting_folder(self.runs_folder, section), may_shard=True)
        return Part(section, part.kind, part.steps * left / read["trained"], location)


def _rest_of(source: SharedDataSpec, written: SharedDataSpec, cuts: list[Span]) -> SharedDataSpec:
    kept = ("label", "data_source", "data_license", "fitted_to", "plain_completions")
    return structs.replace(
        written,
        description=(PART_OF + source.description.removeprefix(PART_OF))[:200],
        made_from=source.name or source.made_from,
        cut=CutSpec(source.listing[:LISTING_DIGITS], tuple(cuts)) if len(cuts) <= CUTS_MAX else UNSET,
        **{name: getattr(source, name) for name in kept},
    )


def _joined(spans: list[Span]) -> list[Span]:
    joined = spans[:1]
    for start, end in spans[1:]:
        if start <= joined[-1][1]:
            joined[-1] = joined[-1][0], end
        else:
            joined.append((start, end))
    return joined


def _within(cut: CutSpec) -> Find:
    def find(document: Document, before: int) -> list[Span]:
        first = bisect_right(cut.spans, before, key=itemgetter(1))
        last = bisect_left(cut.spans, before + len(document_bytes(document)), key=itemgetter(0))
        return [(start - before, end - before) for start, end in cut.spans[first:last]]

    return find
