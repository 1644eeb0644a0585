"""Compares two models on the same held-out documents. No I/O.

The tokens of one document are correlated, so the standard error of the change in loss is a jackknife over documents.
It describes the choice of held-out data, not the variation between training runs.
"""

import math
import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from gossamer.node.result.answer_counts import AnswerCounts
from gossamer.node.result.pair_comparison import PairComparison
from gossamer.node.result.votes import Vote
from gossamer.node.status import Verdict

if TYPE_CHECKING:
    from gossamer.training.inner.document_losses import ChatScores, DocumentLosses
    from gossamer.training.inner.scoring.scorer import Scores
    from gossamer.training.spec.run_spec import RunSpec

DOCUMENTS_MIN = 5
"""With fewer documents, the standard error is itself too uncertain for a verdict."""
CHANGE_MIN = 1e-4
"""Losses are shown with four decimals, and a smaller change may be rounding."""
LARGE_SHARE = 0.02
"""A change by this share of the loss matters, even if the sample is too small to be sure of it."""
CHAT_DRIFT_MAX = 0.2
"""Beyond its noise, a larger rise of the loss on former answers is damage."""
_T_SERIES = (1.95996, 2.37227, 2.82250, 2.55585, 1.58953)
"""The 97.5% quantile of Student's t distribution, in powers of 1 / (degrees of freedom)."""


def t_quantile(freedom: float) -> float:
    return math.fsum(term / freedom**power for power, term in enumerate(_T_SERIES))


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out losses of the initial weights and of trained ones. A loss is None if it is unknown."""

    before: float | None = None
    after: float | None = None
    has_diverged: bool = False
    """True if the trained weights have no finite loss."""
    standard_error: float | None = None
    """Of ``after - before``."""
    documents: int = 0
    """The entries of ``DocumentLosses``; 0 if only the mean losses are known."""
    targets: int = 0
    precision: str = ""
    """The dtype of the frozen base model, if there is one."""
    also_trained: float = 0.0
    """The share of the held-out text that was also trained on."""
    mixed: list[Comparison] = []
    """For each further source of a mixture, then for the general text if the run measures forgetting."""
    bits: Comparison | None = None
    """The same in bits per byte, whose ``targets`` are bytes. Where it is known, it decides the verdict."""
    pairs: PairComparison | None = None
    chat: ChatComparison | None = None
    whole: Comparison | None = None
    """For the first source and the earlier text together, if text has been added to an earlier run's."""
    from_base: Comparison | None = None
    """The same with the base model in place of the initial weights, if these are an earlier run's result."""
    vote: Vote | None = None
    """That of speakers on the trained weights and the base model. ``Measurements.of`` adds it."""

    @property
    def leading(self) -> Comparison:
        """The figures on all of the run's own held-out data."""
        return self.whole or self

    @property
    def change(self) -> float | None:
        return None if self.before is None or self.after is None else self.after - self.before

    @property
    def margin(self) -> float | None:
        """Half the width of the 95% confidence interval of the change."""
        return None if self.standard_error is None else self.standard_error * t_quantile(self.documents - 1)

    @property
    def verdict(self) -> Verdict:
        if self.has_diverged:
            return "worse"
        if self.bits is not None:
            return self.bits.verdict
        if self.before is None or self.after is None:
            return "unmeasured"
        if self.margin is None or abs(self.after - self.before) <= max(self.margin, CHANGE_MIN):
            return "unclear"
        if self.after > self.before:
            return "worse"
        return "unclear" if self.may_be_memorized else "improved"

    @property
    def needs_larger_sample(self) -> bool:
        """Whether the change is large, but the sample cannot tell it from noise."""
        if self.bits is not None:
            return self.bits.needs_larger_sample
        is_large = abs(self.change or 0.0) > LARGE_SHARE * (self.before or 0.0)
        return is_large and self.verdict == "unclear" and not self.may_be_memorized

    @property
    def may_be_memorized(self) -> bool:
        """Whether the loss fell clearly, but by no more than memorizing the trained share of the text can explain."""
        if self.before is None or self.after is None or self.margin is None:
            return False
        return 0 < self.before - self.after - self.margin <= self.also_trained * self.before


class ChatComparison(AnswerCounts, frozen=True, kw_only=True):
    """Whether the model still chats. The counts are those of the English answers."""

    former_answers: Comparison
    """The losses on the untrained model's answers."""
    taught: AnswerCounts | None = None
    """Those in the taught language."""
    founders_loops: int = 0
    """The founder's questions whose answers loop, and did not before."""

    @classmethod
    def of(cls, before: ChatScores, after: ChatScores) -> ChatComparison:
        is_paired = before.former_answers.counts == after.former_answers.counts
        founders = zip(before.taught, after.taught[: after.founders], strict=False)
        return cls.counting(
            before.english,
            after.english,
            former_answers=compare(before.former_answers, after.former_answers)
            if is_paired
            else Comparison(),
            taught=AnswerCounts.counting(
                before.taught,
                after.taught,
                in_language_before=before.in_language,
                in_language_after=after.in_language,
                language=after.language,
            )
            if before.taught and after.taught
            else None,
            founders_loops=sum(old != new == "loops" for old, new in founders),
        )

    @property
    def is_damaged_in_english(self) -> bool:
        losses = self.former_answers
        has_drifted = losses.has_diverged or (losses.change or 0.0) - (losses.margin or 0.0) > CHAT_DRIFT_MAX
        return has_drifted or self.are_worse

    @property
    def is_damaged(self) -> bool:
        return self.is_damaged_in_english or bool(self.taught and self.taught.are_worse)

    @property
    def still_chats(self) -> bool:
        """True only if that was seen in both languages."""
        are_sound = self.mostly_end and bool(self.taught and self.taught.mostly_end)
        return are_sound and not (self.is_damaged or self.founders_loops)


def compare_in_run(
    spec: RunSpec,
    base: DocumentLosses | None,
    start: DocumentLosses | None,
    after: DocumentLosses,
    precision: str,
) -> Comparison:
    """``base`` is None unless it differs from the ``start`` of the run."""

    def against(before: DocumentLosses | None) -> Comparison:
        places = spec.earlier_sources if after.mixed else []
        whole = compare(before and before.joined(places), after.joined(places), precision) if places else None
        return replace(compare(before, after, precision), whole=whole)

    return replace(against(start), from_base=against(base) if base else None)


def compare(before: DocumentLosses | None, after: DocumentLosses, precision: str = "") -> Comparison:
    if not after.counts:
        return Comparison()
    overlap, old, new = after.overlap, before.scores if before else None, after.scores
    bits = compare_bits(old, new, overlap.copies) if new and any(new.sizes) else None
    return replace(
        _compare_sums(before.sums if before else None, after.sums, after.counts, overlap.copies),
        precision=precision,
        also_trained=overlap.trained,
        mixed=[compare(before and before.mixed[at], each) for at, each in enumerate(after.mixed)],
        bits=bits and replace(bits, also_trained=overlap.trained),
        pairs=PairComparison.of(old.pairs if old else [], new.pairs) if new and new.pairs else None,
        chat=ChatComparison.of(before.chat, after.chat) if before and before.chat and after.chat else None,
    )


def compare_bits(before: Scores | None, after: Scores, copies: float = 1.0) -> Comparison:
    return _compare_sums(before.bits if before else None, after.bits, after.sizes, copies)


def _compare_sums(
    before: Sequence[float] | None, after: Sequence[float], counts: Sequence[int], copies: float
) -> Comparison:
    """``copies`` is how often the same text occurs among the documents, which are then not independent evidence."""
    if not (targets := sum(counts)):
        return Comparison()
    if before is not None and not math.isfinite(sum(before)):
        before = None
    is_finite = math.isfinite(sum(after))
    return Comparison(
        before=None if before is None else sum(before) / targets,
        after=sum(after) / targets if is_finite else None,
        has_diverged=not is_finite,
        standard_error=_standard_error(before, after, counts, copies) if before and is_finite else None,
        documents=len(counts),
        targets=targets,
    )


def _standard_error(
    before: Sequence[float], after: Sequence[float], counts: Sequence[int], copies: float
) -> float | None:
    if sum(map(bool, counts)) < DOCUMENTS_MIN:
        return None
    changes = [new - old for old, new in zip(before, after, strict=True)]
    total, targets = sum(changes), sum(counts)
    left_out = [(total - change) / (targets - count) for change, count in zip(changes, counts, strict=True)]
    return math.sqrt((len(changes) - 1) * statistics.pvariance(left_out) * copies)
