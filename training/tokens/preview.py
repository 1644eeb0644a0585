"""Shows a run's data as its model sees it, using the same code that prepares it for training."""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice, pairwise
from typing import Literal

import msgspec
import numpy as np

from gossamer.training.data.batches.corpus import standard_library
from gossamer.training.data.corpus_check import CorpusFacts, check_corpus
from gossamer.training.data.documents import (
    Document,
    RefusedDocument,
    Text,
    TokenizedDocument,
    document_bytes,
)
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport, SkipReason
from gossamer.training.data.record_keys import key_of
from gossamer.training.data.shards.documents import is_sharded
from gossamer.training.data.shards.layout import SAMPLE_SHARDS
from gossamer.training.data.shards.sample import DataSample, open_outside_run
from gossamer.training.data.splits.held_out import passages_of
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.tokens.dataset import TokenData, truncated_tokens
from gossamer.training.tokens.long_records import fit_record, with_repeated_start
from gossamer.training.tokens.private_records import only_sequence, read_private_records
from gossamer.training.tokens.shards.byte_encoder import ByteEncoder
from gossamer.training.tokens.shards.tokenizer import ShardTokenizer
from gossamer.training.tokens.tokenization import ModelEncoder

SEQUENCES_SHOWN = 4
"""Per document. A long text fills many more."""
BYTES_SHOWN = 1024
"""Per document of a byte-level model."""
ALL_HELD_OUT = 1 << 62

Source = Literal["stdlib", "text", "jsonl"]


class Piece(msgspec.Struct, frozen=True):
    text: str
    trained: bool
    ids: list[int]


class ShownSequence(msgspec.Struct, frozen=True):
    pieces: list[Piece]
    truncated_tokens: int = 0
    """Tokens before this sequence that the model never sees."""
    more_tokens: int = 0
    """Tokens after this sequence that are not shown."""


class Example(msgspec.Struct, frozen=True):
    record: int
    """The position among the records that could be read, starting at 1."""
    sequences: list[ShownSequence]
    ignored: tuple[str, ...] = ()
    """The fields that the chat template omits."""
    skipped: str | None = None
    """The reason why the record is not trained on."""
    lost_answers: int = 0
    """The answers of a split conversation that do not fit into the context."""


class DataCounts(msgspec.Struct, frozen=True, kw_only=True):
    files: int
    records: int
    tokens: int
    """The training tokens, which exclude the held-out ones."""
    trained_tokens: int
    held_out_tokens: int
    truncated: int = 0
    split: int = 0
    incomplete: int = 0
    """Those of the split conversations that lose an answer."""
    left_out: int = 0
    """The records of which no answer fits into the context."""
    longest: int | None = None
    held_out_records: list[int] = []
    """The numbers of the held-out records of a Hugging Face model."""
    skipped: dict[str, int]
    ignored: dict[str, int]
    notes: list[str]
    corpus: CorpusFacts | None = None


def examples(
    source: Source,
    location: DataLocation,
    encoder: ModelEncoder | None,
    *,
    context: int,
    first: int,
    count: int,
    is_private: bool = False,
) -> list[Example]:
    """Return ``count`` examples, from record ``first`` on. A byte-level model has no ``encoder``. Raises DataError."""
    documents = list(islice(_documents(source, location), first - 1, first - 1 + count))
    if encoder is None:
        return [Example(number, [_shown_bytes(document)]) for number, document in enumerate(documents, first)]

    def decode(ids: list[int]) -> str:
        return str(encoder.tokenizer.decode(ids, skip_special_tokens=False))

    results = []
    for number, result in enumerate(encoder.try_encode(documents), first):
        if isinstance(result, RefusedDocument):
            results.append(Example(number, [], skipped=result.what))
            continue
        result = with_repeated_start(result, location.context)
        fitted = fit_record(documents[number - first], result, encoder, location.context)
        parts = list(fitted.sequences)
        if is_private and parts:
            parts = list(filter(None, [only_sequence(parts, context)]))
        sequences = [shown for part in parts for shown in _sequences(part, context, decode)]
        skipped = None if parts else f"it has {result.length:,} tokens, and the context is {context:,}"
        results.append(Example(number, sequences, result.ignored, skipped, fitted.lost_answers))
    return results


def count_tokens(
    source: Source, location: DataLocation, encoder: ModelEncoder, *, context: int
) -> DataCounts:
    """Tokenize all data in a temporary directory, and count it. Raises DataError."""
    if source != "stdlib" and is_sharded(source, location, is_tokenized=True):
        return _count_shards(source, location, encoder, context)
    report = ReadReport()
    data = TokenData.prepare(
        source,
        replace(location, cache=None),
        encoder,
        held_out_bytes=location.held_out.bytes_max or ALL_HELD_OUT,
        report=report,
    )
    notes = [*data.template_remarks(encoder.template), *(data.length_warning(context) or ())]
    return _counts(report, notes, _corpus(source, location), **data.counts(context)._asdict())


def count_private_tokens(
    spec: RunSpec, location: DataLocation, encoder: ModelEncoder, *, context: int
) -> DataCounts:
    """Count the data of a run with differential privacy, in which a record is one sequence. Raises DataError."""
    records = read_private_records(spec, location, encoder)
    keys = (key_of(document_bytes(document)) for document in _documents("jsonl", location))
    records.report.evaluated = [number for number, key in enumerate(keys, 1) if key in records.evaluated_keys]
    notes = [*records.data.template_remarks(encoder.template), *(records.length_warning or ())]
    sizes = records.data.counts(context)._replace(longest=records.longest, left_out=records.left_out)
    return _counts(records.report, notes, None, **sizes._asdict())


def count_bytes(source: Source, location: DataLocation) -> DataCounts:
    """Count the data of a byte-level model, which is trained on every byte. Raises DataError."""
    report = ReadReport()
    if source == "stdlib":
        train, held_out = (sum(map(len, units)) for units in standard_library())
    elif is_sharded(source, location):
        return _count_shards(source, location, None, 1 << 62)
    else:
        data = UserData(source, location, report)
        split = data.split(report)
        sizes = split.sizes + data.has_records  # A newline follows each record.
        train, held_out = int(sizes[split.train].sum()), int(sizes[split.held_out].sum())
    return _counts(
        report, [], _corpus(source, location), tokens=train, trained_tokens=train, held_out_tokens=held_out
    )


def _count_shards(
    source: Literal["text", "jsonl"], location: DataLocation, encoder: ModelEncoder | None, context: int
) -> DataCounts:
    """Count sharded data as a node prepares it. Of large data, count only the first shards."""
    report, sizes, longest, is_large = ReadReport(), Counter[str](), 0, is_sharded(source, location)
    notes: dict[str, None] = {}
    with open_outside_run(source, location, report) as data:
        tokenizer = ShardTokenizer(data, encoder or ByteEncoder(has_records=data.has_records), None)
        report.skip(SkipReason.REPEAT, count=data.train.repeats.count)
        counted = min(SAMPLE_SHARDS, len(data.train)) if is_large else len(data.train)
        for shard in (tokenizer.shard(number, report) for number in range(counted)):
            sizes.update((counts := shard.counts(context))._asdict())
            longest = max(longest, counts.longest)
            notes |= dict.fromkeys(shard.template_remarks(encoder.template) if encoder else ())
        held_out = tokenizer.held_out(location.held_out.bytes_max or 0).counts(context).held_out_tokens
    if counted < len(data.train):
        notes[f"these counts cover {counted} of {len(data.train):,} excerpts of the data"] = None
    if source == "jsonl" and not is_large:
        held = set(tokenizer.pin.held_keys().keys)
        passages = passages_of(_documents(source, location), tokenizer.pin.whole_max)
        report.evaluated = sorted({passage.source + 1 for passage in passages if passage.key in held})
    total = _counts(report, list(notes), _corpus(source, location), **sizes)
    return msgspec.structs.replace(total, held_out_tokens=held_out, longest=longest if encoder else None)


def _corpus(source: Source, location: DataLocation) -> CorpusFacts | None:
    return None if source == "stdlib" else check_corpus(source, location)


def _counts(report: ReadReport, notes: list[str], corpus: CorpusFacts | None, **sizes: int) -> DataCounts:
    remarks = [
        remark for remark in report.remarks() if not remark.startswith(("left out:", "ignored fields:"))
    ]
    return DataCounts(
        files=report.files,
        records=report.documents,
        held_out_records=report.evaluated,
        skipped=report.skipped_counts,
        ignored=dict(report.ignored),
        notes=[*remarks, *report.undecodable_files(), *notes],
        corpus=corpus,
        **sizes,
    )


def _documents(source: Source, location: DataLocation) -> Iterator[Document]:
    if source == "stdlib":
        return (Text(unit.decode(errors="replace")) for unit in standard_library()[0])
    if location.remote:
        return iter(DataSample.of(source, location, ReadReport()).documents)
    return UserData(source, location, ReadReport()).documents(ReadReport())


def _shown_bytes(document: Document) -> ShownSequence:
    data = document_bytes(document)
    shown = data[:BYTES_SHOWN]
    return ShownSequence(
        [Piece(shown.decode(errors="replace"), True, list(shown))], more_tokens=len(data) - len(shown)
    )


def _sequences(
    document: TokenizedDocument, context: int, decode: Callable[[list[int]], str]
) -> Iterator[ShownSequence]:
    mask = document.loss_mask.copy()
    mask[:1] = False  # Nothing precedes the first token, so it cannot be predicted.
    truncated = truncated_tokens(mask, context)
    starts = range(truncated, len(mask), context)[:SEQUENCES_SHOWN]
    for start in starts:
        ids, trained = document.tokens[start : start + context].tolist(), mask[start : start + context]
        edges = [0, *(np.flatnonzero(np.diff(trained)) + 1).tolist(), len(ids)]
        # Decode from the start, because a token's text can depend on what precedes it.
        text = decode(ids)
        offsets = [len(decode(ids[:edge]).rstrip("\N{REPLACEMENT CHARACTER}")) for edge in edges[:-1]] + [
            len(text)
        ]
        pieces = [
            Piece(text[begin:end], bool(trained[low]), ids[low:high])
            for (begin, end), (low, high) in zip(pairwise(offsets), pairwise(edges), strict=True)
        ]
        more = max(0, len(mask) - start - context) if start == starts[-1] else 0
        yield ShownSequence(pieces, truncated if start == truncated else 0, more)
