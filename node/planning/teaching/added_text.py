"""Shares a text that has grown since an earlier run, so that its new part is read first and the evidence stays valid.

The text becomes a mixture of two sources: what is new, and what the earlier run had. The second has the earlier
held-out passages as its validation data. Both are in the run's files, so a newcomer needs nothing of the earlier run.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO

import structlog
from msgspec import structs

from gossamer.node.planning.data_files import DataSummary, inspect_location
from gossamer.node.planning.shared_data import DataToShare, with_shared_data
from gossamer.node.planning.teaching.earlier_text import EarlierText, Kind
from gossamer.node.shared_data.provenance import Provenance
from gossamer.node.shared_data.records import discard_waiting, scratch_folder, waiting_folder
from gossamer.training.data.documents import Document, Text, document_bytes
from gossamer.training.data.held_out_pin import held_out_passages
from gossamer.training.data.loading.location import DataLocation, MixedSource
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.prepared.lines import RECORDS, TEXTS, line_of, lines_in_parts
from gossamer.training.data.read_report import ReadProgress, ReadReport
from gossamer.training.data.shards.documents import Source
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec
from gossamer.training.spec.shared_data import (
    ADDED_TEXT,
    EARLIER_TEXT,
    SOURCES_MAX,
    MixedSourceSpec,
    SharedDataSpec,
    first_share,
)
from gossamer.training.tokens.run_rules import with_run_rules

NEW, EARLIER = "new text", EARLIER_TEXT
"""The labels of the two sources."""
EARLIER_SHARE_MAX = 0.1
"""The earlier text has this share of the tokens, or its share of the bytes if that is less."""
NEW_BYTES_MIN = 4096
"""Less is too little to hold any out, and is read together with the earlier text."""
COMPARING = "comparing the text with the earlier run's"

Divide = Callable[[Document], Iterator[tuple[Kind, Document]]]

log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class AddedText:
    new_bytes: int
    """0 if the new text is no source of its own."""
    held_out_bytes: int
    """Of the earlier run's held-out text, as far as the data still has it."""
    withheld_bytes: int
    """Near copies of that, which are neither trained nor held out."""


@dataclass(frozen=True, slots=True)
class DividedText:
    spec: RunSpec
    location: DataLocation
    first: DataSummary
    """Describes the first source."""
    facts: AddedText


def with_earlier_split(
    spec: RunSpec,
    past: RunSpec,
    stored: DataLocation,
    pretrained: Pretrained | None,
    runs_folder: Path,
    *,
    new_first: bool,
) -> DividedText | None:
    """Divide the records that wait for ``spec``, given the data that is ``stored`` for the run ``past``.

    What that held out stays so. With ``new_first``, the new text is a source of its own.
    Returns None if the two have nothing in common. Raises GossamerError.
    """
    assert spec.shared_data is not None
    log.info(COMPARING, activity=True)
    whole, source = spec.shared_data, _source_of(spec)
    earlier = earlier_text(past, stored)
    with scratch_folder(runs_folder) as scratch:
        records = UserData(source, DataLocation(waiting_folder(runs_folder, whole)), ReadReport())
        sizes = write_parts(records, earlier.divide, scratch)
        if not (sizes["earlier"] or sizes["held out"] or sizes["withheld"]):
            return None
        is_mixed = new_first and sizes["new"] >= NEW_BYTES_MIN and sizes["earlier"] > 0
        folders = [scratch / NEW, scratch / EARLIER]
        if not is_mixed:
            _join(folders[0], into=folders[1])
        parts = [pinned(each, spec, pretrained, runs_folder) for each in folders[not is_mixed :]]
    _pass_on_provenance(whole, [section for section, _ in parts], runs_folder)
    parts = [(structs.replace(section, made_from=whole.made_from), summary) for section, summary in parts]
    spec = with_shared_data(spec, parts[0][0])
    location = DataLocation(waiting_folder(runs_folder, parts[0][0]), may_shard=True)
    if is_mixed:
        share = min(EARLIER_SHARE_MAX, sizes["earlier"] / (sizes["earlier"] + sizes["new"]))
        place = DataLocation(waiting_folder(runs_folder, parts[1][0]), may_shard=True)
        second = MixedSource(EARLIER, share, source, place), parts[1][0]
        spec, location = _mixed(spec, location, second, past, stored)
    facts = AddedText(
        new_bytes=sizes["new"] * is_mixed, held_out_bytes=sizes["held out"], withheld_bytes=sizes["withheld"]
    )
    return DividedText(spec, location, parts[0][1], facts)


def _is_taught(label: str) -> bool:
    """Return whether a further source is more of the run's own text, and not other data that is mixed in."""
    return label == EARLIER or label.startswith(ADDED_TEXT)


def _source_of(spec: RunSpec) -> Source:
    return "jsonl" if isinstance(spec.data, JsonlDataSpec) else "text"


def earlier_text(past: RunSpec, stored: DataLocation) -> EarlierText:
    location = with_run_rules(stored, past)
    sources = [(_source_of(past), location)]
    sources += [(each.source, each.location) for each in location.mixed if _is_taught(each.label)]
    pins = [held_out_passages(*each, is_mixed=bool(location.mixed)) for each in sources]
    documents = (each for pair in sources for _, each in documents_of(UserData(*pair, ReadReport())))
    return EarlierText(documents, pins)


def documents_of(data: UserData) -> Iterator[tuple[str, Document]]:
    progress = ReadProgress(COMPARING)
    for split, reader in data.readers():
        for document in reader.documents(ReadReport(), required=False):
            progress.add(len(document_bytes(document)))
            yield split, document


def write_parts(data: UserData, divide: Divide, folder: Path) -> Counter[str]:
    """Write the prepared files of both sources to subfolders, and return the bytes of each kind of text."""
    suffix, sizes = RECORDS if data.has_records else TEXTS, Counter[str]()
    streams: dict[Path, BinaryIO] = {}
    with ExitStack() as stack:
        for label in (NEW, EARLIER):
            (folder / label).mkdir()
        for split, document in documents_of(data):
            sizes["withheld"] += len(document_bytes(document))
            for kind, part in divide(document):
                sizes[kind] += (size := len(document_bytes(part)))
                sizes["withheld"] -= size
                name = "validation" if kind == "held out" else "train" if kind == "earlier" else split
                path = folder / (NEW if kind == "new" else EARLIER) / f"{name}-00000{suffix}"
                if path not in streams:
                    streams[path] = stack.enter_context(path.open("wb"))
                streams[path].writelines(
                    lines_in_parts(part) if suffix == TEXTS and isinstance(part, Text) else [line_of(part)]
                )
    return sizes


def _join(folder: Path, *, into: Path) -> None:
    for file in folder.iterdir():
        file.rename(into / file.name.replace("00000", "00001"))


def pinned(
    folder: Path, spec: RunSpec, pretrained: Pretrained | None, runs_folder: Path
) -> tuple[SharedDataSpec, DataSummary]:
    plain = bool(spec.shared_data and spec.shared_data.plain_completions)
    location = DataLocation(folder, may_shard=True, plain_completions=plain)
    summary = inspect_location(location)
    section = (
        DataToShare(folder)
        .pinned_in(with_shared_data(spec, None), location, summary, pretrained, runs_folder, is_checked=True)
        .shared_data
    )
    assert section is not None
    return section, summary


def _pass_on_provenance(whole: SharedDataSpec, parts: list[SharedDataSpec], runs_folder: Path) -> None:
    """A node then notices if the user's files change, as it does for undivided data."""
    if provenance := Provenance.of(runs_folder, whole):
        for part in parts:
            provenance.store(runs_folder, part)
    if whole.listing not in {part.listing for part in parts}:
        discard_waiting(runs_folder, whole)


def _mixed(
    spec: RunSpec,
    location: DataLocation,
    second: tuple[MixedSource, SharedDataSpec],
    past: RunSpec,
    stored: DataLocation,
) -> tuple[RunSpec, DataLocation]:
    """Add the earlier text, and the other sources of ``past`` with the shares that they had."""
    assert spec.shared_data is not None
    kept = [
        pair for pair in zip(stored.mixed, past.mixed_sources, strict=True) if not _is_taught(pair[0].label)
    ]
    kept = kept[: SOURCES_MAX - 2]
    source, section = second
    share = float(f"{source.share * first_share(each.share for each, _ in kept):.2g}")
    fields: dict[str, Any] = structs.asdict(section) | {"label": EARLIER}
    pairs = [
        (source._replace(share=share), MixedSourceSpec(source=source.source, share=share, **fields)),
        *kept,
    ]
    shared = structs.replace(spec.shared_data, label=NEW)
    data = structs.replace(spec.data, shared=shared, mixed=tuple(each for _, each in pairs))
    return structs.replace(spec, data=data), replace(location, mixed=tuple(each for each, _ in pairs))
