"""Reads the data of a run with differential privacy, so that each record is exactly one sequence.

The usual reader would void the guarantee: it packs records together, splits long ones, and holds records out by
thresholds that depend on all others. Here a record's fate depends only on itself and on the rounded number of records.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, groupby
from operator import itemgetter
from typing import ClassVar, NamedTuple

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
SURVEYED_MAX = 2000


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
    files = _RecordFiles(spec, location, report)
    parts = files.parts(part or (1, 1))
    # The founder chooses the chat template, and would see a member fail if it refused a certain record.
    tokenizer = _Tokenizer(TolerantEncoder(encoder, report, RECORDS_MAX, context))
    held_out: list[Part] = []
    tokenizer.add(iter(partial(next_batch, parts, held_out), []), context)
    if not (keys := np.sort(np.array(tokenizer.keys, np.uint64))).size:
        raise tokenizer.encoder.refusal or DataError(
            "there are no records to train on",
            why=f"left out: {report.skipped}"
            if report.skipped
            else "all are held out, or have nothing to predict",
            fix=remedy(tokenizer.longest) if tokenizer.encoder.long_records.left_out else "add records",
        )
    shortened, chats, completions = (
        tokenizer.shortened,
        tokenizer.encoder.chats,
        tokenizer.encoder.completions,
    )
    left_out = tokenizer.encoder.long_records.left_out
    evaluated, text = truncate_held_out(sorted(held_out, key=lambda each: each.key), spec.data.held_out_bytes)
    tokenizer.add([evaluated], context)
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
    return PrivateRecords(
        rows=rows,
        lengths=lengths,
        keys=keys,
        evaluated_keys=frozenset(tokenizer.keys[len(keys) :]),
        ledger_keys=partial(files.ledger_keys, keys),
        public_count=max(1, files.public_count // (part[1] if part else 1)),
        data=TokenData(arrays),
        length_warning=_length_warning(context, shortened, left_out, tokenizer.longest),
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


def estimated_length_warning(
    sample: Sequence[tuple[Document, int]], encoder: Encoder, context: int
) -> tuple[str, str] | None:
    """Like ``PrivateRecords.length_warning``, from documents that each stand for some number of records."""
    shortened = left_out = longest = 0
    for weight, group in groupby(sorted(sample, key=itemgetter(1)), itemgetter(1)):
        tokenizer = _Tokenizer(TolerantEncoder(encoder, ReadReport(), RECORDS_MAX, context))
        tokenizer.add([[Part(key, each, b"", False) for key, (each, _) in enumerate(group)]], context)
        shortened += weight * tokenizer.shortened
        left_out += weight * tokenizer.encoder.long_records.left_out
        longest = max(longest, tokenizer.longest)
    return _length_warning(context, shortened, left_out, longest, about="about ")


def _length_warning(
    context: int, shortened: int, left_out: int, longest: int, about: str = ""
) -> tuple[str, str] | None:
    what = (
        f"private training gives each record one sequence of at most {context:,} tokens:"
        f" {about}{shortened:,} shortened, {left_out:,} left out"
    )
    return (what, remedy(longest)) if shortened or left_out else None


class RecordSurvey(NamedTuple):
    """What a plan needs to know of the records. None of them is tokenized for it."""

    public_count: int
    sample: list[Document]
    """Evenly spaced records."""
    held_out_bytes: int
    """An estimate."""
    searched_keys: Callable[[], NDArray[np.uint64]]
    """Reads the files again, for the keys under which the ledger may know their records."""


def survey_records(spec: RunSpec, location: DataLocation) -> RecordSurvey:
    """Read the files, unless this process has surveyed them last. Raises DataError."""
    return _RecordFiles(spec, with_run_rules(location, spec), ReadReport()).survey()


class _RecordFiles:
    _surveyed: ClassVar[dict[object, tuple[int, list[Document]]]] = {}

    def __init__(self, spec: RunSpec, location: DataLocation, report: ReadReport) -> None:
        assert isinstance(spec.data, JsonlDataSpec)
        data = UserData("jsonl", location, report, keeps_copies=True)  # An edit must not change the count.
        data.report_plan(report)
        self._location = location
        self._report = report
        self._readers = list(data.readers())
        self._files = [file for split, reader in self._readers if split == "train" for file in reader.files]
        has_validation = any(split == "validation" and reader.files for split, reader in self._readers)
        self._share = 0.0 if has_validation else spec.data.held_out_share
        self._count = 0
        """The records read so far from the training files, including duplicates."""

    @property
    def public_count(self) -> int:
        return max(1, round(self._rounded * (1 - self._held_out_share)))

    @property
    def _rounded(self) -> float:
        return float(f"{max(1, self._count):.2g}")

    @property
    def _held_out_share(self) -> float:
        """It never rises as more records are read."""
        return min(A_TENTH.share, HELD_OUT_RECORDS / self._rounded) if self._share is UNSET else self._share

    def survey(self) -> RecordSurvey:
        if (key := (tuple(self._files), self._location.columns.pairs)) not in self._surveyed:
            sample = _evenly_spaced(self._documents("train"))
            self._surveyed.clear()
            self._surveyed[key] = self._count, sample
        self._count, sample = self._surveyed[key]
        mean_bytes = sum(len(document_bytes(each)) for each in sample) / max(1, len(sample))
        validation_bytes = sum(len(document_bytes(each)) for each in self._documents("validation"))
        held_out_bytes = validation_bytes + round(self._held_out_share * self._count * mean_bytes)
        return RecordSurvey(self.public_count, sample, held_out_bytes, self._searched_keys)

    def parts(self, part: tuple[int, int]) -> Iterator[Part]:
        """Yield each distinct record of part k of n, and all that are held out."""
        return (each for each in self._assigned() if each.held_out or each.key % part[1] == part[0] - 1)

    def _assigned(self) -> Iterator[Part]:
        """The held-out share is known only at the end, so the records that it may include wait until then."""
        waiting = []
        for part in self._distinct():
            if part.held_out or part.key >= self._held_out_share * 2**64:
                yield part
            else:
                waiting.append(part)
        yield from (part._replace(held_out=part.key < self._held_out_share * 2**64) for part in waiting)

    def _distinct(self) -> Iterator[Part]:
        """A duplicate would be protected less."""
        seen: set[int] = set()
        progress = ReadProgress("making tokens")
        for split in ("train", "validation"):
            for document in self._documents(split):
                progress.add(len(text := document_bytes(document)))
                if (key := key_of(text)) in seen:
                    self._report.skip(SkipReason.REPEAT if split == "train" else SkipReason.ALSO_TRAINED)
                    continue
                seen.add(key)
                yield Part(key, document, text, split == "validation")

    def ledger_keys(self, trained: NDArray[np.uint64]) -> RecordKeys:
        whole = keys_of_trained(self._files, self._location.columns, set(trained.tolist()))
        stored = np.union1d(trained, np.fromiter(whole, np.uint64))
        return RecordKeys(stored, lambda: np.union1d(stored, self._searched_keys()))

    def _searched_keys(self) -> NDArray[np.uint64]:
        keys = (keys_to_search(file, self._location.columns) for file in self._files if file_format(file))
        return np.unique(np.fromiter(chain.from_iterable(keys), np.uint64))

    def _documents(self, wanted: str) -> Iterator[Document]:
        for number, (split, reader) in enumerate(self._readers):
            for document in reader.documents(self._report, required=number == 0) if split == wanted else ():
                self._count += split == "train"
                if self._count > RECORDS_MAX:
                    raise _too_large(pluralize(RECORDS_MAX, "record"))
                yield document


def _evenly_spaced(documents: Iterator[Document]) -> list[Document]:
    sample, distance = list[Document](), 1
    for number, document in enumerate(documents):
        if number % distance == 0:
            sample.append(document)
        if len(sample) == SURVEYED_MAX:
            sample, distance = sample[::2], 2 * distance
    return sample


class _Tokenizer:
    def __init__(self, encoder: TolerantEncoder) -> None:
        self.encoder = encoder
        self.keys: list[int] = []
        self.shortened = self._longest = self._tokens = 0
        self._sequences: list[TokenizedDocument] = []

    @property
    def longest(self) -> int:
        return max(self._longest, self.encoder.long_records.longest)

    def add(self, batches: Iterable[list[Part]], context: int) -> None:
        for key, group in groupby(self.encoder.encode_batches(batches), key=lambda pair: pair[0].key):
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
