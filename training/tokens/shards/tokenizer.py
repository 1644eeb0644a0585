"""Tokenizes one shard at a time. The result is cached under the hash of its documents."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from operator import is_not
from pathlib import Path

import msgspec
import numpy as np
from blake3 import blake3

from gossamer.training.data.documents import Document, Encoder
from gossamer.training.data.files.notes import encode_note
from gossamer.training.data.held_out_pin import held_out_of
from gossamer.training.data.loading.user_data import READER_VERSION
from gossamer.training.data.parsing.record_tally import BROKEN_SHARE
from gossamer.training.data.read_report import ReadReport, ReportCounts, SkipReason
from gossamer.training.data.shards.documents import ShardedData
from gossamer.training.data.splits.held_out import cut_around, passages_of
from gossamer.training.tokens.cache import TokenArrays, TokenStats, stored_form
from gossamer.training.tokens.cache_builder import Part, TolerantEncoder, next_batch, truncate_held_out
from gossamer.training.tokens.dataset import FORMAT, TokenData
from gossamer.training.tokens.long_records import nothing_fits, remedy


class _StoredShard(msgspec.Struct, frozen=True):
    stats: TokenStats
    tokens: bytes
    loss_mask: bytes
    lengths: list[int]
    counts: ReportCounts

    def opened(self) -> TokenData:
        """Append the sentinel that batching reads past the last token."""
        dtype, lengths = np.min_scalar_type(self.stats.vocabulary - 1), np.array(self.lengths, np.int64)
        tokens = np.frombuffer(self.tokens + bytes(dtype.itemsize), dtype)
        loss_mask = np.unpackbits(np.frombuffer(self.loss_mask + b"\0", np.uint8), count=len(tokens)).view(
            np.bool_
        )
        return TokenData(TokenArrays(self.stats, tokens, loss_mask, np.cumsum(lengths) - lengths, lengths))


class ShardTokenizer:
    """With ``part = (k, n)``, it keeps the k-th of n parts of each shard. All methods raise GossamerError."""

    def __init__(self, data: ShardedData, encoder: Encoder, part: tuple[int, int] | None) -> None:
        self._data = data
        self._encoder = encoder
        self._part = part or (1, 1)
        self.pin = held_out_of(data)
        held = self.pin.held_keys()
        self._held = frozenset(held.keys)
        context = data.location.context
        self._options = [
            FORMAT,
            encoder.digest,
            encoder.revision,
            encoder.vocabulary,
            context,
            READER_VERSION,
        ]
        self.digest = _hash(
            self._options, data.content, data.location.columns.pairs, (held.whole_max, held.keys), self._part
        )
        data.train.begin_with(lambda documents: any(self._parts(documents, ReadReport())))

    def shard(self, number: int, report: ReadReport) -> TokenData:
        """Only the first shard can be refused for its records."""
        store, documents = self._data.store, self._data.train.documents(number, report)
        parts = [
            part for part in self._parts(documents, report) if part.key % self._part[1] == self._part[0] - 1
        ]

        def write(path: Path) -> None:
            path.write_bytes(encode_note(self._encode(parts, is_strict=number == 0)))

        name = f"{_hash(self._options, [part.document for part in parts])[:16].hex()}.tokens"
        stored = store.note(name, write, _StoredShard)
        store.trim()
        self._data.train.review.report(report)
        self._data.validation.review.report(report)
        if number == 0 and self.pin.overlap.remark:
            report.note(self.pin.overlap.remark)
        report.add(stored.counts)
        return stored.opened()

    def trained_share(self, *numbers: int) -> float:
        """Return the share of these shards' text that is not held out."""
        documents = (each for number in numbers for each in self._data.train.documents(number, ReadReport()))
        passages = list(passages_of(documents, self.pin.whole_max))
        trained = sum(len(each.text) for each in passages if each.key not in self._held)
        return trained / sum(len(each.text) for each in passages)

    def held_out(self, bytes_max: int) -> TokenData:
        parts = [Part(each.key, each.document, each.text, True) for each in self.pin.passages()]
        parts, text = truncate_held_out(parts, bytes_max)
        stored = self._encode([part._replace(held_out=False) for part in parts], is_strict=False)
        text = text if stored.lengths else b""
        stats = msgspec.structs.replace(
            stored.stats,
            train=0,
            held_out_bytes=len(text),
            held_out_digest=blake3(text).hexdigest(),
            overlap=self.pin.overlap,
        )
        return msgspec.structs.replace(stored, stats=stats).opened()

    def _parts(self, documents: Iterable[Document], report: ReadReport) -> Iterator[Part]:
        for document in cut_around(documents, self._data.location.held_texts, self.pin.whole_max):
            passages = list(passages_of([document], self.pin.whole_max))
            others = [each for each in passages if each.key not in self._held]
            rests = [each.without(self.pin.withheld) for each in others]
            report.skip(SkipReason.OVERLAPPING, count=sum(map(is_not, others, rests, strict=False)))
            trained = list(filter(None, rests))
            if trained == passages:
                yield Part(passages[0].key, document, b"".join(each.text for each in passages), False)
            else:
                yield from (Part(each.key, each.document, each.text, False) for each in trained)

    def _encode(self, parts: Sequence[Part], *, is_strict: bool) -> _StoredShard:
        report, context, vocabulary = ReadReport(), self._data.location.context, self._encoder.vocabulary
        encoder = TolerantEncoder(
            self._encoder, report, len(parts) // (BROKEN_SHARE if is_strict else 1), context
        )
        left, documents = iter(parts), []
        with closing(self._encoder):
            while batch := next_batch(left, []):
                documents += [
                    form for _, each in encoder.encode(batch) if (form := stored_form(each, vocabulary))
                ]
        if is_strict and not documents and context and encoder.long_records.left_out:
            raise nothing_fits(context, remedy(encoder.long_records.longest))
        if is_strict and not documents and encoder.refusal:
            raise encoder.refusal
        stats = TokenStats(
            vocabulary=vocabulary,
            train=len(documents),
            held_out_bytes=0,
            held_out_digest="",
            summary="",
            chats=encoder.chats,
            completions=encoder.completions,
            long_records=encoder.long_records,
        )
        masks = [mask for _, mask in documents]
        loss_mask = np.packbits(np.frombuffer(b"".join(masks), np.uint8)).tobytes()
        tokens = b"".join(tokens for tokens, _ in documents)
        return _StoredShard(stats, tokens, loss_mask, list(map(len, masks)), report.counts())


def _hash(*parts: object) -> bytes:
    return blake3(msgspec.msgpack.encode(parts)).digest()
