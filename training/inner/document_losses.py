"""The held-out loss of each document, from which the noise of a comparison between two models is estimated."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from itertools import chain
from typing import Any

import msgspec
import numpy as np
import structlog
import torch
from blake3 import blake3
from msgspec.structs import astuple, replace
from torch import Tensor, nn

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.training.chat.chat_check import ChatCheck
from gossamer.training.chat.language import Language
from gossamer.training.chat.many_answers import Outcome
from gossamer.training.chat.prompts import ChatFormat
from gossamer.training.chat.taught_questions import messages_in
from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.data.evaluation.sample import Sample
from gossamer.training.data.splits.overlap import NO_OVERLAP, Overlap
from gossamer.training.inner.batch_runner import BatchRunner, plain_runner
from gossamer.training.inner.evaluation import require_held_out, target_losses
from gossamer.training.inner.initial_weights import trained_shapes
from gossamer.training.inner.language_task import HeldOutSource, LanguageTask
from gossamer.training.inner.scoring.passages import BytePassages
from gossamer.training.inner.scoring.scorer import Scores, TextScorer
from gossamer.training.inner.tasks import Task
from gossamer.training.models.adapters import lora
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.models.streaming.loading import stream_of
from gossamer.training.outer.averaging import weights_hash

ENTRIES_MAX = 128
REMEMBERED_MAX = 16
MEASURING_REMEDY = "set measure = [] in config.toml; then resume from the last checkpoint: gossamer run"
COMPARING_REMEDY = "free the device's memory, and try again"
COMPARED_TOKENS = 8192
"""Two bases are compared on about this many, because every batch reads the whole original model from disk."""
ROUNDING_IGNORED = 0.002
"""For that reason, the rounded base stands in for the original if their losses differ by less."""

log = structlog.get_logger()


class DocumentLosses(msgspec.Struct, frozen=True):
    """The summed loss and the number of targets of each held-out document, example or window of text.

    If there are more than ``ENTRIES_MAX``, consecutive ones share an entry.
    """

    sums: list[float]
    counts: list[int]
    overlap: Overlap = NO_OVERLAP
    mixed: list[DocumentLosses] = []
    """Those of each source in ``LanguageTask.mixed_held_out``. One that holds nothing out has no entries."""
    scores: Scores | None = None
    """Set for a language model by ``HeldOutScorer.with_scores``."""
    chat: ChatScores | None = None
    """Set likewise if the run teaches a chat model a text."""

    @property
    def mean(self) -> float:
        return sum(self.sums) / sum(self.counts)

    @property
    def bits_per_byte(self) -> float | None:
        scores = self.scores
        return sum(scores.bits) / sum(scores.sizes) if scores and any(scores.sizes) else None

    def joined(self, places: Sequence[int]) -> DocumentLosses:
        """Return the losses and scores of the first source and of those at ``places`` in ``mixed``, as one."""
        parts = [self, *(self.mixed[at] for at in places)]
        scored, targets = [each.scores for each in parts if each.scores], [sum(each.counts) for each in parts]
        trained, copies = (
            float(np.average(values, weights=targets)) if any(targets) else values[0]
            for values in zip(*(astuple(each.overlap) for each in parts), strict=True)
        )
        return DocumentLosses(
            [loss for each in parts for loss in each.sums],
            [count for each in parts for count in each.counts],
            Overlap(trained, copies),
            scores=self.scores
            and replace(
                self.scores,
                bits=[bits for each in scored for bits in each.bits],
                sizes=[size for each in scored for size in each.sizes],
            ),
        )


class BaseLosses(msgspec.Struct, frozen=True):
    """The mean loss of the same adapters on a base model in 4 bits, and on its original weights."""

    rounded: float
    original: float
    targets: int


class ChatScores(msgspec.Struct, frozen=True):
    former_answers: DocumentLosses
    """The losses on the untrained model's answers."""
    english: list[Outcome]
    """How each of the model's own answers turns out. Empty if it cannot answer."""
    taught: list[Outcome] = []
    """The same in the taught language."""
    founders: int = 0
    """This many of those answer the founder's questions. They come first."""
    in_language: int | None = None
    """This many of them are written in the taught language. None if the held-out text has no ``language``."""
    language: str = ""


class Unwanted(Exception):
    """Ends a measurement that the node no longer waits for."""


def has_original_base(model: nn.Module, weights: Mapping[str, Tensor], judge: HeldOutScorer | None) -> bool:
    """Decide for each side of every comparison whether ``weights`` get the original of a rounded ``model``'s base.

    Untrained weights do, because the user started from that model, and others do if their export gets it.
    ``judge`` holds ``model``. Unless it can compare the bases, the export gets the rounded one.
    """
    stream, is_untrained = stream_of(model), lora.change_nothing(weights)
    if stream is None or not stream.reader.is_quantized:
        return False
    if judge:
        with suppress(GossamerError):
            bases = judge.compare_bases(weights)
            cost = bases.rounded - bases.original
            return (abs(cost) if is_untrained else cost) > ROUNDING_IGNORED
    return is_untrained


@contextmanager
def exported_base(
    model: nn.Module, weights: Mapping[str, Tensor], judge: HeldOutScorer | None
) -> Iterator[bool]:
    """Meanwhile, ``model`` has the base that ``has_original_base`` chooses. Yields whether that is the original."""
    is_original, stream = has_original_base(model, weights, judge), stream_of(model)
    with stream.reader.as_exported(is_rounded=False) if stream and is_original else nullcontext():
        yield is_original


class HeldOutScorer:
    """Remembers its latest results, so that a run's result repeats none of the passes that the node has made."""

    def __init__(self, task: Task, runner: BatchRunner | None = None) -> None:
        self.task = task
        self._runner = runner or plain_runner(task.model)
        self.progress: Callable[[str], None] = lambda _: None
        """Is told how far a measurement has come."""
        self.is_wanted: Callable[[], bool] = lambda: True
        """A measurement raises Unwanted once this returns False."""
        self._known: dict[tuple[bytes, object], Any] = {}

    def losses(self, weights: Mapping[str, Tensor], bytes_max: int | None = None) -> DocumentLosses:
        """Evaluate all trained ``weights`` on the held-out data, or about ``bytes_max`` of it. Raises GossamerError."""
        measure = partial(
            self._runner.within_memory, partial(self._measure, weights, bytes_max), is_evaluation=True
        )
        return self._remembered(weights, bytes_max, measure)

    def with_scores(self, weights: Mapping[str, Tensor]) -> DocumentLosses:
        """Like ``losses`` on all held-out data, with its bits per byte and the accuracy on the run's pairs.

        Untrained ``weights`` are measured on the original base model, and others on the one that their export gets.
        """
        return self._remembered(weights, Scores, partial(self._as_exported, weights))

    def score(
        self, weights: Mapping[str, Tensor], sample: Sample, context: int, *, may_compare: bool
    ) -> tuple[Scores, bool]:
        """Score other data than the run's, and tell whether on the original of a rounded base. Raises GossamerError."""
        with exported_base(self.task.model, weights, self if may_compare else None) as is_original:
            return self.text_scorer(context).score_sample(weights, sample), is_original

    def compare_bases(self, weights: Mapping[str, Tensor]) -> BaseLosses:
        """The task must hold its base model in a quantized format. Raises GossamerError."""
        require_held_out(self.task)
        stream = stream_of(self.task.model)
        assert stream is not None

        @torch.inference_mode()
        def measure() -> BaseLosses:
            batches = list(_first_batches(self.task.held_out(None), COMPARED_TOKENS))
            with stream.reader.as_exported(is_rounded=True):
                rounded = self._score(weights, HeldOutSource(iter(batches)))
            with stream.reader.as_exported(is_rounded=False):
                original = self._score(weights, HeldOutSource(iter(batches)))
            return BaseLosses(rounded.mean, original.mean, sum(rounded.counts))

        def compare() -> BaseLosses:
            with explain_out_of_memory("comparing the bases", remedy=COMPARING_REMEDY):
                return self._runner.within_memory(measure, is_evaluation=True)

        return self._remembered({} if lora.change_nothing(weights) else weights, BaseLosses, compare)

    @torch.inference_mode()
    def chat_scores(self, check: ChatCheck, weights: Mapping[str, Tensor]) -> ChatScores:
        assert isinstance(self.task, LanguageTask)
        check.progress = self.show
        # A later run on conversations is meant to change the answers.
        former = map(self.task.as_batch, check.former_answers() if self.task.measures_forgetting else ())
        losses, answers = self._score(weights, HeldOutSource(former)), check.answers(weights)
        outcomes, english = [outcome for outcome, _ in answers], len(check.questions)
        founders, language = len(check.taught.keys() & self.task.questions), self._language
        in_language = sum(language.has(text) for _, text in answers[english:]) if language else None
        name = language.name if language else ""
        return ChatScores(losses, outcomes[:english], outcomes[english:], founders, in_language, name)

    @cached_property
    def _language(self) -> Language | None:
        task = self.task
        assert isinstance(task, LanguageTask)
        with suppress(
            OSError
        ):  # The library unpacks its model into a temporary file, and the disk may be full.
            return Language.of(task.earlier_text or task.held_out_texts(), task.languages)
        return None

    @cached_property
    def _chat_check(self) -> ChatCheck | None:
        task = self.task
        if not (isinstance(task, LanguageTask) and task.checks_chat):
            return None
        with closing(ChatFormat(task.described, style=task.prompt_style)) as chat_format:
            taught = chain(task.questions, messages_in(chain(task.earlier_text, task.held_out_texts())))
            return ChatCheck(chat_format, task.model, taught=taught, is_original=self._is_original)

    def _is_original(self, weights: Mapping[str, Tensor]) -> bool:
        """No ``weights`` stand for the untrained model."""
        weights = weights or {name: torch.zeros(shape) for name, shape in trained_shapes(self.task).items()}
        return has_original_base(self.task.model, weights, self)

    def text_scorer(self, context: int) -> TextScorer:
        task = self.task
        encoder = task.passage_encoder if isinstance(task, LanguageTask) else BytePassages()
        return TextScorer(task.model, encoder, task.device, context, self._runner, self._show_scored)

    def _show_scored(self, done: int, total: int) -> None:
        self.show(f"scored {done:,} of {total:,} tokens")

    def show(self, text: str) -> None:
        if not self.is_wanted():
            raise Unwanted
        self.progress(text)

    def _remembered[T](self, weights: Mapping[str, Tensor], kind: object, measure: Callable[[], T]) -> T:
        require_held_out(self.task)
        hashes = (weights_hash(weights[name].detach().flatten().cpu()) for name in sorted(weights))
        key = blake3(b"".join(hashes)).digest(), kind
        if key not in self._known:
            with explain_out_of_memory("measuring the held-out loss", remedy=MEASURING_REMEDY):
                self._known[key] = measure()
        losses: T = self._known.pop(key)  # Those in use, such as the base model's, are forgotten last.
        self._known = dict([*self._known.items(), (key, losses)][-REMEMBERED_MAX:])
        return losses

    def _as_exported(self, weights: Mapping[str, Tensor]) -> DocumentLosses:
        with exported_base(self.task.model, weights, self) as is_original:
            if not is_original:
                return self._add_scores(weights, self.losses(weights))
            measure = partial(self._measure, weights, None)
            return self._add_scores(weights, self._runner.within_memory(measure, is_evaluation=True))

    def _add_scores(self, weights: Mapping[str, Tensor], losses: DocumentLosses) -> DocumentLosses:
        task = self.task
        if task.unit == "byte":
            bits = [each / math.log(2) for each in losses.sums]
            return replace(losses, scores=Scores(bits=bits, sizes=losses.counts, tokens=0, context=0))
        if not isinstance(task, LanguageTask):
            return losses
        scorer = self.text_scorer(task.spec.context)
        first, *others = (
            scorer.score(weights, passages, () if number else task.pairs).grouped(ENTRIES_MAX)
            for number, passages in enumerate(task.held_out_passages())
        )
        mixed = [replace(each, scores=scores) for each, scores in zip(losses.mixed, others, strict=True)]
        return replace(losses, scores=first, mixed=mixed, chat=self._chat(weights))

    def _chat(self, weights: Mapping[str, Tensor]) -> ChatScores | None:
        """The other figures hold even if the model cannot answer, for example because it has diverged."""
        try:
            return self.chat_scores(self._chat_check, weights) if self._chat_check else None
        except GossamerError as error:
            log.warning("cannot measure whether the model still chats", reason=error.what)
            return ChatScores(DocumentLosses([], []), [])

    @torch.inference_mode()
    def _measure(self, weights: Mapping[str, Tensor], bytes_max: int | None) -> DocumentLosses:
        task = self.task
        mixed = task.mixed_held_out() if isinstance(task, LanguageTask) and bytes_max is None else ()
        first = self._score(weights, HeldOutSource(task.held_out(bytes_max), task.overlap))
        return replace(first, mixed=[self._score(weights, each) for each in mixed])

    def _score(self, weights: Mapping[str, Tensor], source: HeldOutSource) -> DocumentLosses:
        batches, overlap, sequence_counts = source
        done = 0

        def work(batch: Batch) -> Tensor:
            nonlocal done
            documents = _by_document(self.task, batch)
            done += round(float(documents[:, 1].sum()))
            self.show(f"read {pluralize(done, self.task.unit)}")
            return documents

        parts = self._runner.evaluate(weights, batches, work)
        if not parts:
            return DocumentLosses([], [])
        documents = torch.cat(parts)
        if sequence_counts:
            by_document = torch.split(documents, sequence_counts)
            documents = torch.stack([pieces.sum(0) for pieces in by_document])
        entries = [part.sum(0).tolist() for part in documents.tensor_split(min(ENTRIES_MAX, len(documents)))]
        return DocumentLosses([loss for loss, _ in entries], [round(count) for _, count in entries], overlap)


def _first_batches(batches: Iterable[Batch], tokens: int) -> Iterator[Batch]:
    for inputs, targets in batches:
        assert isinstance(inputs, PackedInputs)
        yield inputs, targets
        if (tokens := tokens - inputs.tokens.numel()) <= 0:
            return


def _by_document(task: Task, batch: Batch) -> Tensor:
    """Return a row with the summed loss and the number of targets for each document in ``batch``."""
    inputs, targets = batch
    if isinstance(inputs, PackedInputs) and inputs.positions is not None:
        numbers = (inputs.positions.cpu().flatten() == 0).cumsum(0)
        if inputs.logit_indices is not None:
            numbers = numbers[inputs.logit_indices.cpu()]
    else:
        numbers = torch.arange(len(targets)).repeat_interleave(targets[0].numel())
    numbers = numbers[targets.cpu().flatten() != IGNORE_INDEX]
    sums, counts = numbers.bincount(target_losses(task.model, batch).double()), numbers.bincount()
    return torch.stack([sums.double(), counts.double()], dim=1)[counts > 0]
