"""Plans the withdrawal of text from a run, and its admission after one."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from gossamer.common.errors import UsageError
from gossamer.common.formatting import format_bytes
from gossamer.node.changes.cutting import Part
from gossamer.node.changes.sources import SourceEditor, listed
from gossamer.node.shared_data.withdrawals import new_entry, remembered, withdrawn_in_home, withdrawn_text
from gossamer.training.data.documents import Document
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.read_report import printable_name
from gossamer.training.data.shards.documents import Source
from gossamer.training.data.withdrawn import NO_HASHES, Hashes, WithdrawnText, fingerprints
from gossamer.training.spec.withdrawals import (
    FINGERPRINTS_BYTES_MAX,
    LISTING_DIGITS,
    WITHDRAWALS_MAX,
    WithdrawalSpec,
)


@dataclass(slots=True)
class Withdrawals:
    """Extends the ``entries`` of a run during one change. All methods raise GossamerError or OSError."""

    editor: SourceEditor
    entries: list[WithdrawalSpec]
    now_s: float
    unsearched: list[str] = field(default_factory=list)
    """The labels of the streamed sources, which may still have the text."""
    unrecognized: list[str] = field(default_factory=list)
    """Those of the withdrawn sources that have no fingerprints."""
    _files: dict[Path, Hashes] = field(default_factory=dict)

    @property
    def text(self) -> WithdrawnText:
        return withdrawn_in_home(self.editor.runs_folder, self.entries)

    def withdraw(self, parts: Sequence[Part], names: Sequence[str]) -> list[Part]:
        """Withdraw the sources with these labels, and the text of the files at the other ``names``."""
        rest = [each for each in parts if each.section.label not in names]
        hashes = [self._of_source(each) for each in parts if each not in rest]
        labels = {each.section.label for each in parts}
        hashes += [self._of_files(name, parts) for name in names if name not in labels]
        entry = self._entry(np.concatenate(hashes))
        if (rest := self._without(rest, entry)) == list(parts):
            raise UsageError(f"the run has none of the text in {', '.join(map(printable_name, self._files))}")
        gone = [each.section for each in parts if each not in rest]
        size = sum(each.section.size_bytes for each in parts) - sum(each.section.size_bytes for each in rest)
        listings = tuple(each.listing[:LISTING_DIGITS] for each in gone)
        self.entries.append(replace(entry, text_bytes=max(0, size), sources=listings))
        return rest

    def repeat(self, parts: Sequence[Part], entry: WithdrawalSpec) -> list[Part]:
        """Apply a withdrawal that was decided for another plan."""
        self.entries.append(entry)
        if not entry.size_bytes:
            return [each for each in parts if not each.section.listing.startswith(entry.sources)]
        return self._without(parts, entry)

    def admit(self, documents: Iterable[Document]) -> None:
        """Admit the withdrawn text that ``documents`` have."""
        text, found, size = self.text, [NO_HASHES], 0
        for document in documents:
            if spans := text.spans_in(document):
                found.append(text.found_in(document))
                size += sum(end - start for start, end in spans)
        if size:
            self.entries.append(replace(self._entry(np.concatenate(found), admits=True), text_bytes=size))

    def corrections_in(self, given: DataLocation, kind: Source) -> Iterator[Document]:
        """Yield the documents of the ``given`` files that have the name of a withdrawn one, and correct some of it."""
        files = self.editor.cutter.records(kind, given).files
        paths = {each.path.resolve() for each in files}
        for old, hashes in self._files.items():
            for file in (each for each in files if each.path.name == old.name and old not in paths):
                place, summary = self.editor.read(file.path)
                documents, text = (
                    list(self.editor.cutter.documents(summary.source, place)),
                    WithdrawnText(hashes),
                )
                if len(np.unique(np.concatenate([*map(text.found_in, documents)]))) < len(hashes):
                    yield from documents

    def _without(self, parts: Sequence[Part], entry: WithdrawalSpec) -> list[Part]:
        text = withdrawn_text(self.editor.runs_folder, [entry])
        self.unsearched += [each.section.label or "" for each in parts if text and each.location.remote]
        return [rest for each in parts if (rest := self.editor.cutter.without(each, text) if text else each)]

    def _entry(self, hashes: Hashes, *, admits: bool = False) -> WithdrawalSpec:
        """Each has its own time, so that the same text can be withdrawn a second time."""
        if len(self.entries) >= WITHDRAWALS_MAX or np.unique(hashes).nbytes > FINGERPRINTS_BYTES_MAX:
            raise UsageError(
                f"a run has room for {WITHDRAWALS_MAX} withdrawals, each of about 400 MB of text",
                fix="export the model, and teach it further in a new run: gossamer run --model EXPORT --data PATH",
            )
        earlier = (each.at + 1 for each in (*self.entries, *remembered(self.editor.runs_folder)))
        return new_entry(self.editor.runs_folder, hashes, at=max([self.now_s, *earlier]), admits=admits)

    def _of_source(self, part: Part) -> Hashes:
        hashes = (
            None if part.location.remote else _bounded(self.editor.cutter.documents(part.kind, part.location))
        )
        if hashes is None:
            self.unrecognized.append(part.section.label or "")
        return NO_HASHES if hashes is None else hashes

    def _of_files(self, name: str, parts: Sequence[Part]) -> Hashes:
        if not (path := Path(name).expanduser()).exists():
            raise UsageError(
                f"--remove takes files or a source, and {name!r} is neither. The run has: {listed(parts)}"
            )
        given, summary = self.editor.read(path)
        if (hashes := _bounded(self.editor.cutter.documents(summary.source, given))) is None:
            raise UsageError(
                f"{printable_name(path)} is too large to withdraw at once",
                why=f"its fingerprints would exceed {format_bytes(FINGERPRINTS_BYTES_MAX)}",
                fix=[
                    "withdraw its folders one after another",
                    f"or withdraw a whole source: {listed(parts)}",
                ],
            )
        self._files[path.resolve()] = hashes
        return hashes


def _bounded(documents: Iterable[Document]) -> Hashes | None:
    found, size = [NO_HASHES], 0
    for hashes in map(fingerprints, documents):
        found.append(hashes := np.unique(hashes))
        if (size := size + hashes.nbytes) > FINGERPRINTS_BYTES_MAX:
            return None
    return np.unique(np.concatenate(found))
