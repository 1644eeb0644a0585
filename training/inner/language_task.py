"""Next-token prediction with a Hugging Face causal language model. Losses average over the loss mask."""

import contextlib
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import torch

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.data.evaluation.pairs import stored_pairs
from gossamer.training.data.evaluation.sample import validation_texts
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.sharing import Integers, Sequences
from gossamer.training.data.splits.overlap import NO_OVERLAP, Overlap
from gossamer.training.devices.allocator import shape_multiple
from gossamer.training.inner.scoring.passages import Passage, TokenPassages
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import RESIDENT_FP32, FrozenBase
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.tokens.dataset import PackedSequences
from gossamer.training.tokens.general_tokens import GeneralTokens
from gossamer.training.tokens.member_tokens import open_tokens
from gossamer.training.tokens.private_records import PublicCount
from gossamer.training.tokens.tokenization import ModelEncoder

EVALUATION_LOGITS = 1 << 25
"""Limit on the logits of one evaluation forward pass, in elements (128 MiB)."""

SAMPLED_SEQUENCES = 64
"""The number of sequences that are searched for untrained tokens, and for the style of the answers."""


class HeldOutSource(NamedTuple):
    batches: Iterator[Batch]
    overlap: Overlap = NO_OVERLAP
    sequence_counts: list[int] | None = None
    """How many consecutive sequences each document has. If None, each piece of a cut text counts as a document."""


class LanguageTask(TunedModel):
    unit = "token"

    def __init__(
        self,
        spec: RunSpec,
        pretrained: Pretrained,
        location: DataLocation,
        *,
        part: tuple[int, int] | None,
        seed: bytes,
        device: torch.device,
        folder: Path | None = None,
        frozen: FrozenBase = RESIDENT_FP32,
    ) -> None:
        """See ``TunedModel``. Also raises DataError if there is too little data."""
        model = spec.model
        assert isinstance(model, HuggingFaceSpec)
        pretrained.check(parameters=model.parameters, context=model.context)
        self.batch_tokens = spec.train.batch * model.context
        with contextlib.closing(
            ModelEncoder(pretrained, plain_completions=location.plain_completions)
        ) as encoder:
            tokens = open_tokens(spec, location, encoder, part=part, seed=seed)
            data = tokens.sample
            style = encoder.style_of(_sampled_documents(tokens.sequences)) if data.has_chats else None
            watched = (
                [GeneralTokens(encoder, model.context, location.earlier_text)] if spec.measured_run else []
            )
            watched += [GeneralTokens(encoder, model.context)] if spec.measures_general_text else []
        super().__init__(
            spec,
            pretrained,
            encoder.template,
            device=device,
            folder=folder,
            frozen=frozen,
            has_conversations=data.has_chats,
            prompt_style=style,
        )
        self.trains_conversations = data.has_chats
        """True if some of this node's training data is in the format of the chat template."""
        self.trains_plain_completions = data.has_plain_completions and encoder.template.is_own
        """True if prompts and completions bypass the model's own chat template."""
        self.summary = "; ".join([tokens.summary, *data.template_remarks(encoder.template)])
        self.length_warning = tokens.length_warning
        self.overlap = tokens.held_out.overlap
        self.held_out_bytes = tokens.held_out.held_out_bytes
        self.held_out_digest = tokens.held_out.held_out_digest
        self._batches = tokens.sequences
        self.private_records = tokens.private
        self.privacy_account = location.privacy
        self.sequences: Sequences = (
            PublicCount(tokens.private.public_count, seed) if tokens.private else tokens.sequences
        )
        self._mixed_held_out = tokens.mixed_held_out
        self._sources = [(source_of(spec.data), location, tokens.held_out)] + [
            (each.source, each.location, data)
            for each, data in zip(location.mixed, tokens.mixed_held_out, strict=True)
        ]
        self._watched, self.measures_forgetting = watched, spec.measures_forgetting
        self._held_out = tokens.held_out.held_out
        self._held_out_documents = tokens.held_out.held_out_documents
        self.passage_encoder = TokenPassages(encoder)
        self.questions, self.earlier_text = spec.questions, location.earlier_text
        self.languages = spec.card.languages if spec.card else ()
        self.pairs = stored_pairs(location.pairs)
        """The run's sentence pairs. Empty if it has none, or if this member could not obtain them."""
        self._tokenizer = encoder.tokenizer
        self.device = device

    @property
    def checks_chat(self) -> bool:
        """True if the result says whether the model still chats."""
        return bool(self._watched) and bool(self.spec.lora) and self.base_chats

    def batch(self, number: int) -> Batch:
        return self.as_batch(self._batches.at(number))

    def batch_of(self, numbers: Integers) -> Batch:
        return self.as_batch(self._batches.select(numbers))

    def records_of(self, numbers: Integers) -> Batch:
        """Return private records, one in each row, padded only to the longest. Its last token is no input."""
        assert self.private_records is not None
        longest = int(self.private_records.lengths[numbers].max()) - 1
        width = longest + -longest % shape_multiple(self.device)
        rows: list[Any] = [np.ascontiguousarray(each[:, :width]) for each in self._batches.select(numbers)]
        inputs, targets = self.as_batch(PackedSequences(*rows))
        return inputs._replace(positions=None), targets

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        batches = self._held_out(context=self.spec.context, rows=self._evaluated_rows)
        if bytes_max is not None and bytes_max < self.held_out_bytes:
            batches = first_rows(list(batches), bytes_max / self.held_out_bytes)
        return map(self.as_batch, batches)

    def mixed_held_out(self) -> Iterator[HeldOutSource]:
        """Yield the held-out data of each further source of a mixture, then any earlier and general text."""
        for data in self._mixed_held_out:
            batches = data.held_out(context=self.spec.context, rows=self._evaluated_rows)
            yield HeldOutSource(map(self.as_batch, batches), data.overlap)
        for text in self._watched:
            batches = text.batches(self._evaluated_rows)
            yield HeldOutSource(map(self.as_batch, batches), sequence_counts=text.sequence_counts)

    def held_out_passages(self) -> Iterator[list[Passage]]:
        """Yield the held-out data for scoring, and then that of each source in ``mixed_held_out``."""
        encoder = self.passage_encoder
        for (_, _, data), texts in zip(self._sources, self._validation_texts, strict=True):
            yield encoder.texts(texts) if texts else encoder.held_out(data.held_out_documents())
        for text in self._watched:
            yield encoder.texts(text.texts)

    @cached_property
    def _validation_texts(self) -> list[list[str]]:
        """Those of each source whose validation files are held out in full. They are scored uncut, as by ``eval``."""
        return [
            [] if source == "stdlib" else validation_texts(source, location, data.held_out_bytes)
            for source, location, data in self._sources
        ]

    def held_out_texts(self) -> Iterator[str]:
        return filter(None, map(self.passage_encoder.text_of, self._held_out_documents()))

    @property
    def _evaluated_rows(self) -> int:
        return max(1, EVALUATION_LOGITS // (self.spec.context * int(self._tokenizer.get_vocab_size())))

    def held_out_sequences(self) -> Iterator[PackedSequences]:
        return self._held_out(context=self.spec.context, rows=1)

    def unlearnable_tokens(self) -> list[str]:
        """Return the added tokens in a sample of the data that are both untrained and frozen."""
        if not self.spec.lora:
            return []
        added = self._tokenizer.get_added_tokens_decoder()
        frozen = {
            number
            for number, token in added.items()
            if token.content not in (self.spec.lora.train_tokens or ())
        }
        sample = self._batches.select(np.arange(min(len(self._batches), SAMPLED_SEQUENCES)))
        precedes_target = (sample.targets != IGNORE_INDEX)[:, ::-1].cumsum(1)[
            :, ::-1
        ] > 0  # Padding does not.
        inputs, targets = (
            frozen & set(np.unique(ids).tolist()) for ids in (sample.tokens[precedes_target], sample.targets)
        )
        return [added[number].content for number in sorted(self.base_rows().untrained(inputs, targets))]

    def as_batch(self, packed: PackedSequences) -> Batch:
        return packed_batch(packed)


def packed_batch(packed: PackedSequences) -> Batch:
    """The targets may have a third axis, as those of the replay do."""
    tokens, positions, targets = map(torch.from_numpy, packed)
    return PackedInputs(tokens.long(), positions.long()), targets


def _sampled_documents(sequences: Any) -> Iterator[list[int]]:
    sample = sequences.select(np.arange(min(len(sequences), SAMPLED_SEQUENCES)))
    for document in np.split(sample.tokens.ravel(), np.flatnonzero(sample.positions == 0)):
        yield document.tolist()


def source_of(data: Any) -> Literal["stdlib", "text", "jsonl"]:
    source: Literal["stdlib", "text", "jsonl"] = data.__struct_config__.tag
    return source


def first_rows(batches: list[PackedSequences], share: float) -> Iterator[PackedSequences]:
    left = max(1, round(share * sum(len(batch.tokens) for batch in batches)))
    for batch in batches:
        if left <= 0:
            return
        yield PackedSequences(batch.tokens[:left], batch.positions[:left], batch.targets[:left])
        left -= len(batch.tokens)
