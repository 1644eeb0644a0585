"""Compares the scores of several models on one sample with those of the first. No I/O."""

from collections.abc import Sequence
from itertools import compress
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from gossamer.node.result.comparison import compare_bits
from gossamer.node.result.pair_comparison import PairComparison
from gossamer.node.status import Verdict

if TYPE_CHECKING:
    from gossamer.training.inner.scoring.scorer import Scores

ORIGINAL = "original"
"""The precision of a row that was scored on the original weights of a base that the run holds rounded."""


class Scored(NamedTuple):
    model: str
    precision: str
    scores: Scores


class ScoreRow(msgspec.Struct, frozen=True, kw_only=True):
    """A change is this model's figure minus the first model's. A margin is half of its 95% confidence interval."""

    model: str
    precision: str
    context: int
    bytes: int
    tokens: int
    left_out: int
    """The documents that some model's chat template refuses. They count for no model."""
    lost_bytes: int = 0
    """What this model's tokenizer loses of the text. Each such byte costs 8 bits."""
    lost_pairs: int = 0
    """The pairs of whose difference it loses a part. They count as wrong."""
    bits_per_byte: float | None
    """None without text, or if it is not finite."""
    bits_per_byte_change: float | None
    bits_per_byte_margin: float | None
    verdict: Verdict | None
    pairs: int
    accuracy: float | None = None
    accuracy_interval: tuple[float, float] | None = None
    accuracy_change: float | None = None
    accuracy_margin: float | None = None
    accuracy_verdict: Verdict | None = None
    last_run: ScoreRow | None = None
    """For the model of a continued run, the same row with the changes since the start of that run."""


def rows_of_run(base: Scored, start: Scored | None, model: Scored) -> list[ScoreRow]:
    """``start`` is None unless it differs from ``base``."""
    first, second = score_rows([base, model])
    return [first, msgspec.structs.replace(second, last_run=score_rows([start, model])[1] if start else None)]


def score_rows(models: Sequence[Scored]) -> list[ScoreRow]:
    is_common = [all(sizes) for sizes in zip(*(each.scores.sizes for each in models), strict=True)]
    common = [
        msgspec.structs.replace(
            scores, bits=list(compress(scores.bits, is_common)), sizes=list(compress(scores.sizes, is_common))
        )
        for _, _, scores in models
    ]
    return [
        _row(each._replace(scores=common[at]), common[0] if at else None, is_common.count(False))
        for at, each in enumerate(models)
    ]


def _row(scored: Scored, first: Scores | None, left_out: int) -> ScoreRow:
    scores = scored.scores
    copies = len(scores.bits) / max(1, len(set(scores.bits)))  # Equal documents have exactly equal scores.
    bits = compare_bits(first, scores, copies)
    row = ScoreRow(
        model=scored.model,
        precision=scored.precision,
        context=scores.context,
        bytes=bits.targets,
        tokens=scores.tokens,
        left_out=left_out,
        lost_bytes=scores.lost_bytes,
        lost_pairs=scores.lost_pairs,
        bits_per_byte=bits.after,
        bits_per_byte_change=bits.change,
        bits_per_byte_margin=bits.margin,
        verdict=bits.verdict if first and bits.targets else None,
        pairs=len(scores.pairs),
    )
    if not scores.pairs:
        return row
    pairs = PairComparison.of(first.pairs if first else [], scores.pairs)
    return msgspec.structs.replace(
        row,
        accuracy=pairs.after,
        accuracy_interval=pairs.interval,
        accuracy_change=pairs.change,
        accuracy_margin=pairs.margin,
        accuracy_verdict=pairs.verdict if first else None,
    )
