"""Reads the data of a run with differential privacy, so that each record is exactly one sequence.

The usual reader would void the guarantee: it packs records together, splits long ones, and holds records out by
thresholds that depend on all others. Here a record's fate depends only on itself and on the rounded number of records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, groupby, islice

import numpy as np
from blake3 import blake3
from msgspec import UNSET
from numpy.typing import NDArray

from gossamer.common.formatting import pluralize
from gossamer.training.data.documents import DataError, Document, Encoder, TokenizedDocument, document_bytes
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.structured_files import file_format
from gossamer.training.data.read_report import ReadProgress, ReadReport, SkipReason
from gossamer.training.data.record_keys import RecordKeys, key_of, keys_of_trained, keys_to_search
from gossamer.training.data.splits.held_out import A_TENTH
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec
from gossamer.training.tokens.cache import TokenArrays, TokenStats
from gossamer.training.tokens.cache_builder import Part, TolerantEncoder, next_batch, truncate_held_out
from gossamer.training.tokens.dataset import PackedBatches, TokenData
from gossamer.training.tokens.long_records import remedy
from gossamer.training.tokens.packing import grouped
from gossamer.training.tokens.run_rules import with_run_rules

RECORDS_MAX, TOKENS_MAX = 5_000_000, 500_000_000
"""All tokens are held in memory, at 5 bytes each."""
HELD_OUT_RECORDS = 500
"""Unless the spec sets a share, about this many records are held out at most."""


@dataclass(frozen=True, slots=True)
class PublicCount:
    """Implements ``Sequences`` with what other members may know of the records: their rounded number.

    A member reads this in place of its data, so that the run is paced as usual and no heartbeat depends on a record.
    """

    count: int
    member: bytes

    def __len__(self) -> int:
        return self.count

    @property
    def tokens(self) -> int:
        return self.count

    def digest(self) -> bytes:
        return blake3(b"private records/%d/" % self.count + self.member).digest()


@dataclass(frozen=True, slots=True, eq=False)
class PrivateRecords:
    rows: PackedBatches
    """One sequence for each training record."""
    lengths: NDArray[np.int64]
    keys: NDArray[np.uint64]
    """The sorted hashes of the training records."""
    evaluated_keys: frozenset[int]
    """Those of the records on which the held-out loss is measured."""
    ledger_keys: Callable[[], RecordKeys]
    """Reads the files again."""
    public_count: int
    """About the number of training records. It follows from the number of all records, rounded to two digits."""
    data: TokenData
    length_warning: tuple[str, str] | None
    longest: int
    left_out: int
    report: ReadReport


def read_private_records(
    spec: RunSpec, location: DataLocation, encoder: Encoder, part: tuple[int, int] | None = None
) -> PrivateRecords:
    """With ``part = (k, n)``, train on the k-th of n parts of the records. Raises DataError."""
    assert isinstance(spec.model, HuggingFaceSpec)
    assert isinstance(spec.data, JsonlDataSpec)
    location, context, report = with_run_rules(location, spec), spec.model.context, ReadReport()
    # A reader reports the files that it leaves out only once, so another one counts.
    files, count = _RecordFiles(location, report), _RecordFiles(location, ReadReport()).count()
    held_out_share, public = _sizes(spec, count, has_validation=files.has_validation)
    parts = files.parts(held_out_share, part or (1, 1))
    # The founder chooses the chat template, and would see a member fail if it refused a certain record.
    tokenizer = _Tokenizer(TolerantEncoder(encoder, report, RECORDS_MAX, context))
    held_out: list[Part] = []
    while batch := next_batch(parts, held_out):
        tokenizer.add(batch, context)
    if not (keys := np.sort(np.array(tokenizer.keys, np.uint64))).size:
        raise tokenizer.encoder.refusal or DataError(
            "there are no records to train on",
            why=f"left out: {report.skipped}"
            if report.skipped
            else "all are held out, or have nothing to predict",
            fix="add records",
        )
    shortened, chats, completions = (
        tokenizer.shortened,
        tokenizer.encoder.chats,
        tokenizer.encoder.completions,
    )
    left_out = tokenizer.encoder.long_records.left_out
    evaluated, text = truncate_held_out(sorted(held_out, key=lambda each: each.key), spec.data.held_out_bytes)
    tokenizer.add(evaluated, context)
    text = text if len(tokenizer.keys) > len(keys) else b""
    stats = TokenStats(
        vocabulary=encoder.vocabulary,
        train=len(keys),
        held_out_bytes=len(text),
        held_out_digest=blake3(text).hexdigest(),
        summary=report.summary(f"{pluralize(len(keys), 'record')} to learn from, {len(held_out):,} held out"),
        chats=chats,
        completions=completions,
    )
    arrays = tokenizer.arrays(stats)
    starts, lengths = arrays.starts[: len(keys)], arrays.lengths[: len(keys)]
    rows = PackedBatches(
        arrays, grouped(starts, lengths, np.arange(len(keys))), context=context, batch=1, seed=b""
    )
    what = (
        f"private training gives each record one sequence of at most {context:,} tokens:"
        f" {shortened:,} shortened, {left_out:,} left out"
    )
    return PrivateRecords(
        rows=rows,
        lengths=lengths,
        keys=keys,
        evaluated_keys=frozenset(tokenizer.keys[len(keys) :]),
        ledger_keys=partial(files.ledger_keys, keys),
        public_count=max(1, public // (part[1] if part else 1)),
        data=TokenData(arrays),
        length_warning=(what, remedy(tokenizer.longest)) if shortened or left_out else None,
        longest=tokenizer.longest,
        left_out=left_out,
        report=report,
    )


def only_sequence(sequences: Sequence[TokenizedDocument], context: int) -> TokenizedDocument | None:
    """Return the beginning of a record's sequence with the most trained tokens, or None if that trains none."""
    best = max(sequences, key=lambda each: int(each.loss_mask.sum()))
    loss_mask = best.loss_mask[:context].astype(np.bool_)
    loss_mask[:1] = False
    return TokenizedDocument(best.tokens[:context].copy(), loss_mask) if loss_mask.any() else None


def public_count(spec: RunSpec, location: DataLocation) -> int:
    """Return ``PrivateRecords.public_count`` without tokenizing. Raises DataError."""
    files = _RecordFiles(with_run_rules(location, spec), ReadReport())
    return _sizes(spec, files.count(), has_validation=files.has_validation)[1]


def _sizes(spec: RunSpec, count: int, *, has_validation: bool) -> tuple[float, int]:
    """Return the held-out share and the public count of ``count`` records."""
    assert isinstance(spec.data, JsonlDataSpec)
    rounded, share = float(f"{max(1, count):.2g}"), spec.data.held_out_share
    if has_validation:
        share = 0.0
    elif share is UNSET:
        share = min(A_TENTH.share, HELD_OUT_RECORDS / rounded)
    return share, max(1, round(rounded * (1 - share)))


class _RecordFiles:
    def __init__(self, location: DataLocation, report: ReadReport) -> None:
        data = UserData("jsonl", location, report, keeps_copies=True)  # An edit must not change the count.
        data.report_plan(report)
        self._location = location
        self._report = report
        self._readers = list(data.readers())
        self.has_validation = any(split == "validation" and reader.files for split, reader in self._readers)

    def count(self) -> int:
        """Return the number of records in the training files, including duplicates."""
        count = sum(1 for _ in islice(self._documents("train", ReadReport()), RECORDS_MAX + 1))
        if count > RECORDS_MAX:
            raise _too_large(pluralize(RECORDS_MAX, "record"))
        return count

    def parts(self, held_out_share: float, part: tuple[int, int]) -> Iterator[Part]:
        """Yield each distinct record of part k of n. A duplicate would be protected less."""
        seen: set[int] = set()
        progress = ReadProgress("making tokens")
        for split in ("train", "validation"):
            for document in self._documents(split, self._report):
                progress.add(len(text := document_bytes(document)))
                key = key_of(text)
                if key in seen:
                    self._report.skip(SkipReason.REPEAT if split == "train" else SkipReason.ALSO_TRAINED)
                    continue
                seen.add(key)
                is_held_out = split == "validation" or key < held_out_share * 2**64
                if is_held_out or key % part[1] == part[0] - 1:
                    yield Part(key, document, text, is_held_out)

    def ledger_keys(self, trained: NDArray[np.uint64]) -> RecordKeys:
        columns = self._location.columns
        files = [file for split, reader in self._readers if split == "train" for file in reader.files]
        whole = keys_of_trained(files, columns, set(trained.tolist()))
        stored = np.union1d(trained, np.fromiter(whole, np.uint64))
        others = chain.from_iterable(keys_to_search(file, columns) for file in files if file_format(file))
        return RecordKeys(stored, np.union1d(stored, np.fromiter(others, np.uint64)))

    def _documents(self, wanted: str, report: ReadReport) -> Iterator[Document]:
        for number, (split, reader) in enumerate(self._readers):
            if split == wanted:
                yield from reader.documents(report, required=number == 0)


class _Tokenizer:
    def __init__(self, encoder: TolerantEncoder) -> None:
        self.encoder = encoder
        self.keys: list[int] = []
        self.shortened = self._longest = self._tokens = 0
        self._sequences: list[TokenizedDocument] = []

    @property
    def longest(self) -> int:
        return max(self._longest, self.encoder.long_records.longest)

    def add(self, parts: list[Part], context: int) -> None:
        for key, group in groupby(self.encoder.encode(parts), key=lambda pair: pair[0].key):
            sequences = [sequence for _, sequence in group]
            if kept := only_sequence(sequences, context):
                self.keys.append(key)
                self._sequences.append(kept)
                longest = max(len(each.tokens) for each in sequences)
                self.shortened += len(sequences) > 1 or longest > context
                self._longest = max(self._longest, longest)
                self._tokens += len(kept.tokens)
        if self._tokens > TOKENS_MAX:
            raise _too_large(pluralize(TOKENS_MAX, "token"))

    def arrays(self, stats: TokenStats) -> TokenArrays:
        lengths = np.array([len(each.tokens) for each in self._sequences], np.int64)
        tokens = np.concatenate([*(each.tokens for each in self._sequences), np.zeros(1, np.int32)])
        loss_mask = np.concatenate([*(each.loss_mask for each in self._sequences), np.zeros(1, np.bool_)])
        return TokenArrays(stats, tokens.view(np.uint32), loss_mask, np.cumsum(lengths) - lengths, lengths)


def _too_large(limit: str) -> DataError:
    return DataError(
        f"this data has more than {limit}",
        why="private training holds all records in memory",
        fix="name fewer files with --data",
    )
