"""Runs a model over passages and sentence pairs."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import batched, chain

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.documents import Completion, Conversation
from gossamer.training.data.evaluation.sample import Sample
from gossamer.training.data.evaluation.variants import Pair
from gossamer.training.devices.allocator import shape_multiple
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.evaluation import target_losses
from gossamer.training.inner.language_task import packed_batch
from gossamer.training.inner.scoring.passages import BytePassages, Passage, PassageEncoder
from gossamer.training.inner.scoring.windows import Window, arranged, padded, windows_of

type Progress = Callable[[int, int], None]
"""Receives the number of tokens that have been scored, and their total."""

LOST_BYTE_BITS = 8
"""A byte that the tokenizer loses costs what it does without any model."""


class Scores(msgspec.Struct, frozen=True, kw_only=True):
    """Entry by entry, these compare with the scores of any other model on the same sample."""

    bits: list[float]
    """What the model needs to encode each document, or each part of a long one."""
    sizes: list[int]
    """Their bytes. 0 for a document that the model cannot score."""
    tokens: int
    context: int
    pairs: list[bool] = []
    """Whether the model finds the right sentence of each pair likelier than the wrong one."""
    lost_bytes: int = 0
    """What the tokenizer loses of the documents."""
    lost_pairs: int = 0
    """The pairs of whose difference it loses a part. They are not right."""

    def grouped(self, entries_max: int) -> Scores:
        """Let consecutive documents share an entry."""
        if len(self.bits) <= entries_max:
            return self
        bits, sizes = (
            [part.sum().item() for part in np.array_split(np.array(values), entries_max)]
            for values in (self.bits, self.sizes)
        )
        return msgspec.structs.replace(self, bits=bits, sizes=sizes)


@dataclass(frozen=True, slots=True)
class TextScorer:
    """``weights`` replace the model's own parameters. The methods raise GossamerError."""

    model: nn.Module
    encoder: PassageEncoder
    device: torch.device
    context: int
    runner: BatchRunner
    progress: Progress = lambda _done, _total: None

    def score_sample(self, weights: Mapping[str, Tensor], sample: Sample) -> Scores:
        records: list[Conversation | Completion] = [*sample.conversations, *sample.completions]
        passages = [*self.encoder.texts(sample.texts), *(self.encoder.answers(records) if records else ())]
        return self.score(weights, passages, sample.pairs)

    def score(
        self, weights: Mapping[str, Tensor], passages: Sequence[Passage], pairs: Sequence[Pair] = ()
    ) -> Scores:
        sentences = self.encoder.texts(list(chain.from_iterable(pairs)))
        losses = self._token_losses(weights, [*passages, *sentences])
        of_passages = losses[: len(passages)]
        of_sentences = [each.sum() for each in losses[len(passages) :]]
        is_judged = [right.lost == wrong.lost for right, wrong in batched(sentences, 2, strict=True)]
        return Scores(
            bits=list(chain.from_iterable(map(_bits_of_parts, passages, of_passages, strict=True))),
            sizes=[size for passage in passages for size in passage.sizes],
            tokens=sum(map(len, of_passages)),
            context=self.context,
            pairs=np.logical_and(np.less(of_sentences[::2], of_sentences[1::2]), is_judged).tolist(),
            lost_bytes=sum(len(passage.lost.encode()) for passage in passages),
            lost_pairs=is_judged.count(False),
        )

    def _token_losses(
        self, weights: Mapping[str, Tensor], passages: Sequence[Passage]
    ) -> list[NDArray[np.float64]]:
        """Return the losses of each passage. Equal windows run once, so that rounding cannot decide a tie."""
        windows: dict[bytes, Window] = {}
        keys: list[list[bytes]] = []
        for passage in passages:
            own = [window for each in passage.sequences for window in windows_of(each, self.context)]
            keys.append([each.tokens.tobytes() + each.targets.tobytes() for each in own])
            windows.update(zip(keys[-1], own, strict=True))
        losses = dict(zip(windows, self._window_losses(weights, list(windows.values())), strict=True))
        return [np.concatenate([np.empty(0), *(losses[key] for key in each)]) for each in keys]

    def _window_losses(
        self, weights: Mapping[str, Tensor], windows: list[Window]
    ) -> list[NDArray[np.float32]]:
        if not windows:
            return []
        batches = arranged(windows, self.context, packs=not isinstance(self.encoder, BytePassages))
        order = [number for batch in batches for row in batch for number in row]
        ends = np.cumsum([windows[number].scored for number in order])

        def run() -> Tensor:
            rows = ([[windows[number] for number in row] for row in batch] for batch in batches)
            return self._run(weights, map(self._batch, rows), int(ends[-1]))

        losses = self.runner.within_memory(run, is_evaluation=True)
        by_number = dict(zip(order, np.split(losses.numpy(), ends[:-1]), strict=True))
        return [by_number[number] for number in range(len(windows))]

    @torch.inference_mode()
    def _run(self, weights: Mapping[str, Tensor], batches: Iterable[Batch], total: int) -> Tensor:
        done = 0

        def work(batch: Batch) -> Tensor:
            nonlocal done
            losses = target_losses(self.model, batch)
            self.progress(done := done + len(losses), total)
            return losses

        return torch.cat(self.runner.evaluate(weights, batches, work))

    def _batch(self, rows: list[list[Window]]) -> Batch:
        packed = padded(rows, self.context, shape_multiple(self.device))
        if isinstance(self.encoder, BytePassages):
            return torch.from_numpy(packed.tokens).long(), torch.from_numpy(packed.targets)
        inputs, targets = packed_batch(packed)
        return (inputs if max(map(len, rows)) > 1 else inputs._replace(positions=None)), targets


def _bits_of_parts(passage: Passage, losses: NDArray[np.float64]) -> list[float]:
    per_byte = LOST_BYTE_BITS * len(passage.lost.encode()) / max(1, sum(passage.sizes))
    parts = zip(np.split(losses, passage.cuts), passage.sizes, strict=True)
    return [float(part.sum()) / math.log(2) + per_byte * size for part, size in parts]
