"""Computes what version 0.6.0 held out of a run that kept no list of it, as one with shared or streamed data.

That version read copies, more scaffolding, and splits with a language's suffix as training data. It removed the number
of a line only if the line had a space, and compared texts at the ends of their sentences. It unpacked a
file that begins with a long record.
"""

import re
import zlib
from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from itertools import chain

import numpy as np
from blake3 import blake3

from gossamer.training.data.documents import Document, Text
from gossamer.training.data.files.encodings import uncompressed_name
from gossamer.training.data.files.scaffolding import ASSETS, MARKUP, suffix_of
from gossamer.training.data.files.separators import NUMBERED, between_markers, separated
from gossamer.training.data.files.text_files import DataFile, TextFile, TextFiles
from gossamer.training.data.held_out_pin import SAMPLE_SHARE_MAX, HeldOutPin, sample_of
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.reading_plan import Reader, ReadingPlan, plan_reading
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.structured_files import StructuredFiles, file_format
from gossamer.training.data.read_report import ReadReport, SkipReason
from gossamer.training.data.shards.documents import FOLDER, Shards, Source, is_large, stored_sources
from gossamer.training.data.shards.pieces import PieceReader
from gossamer.training.data.shards.sources import access_of
from gossamer.training.data.splits.copies import original_name
from gossamer.training.data.splits.held_out import HeldOutSize, PassageTable, passages_of, whole_max_of
from gossamer.training.data.splits.named_splits import is_named_like_prose
from gossamer.training.data.splits.overlap import typed_texts

_LINE_ID = re.compile(r"^\d+\t(?=[^\t\n]* [^\t\n]*$)", re.MULTILINE)
_LEIPZIG_TABLE = re.compile(r".*-(words|word_pos_base|co_n|co_s|inv_w|inv_so|sources|meta|import)\.(txt|sql)")
_AFTER_SENTENCE = re.compile(rb"[.\n]\s*+(?=(.{128}))", re.DOTALL)


def earlier_pin(
    source: Source, location: DataLocation, *, is_tokenized: bool, is_mixed: bool
) -> HeldOutPin | None:
    """Return None if validation files were held out, or nothing. Raises GossamerError."""
    size, data = location.held_out, None if location.remote else _EarlierData(source, location, ReadReport())
    if not size.share or (data and any(reader.files for reader in data.plan.validation)):
        return None
    if data and not is_mixed and not (location.may_shard and is_large(data, is_tokenized=is_tokenized)):
        whole_max, keys = _chosen(data.documents(ReadReport()), size, has_records=data.has_records)
        documents = _EarlierData(source, location, ReadReport()).documents(ReadReport())
    else:
        assert location.cache is not None
        files, store = stored_sources(data, location, location.cache / FOLDER, ReadReport())
        if any(file.split == "validation" for file in files):
            return None
        files = [
            replace(each, access=access_of(each.local.path, each.format)) if each.local else each
            for each in files
        ]
        (shards := _EarlierShards(files, location, store)).begin_with(bool)
        sample, scale = sample_of(shards, size)
        size = size._replace(share=min(SAMPLE_SHARE_MAX, size.share * scale))
        has_records = not all(file.is_plain_text for file in files)
        (whole_max, keys), documents = _chosen(iter(sample), size, has_records=has_records), iter(sample)
    held = {each.key: each for each in passages_of(documents, whole_max) if each.key in keys}
    return HeldOutPin.of(b"", whole_max, held.values())


def is_newly_split(file: DataFile) -> bool:
    """Return whether a validation or test file counted as training data."""
    return not (file_format(file) or is_named_like_prose(original_name(file.name)))


def _chosen(documents: Iterator[Document], size: HeldOutSize, *, has_records: bool) -> tuple[int, set[int]]:
    whole_max, documents = whole_max_of(documents, size)
    table = PassageTable(documents, (), whole_max, _texts)
    held = table.choose(size, (table.copies > 1) & has_records)
    return whole_max, set(table.keys[table.first[held]].tolist())


def _texts(document: Document) -> dict[int, int]:
    if not isinstance(document, Text):
        return typed_texts(document)
    excerpts = _AFTER_SENTENCE.findall(b"\n" + (data := document.text.encode()))
    if len(data) > 256 * (1 + data.count(b".") + data.count(b"\n")):
        words = np.ndarray(len(data) - 128, "<u8", data, strides=(1,))
        starts = np.flatnonzero(words * np.uint64(0x9E3779B97F4A7C15) < np.uint64(2**58))
        excerpts += [data[start : start + 128] for start in starts.tolist()]
    if len(data) >= 8 << 10:
        excerpts = [each for each in excerpts if not zlib.crc32(each) % 8]
    hashes = (int.from_bytes(blake3(each).digest(8)) for each in excerpts or [data])
    return dict.fromkeys(hashes, max(1, len(data) // max(1, len(excerpts))))


def _separated(text: Text) -> list[Text]:
    texts = list(separated(text, report := ReadReport()))
    if NUMBERED not in report.counts().notes:
        return texts
    sentences, count = _LINE_ID.subn("", text.text)
    is_numbered = count >= max(20, 0.9 * sentences.count("\n"))
    return list(between_markers(Text(sentences, text.ends) if is_numbered else text, report))


class _EarlierTexts(TextFiles):
    def _texts(self, file: TextFile, report: ReadReport) -> Iterator[Text]:
        return chain.from_iterable(map(_separated, file.documents()))


class _EarlierPieces(PieceReader):
    def _separated(self, text: Text) -> Iterator[Text]:
        return iter(_separated(text))


class _EarlierShards(Shards):
    reader = _EarlierPieces


class _EarlierData(UserData):
    @cached_property
    def plan(self) -> ReadingPlan:
        plan = plan_reading(self._source, self.root, self.files, self.location.columns, keeps_copies=True)
        records: list[Reader] = [reader for reader in plan.train if isinstance(reader, StructuredFiles)]
        if self._source == "jsonl":
            return plan
        reasons = (SkipReason.INDEX_TABLE,) if records else (SkipReason.INDEX_TABLE, SkipReason.COMPANION)
        texts = {
            *plan.train[-1].files,
            *filter(is_newly_split, plan.splits.validation + plan.splits.test),
            *(file for file in plan.markup if suffix_of(file) not in MARKUP + ASSETS),
            *(
                file
                for file, reason in plan.left_out.items()
                if reason in reasons and not _LEIPZIG_TABLE.fullmatch(uncompressed_name(file.name))
            ),
        }
        validation = [file for file in plan.splits.validation if file not in texts]
        return plan._replace(
            train=[*records, _EarlierTexts(self.root, [file for file in self.files if file in texts])],
            validation=[TextFiles(self.root, validation)],
        )
