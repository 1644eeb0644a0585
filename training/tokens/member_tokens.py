"""Opens a member's data for training. Small data is tokenized at once, and large data as it is needed."""

import math
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Literal, NamedTuple

import msgspec
from blake3 import blake3

from gossamer.common.formatting import format_bytes, pluralize
from gossamer.training.data.documents import Encoder
from gossamer.training.data.files.fingerprints import total_size
from gossamer.training.data.files.remote import with_retries
from gossamer.training.data.held_out_pin import with_pinned_held_out
from gossamer.training.data.loading.location import DataLocation, MixedSource
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport, SkipReason, log
from gossamer.training.data.shards.documents import FOLDER, ShardedData, Source, is_sharded
from gossamer.training.data.shards.layout import SAMPLE_SHARDS
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NpzDataSpec
from gossamer.training.spec.shared_data import first_share
from gossamer.training.tokens.dataset import PackedBatches, TokenData
from gossamer.training.tokens.private_records import PrivateRecords, read_private_records
from gossamer.training.tokens.shards.byte_encoder import ByteEncoder
from gossamer.training.tokens.shards.loader import ShardLoader
from gossamer.training.tokens.shards.mixture import Ingredient, Mixture
from gossamer.training.tokens.shards.sequences import Shard, ShardedSequences
from gossamer.training.tokens.shards.tokenizer import ShardTokenizer


class MemberTokens(NamedTuple):
    sequences: PackedBatches | ShardedSequences
    sample: TokenData
    """All of the training data, or its first shard."""
    held_out: TokenData
    summary: str
    length_warning: tuple[str, str] | None
    mixed_held_out: tuple[TokenData, ...] = ()
    """That of each further source of a mixture."""
    private: PrivateRecords | None = None
    """Set in a run with differential privacy."""


def open_tokens(
    spec: RunSpec, location: DataLocation, encoder: Encoder, *, part: tuple[int, int] | None, seed: bytes
) -> MemberTokens:
    """Open the data of a Hugging Face model. Raises GossamerError."""
    if not spec.privacy:
        source: Any = spec.data.__struct_config__.tag
        return TokenRequest.of(spec, location, part, seed).open(source, encoder)
    records = read_private_records(spec, location, encoder, part)
    data = records.data
    return MemberTokens(records.rows, data, data, data.summary, records.length_warning, private=records)


@dataclass(frozen=True)
class TokenRequest:
    """What a task asks of its data. The methods raise GossamerError."""

    location: DataLocation
    held_out_bytes: int
    part: tuple[int, int] | None
    context: int
    batch: int
    seed: bytes

    @classmethod
    def of(
        cls, spec: RunSpec, location: DataLocation, part: tuple[int, int] | None, seed: bytes
    ) -> TokenRequest:
        assert isinstance(spec.model, GptSpec | HuggingFaceSpec)
        assert not isinstance(spec.data, NpzDataSpec)
        return cls(location, spec.data.held_out_bytes, part, spec.model.context, spec.train.batch, seed)

    def open(self, source: Literal["stdlib", "text", "jsonl"], encoder: Encoder) -> MemberTokens:
        location = self.location
        if source != "stdlib":
            if location.mixed:
                return with_retries(partial(self._open_mixture, source, encoder))
            if is_sharded(source, location, is_tokenized=True):
                return self.open_shards(source, encoder)
            location = with_pinned_held_out(source, location)
        data = TokenData.prepare(source, location, encoder, held_out_bytes=self.held_out_bytes)
        batches = data.batches(part=self.part, context=self.context, batch=self.batch, seed=self.seed)
        sequences = self._one_shard(source, batches) if location.notes and source != "stdlib" else batches
        return MemberTokens(sequences, data, data, data.summary, data.length_warning(self.context))

    def open_shards(self, source: Source, encoder: Encoder | None) -> MemberTokens:
        """A byte-level model has no ``encoder``."""
        return with_retries(partial(self._open_shards, source, encoder))

    def _open_shards(self, source: Source, encoder: Encoder | None) -> MemberTokens:
        location, opened = self.location, _OpenShards(self, source, self.location, encoder)
        data, report, tokenizer = opened.data, opened.report, opened.tokenizer
        sample, held_out, first = (
            opened.sample,
            opened.held_out,
            Shard.of(opened.first.batched(self.batch, self.seed)),
        )
        shards, slots = len(data.train), len(first.batches)
        if shards > 1:
            slots = max(
                1,
                round(slots * data.train.size / shards / data.train.size_of(0) / tokenizer.trained_share(0)),
            )
        sequences = ShardedSequences(
            first=first,
            shards=shards,
            slots=slots,
            loader=ShardLoader(lambda number: Shard.of(opened.prepare(number)) if number else first),
            content=blake3(tokenizer.digest + first.batches.digest()).digest(),
            context=self.context,
            files=report.files,
            size=data.train.size + data.validation.size,
            notes=location.notes,
            block_stripes=data.train.block_stripes,
            left_out=lambda: opened.left_out,
        )
        summary = (
            f"{pluralize(report.files, 'file')}, {format_bytes(data.train.size)} in {pluralize(shards, 'excerpt')}:"
            f" about {float(f'{sequences.tokens:.2g}'):,.0f} {'tokens' if encoder else 'bytes'} to learn from,"
            f" {format_bytes(held_out.held_out_bytes)} held out"
        )
        if repeats := data.train.repeats.count:
            summary += f"; {pluralize(repeats, 'identical text')} dropped"
        if remarks := "; ".join(report.remarks()):
            summary += f"; up to the first excerpt: {remarks}"
        return MemberTokens(sequences, sample, held_out, summary, opened.length_warning())

    def _open_mixture(self, source: Source, encoder: Encoder) -> MemberTokens:
        others = self.location.mixed
        sources = [
            MixedSource(
                "the first source", first_share(each.share for each in others), source, self.location
            ),
            *others,
        ]
        opened = [_OpenShards(self, each.source, each.location, encoder) for each in sources]
        pairs = list(zip(sources, opened, strict=True))
        trained = [shards for each, shards in pairs if each.share]
        ingredients = [shards.as_ingredient(each) for each, shards in pairs if each.share]
        mixture = Mixture(ingredients)
        first = Shard.of(mixture.shard(0).batched(self.batch, self.seed))
        slots = len(first.batches)
        if mixture.shards > 1:
            slots = max(1, round(slots * mixture.tokens / mixture.shards / first.batches.tokens))
        content = msgspec.msgpack.encode([(each.share, shards.tokenizer.digest) for each, shards in pairs])
        sequences = ShardedSequences(
            first=first,
            shards=mixture.shards,
            slots=slots,
            loader=ShardLoader(lambda number: Shard.of(mixture.shard(number)) if number else first),
            content=blake3(content + first.batches.digest()).digest(),
            context=self.context,
            files=sum(each.report.files for each in trained),
            size=sum(each.data.train.size for each in trained),
            notes=None,
            block_stripes=max(each.data.train.block_stripes for each in trained),
            left_out=lambda: ", ".join(each.left_out for each in trained if each.left_out),
        )
        own, per_epoch = (
            float(f"{n:.2g}") for n in (sum(each.tokens for each in ingredients), mixture.tokens)
        )
        summary = [
            f"a mixture of {len(sources)} sources: about {own:,.0f} tokens to learn from, and"
            f" {per_epoch:,.0f} in an epoch at their shares",
            *(f"in {each.label}, {remark}" for each, shards in pairs for remark in shards.report.remarks()),
        ]
        return MemberTokens(
            sequences,
            max((each.sample for each in trained), key=lambda sample: sample.has_chats),
            opened[0].held_out,
            "; ".join(summary),
            next(filter(None, (each.length_warning() for each in trained)), None),
            tuple(each.held_out for each in opened[1:]),
        )

    def _one_shard(self, source: Source, batches: PackedBatches) -> ShardedSequences:
        shard, files = Shard.of(batches), UserData(source, self.location, ReadReport()).files
        return ShardedSequences(
            first=shard,
            shards=1,
            slots=len(batches),
            loader=ShardLoader(lambda _: shard),
            content=batches.digest(),
            context=self.context,
            files=len(files),
            size=total_size(files),
            notes=self.location.notes,
        )


class _OpenShards:
    """Prepares the shards of one source. Warns of each new kind of problem, and when a count grows tenfold."""

    def __init__(
        self, request: TokenRequest, source: Source, location: DataLocation, encoder: Encoder | None
    ) -> None:
        assert location.cache is not None
        log.info("preparing the first excerpt of the data", activity=True)
        self.report = ReadReport()
        self.data = data = ShardedData(source, location, location.cache / FOLDER, self.report)
        self.tokenizer = ShardTokenizer(
            data, encoder or ByteEncoder(has_records=data.has_records), request.part
        )
        self.sample = self.tokenizer.shard(0, self.report)
        self.held_out = self.tokenizer.held_out(request.held_out_bytes)
        self.first = self.sample.batches(part=None, context=request.context, batch=1, seed=b"")
        self.left_out = self.report.skipped
        self._context = request.context
        self._counted: set[int] = set()

    def length_warning(self) -> tuple[str, str] | None:
        warning = self.sample.length_warning(self._context)
        return warning and (f"in the first excerpt, {warning[0]}", warning[1])

    def as_ingredient(self, source: MixedSource) -> Ingredient:
        shards, prepare = self.data.train, lru_cache(SAMPLE_SHARDS)(self.prepare)
        sample = range(min(SAMPLE_SHARDS, len(shards)))
        sampled, typical = [prepare(number).tokens for number in sample], 0
        if others := len(shards) - len(sample):
            rest = shards.size / math.fsum(map(shards.size_of, sample)) - 1
            kept = 1 if shards.is_quick_to_read else self.tokenizer.trained_share(*sample)
            typical = max(1, round(sum(sampled) / kept * rest / others))
        return Ingredient(source.label, source.share, len(shards), sampled, typical, prepare)

    def prepare(self, number: int) -> PackedBatches:
        if not number:
            return self.first
        report, found = self.report, ReadReport()
        data = self.tokenizer.shard(number, found)
        if number not in self._counted:
            self._counted.add(number)
            before = self._magnitudes()
            report.add(found.counts())
            self.left_out = report.skipped
            if self._magnitudes() != before:
                log.warning("some of the data is not used as it is", so_far="; ".join(report.remarks()))
        return data.packed(self._context)

    def _magnitudes(self) -> object:
        report = self.report
        digits = {reason: len(str(count)) for reason, count in report.skipped_counts.items()}
        digits.pop(SkipReason.OVERLAPPING.value[1], None)  # That is no fault of the data.
        return digits, len(report.ignored), len(list(report.remarks())) - bool(report.skipped)
