"""The verdict follows the bits per byte, names its text, and says what the sentence pairs show."""

import random

import pytest

from gossamer.node.result.comparison import compare
from gossamer.node.result.pair_comparison import PairComparison
from gossamer.node.result.report import run_result
from gossamer.node.result.score_table import Scored, score_rows
from gossamer.training.inner.document_losses import DocumentLosses
from gossamer.training.inner.scoring.scorer import Scores
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import SHARED, spec_with

PAIRS = {"hash": "0" * 64, "size_bytes": 1, "count": 100}


def losses_of(loss, bits, right=None):
    pairs = [] if right is None else [number < right for number in range(100)]
    scores = Scores(bits=[100 * bits] * 9, sizes=[100] * 9, tokens=90, context=8, pairs=pairs)
    return DocumentLosses([10 * loss] * 9, [10] * 9, scores=scores)


def result_of(before, after, **data):
    return run_result(spec_with(data), compare(before, after), history_of())


def test_bits_per_byte_lead_and_decide():
    result = result_of(losses_of(3, 1.0), losses_of(2, 1.5), shared=SHARED)
    assert (result.verdict, result.bits_per_byte_before, result.bits_per_byte_after) == ("worse", 1, 1.5)
    assert (result.loss_before, result.loss_after) == (3, 2)
    assert "on held-out text from the run's data: bits per byte rose by 0.5000" in result.verdict_text
    assert result.rows()[1] == (
        "score",
        "1.0000 bits per byte before, 1.5000 after, on 900 B of held-out text",
    )


@pytest.mark.parametrize(
    ("right", "seen", "verdict", "ending"),
    [
        (80, 0, "improved", "it improved on the sentence pairs"),
        (80, 5, "improved", "it improved on the sentence pairs"),
        (80, 20, "unclear", "no clear gain"),
        (62, 0, "unclear", "no clear gain"),
        (45, 0, "worse", "it got worse on the sentence pairs"),
    ],
)
def test_the_verdict_says_what_the_pairs_show(right, seen, verdict, ending):
    result = result_of(losses_of(3, 2.0, 60), losses_of(2, 1.0, right), pairs=PAIRS | {"seen": seen})
    pairs, text = result.pairs, dict(result.rows())["pairs"]
    assert (result.verdict, pairs.verdict) == ("improved", verdict)
    assert (pairs.accuracy_before, pairs.accuracy_after) == (0.6, right / 100)
    assert result.verdict_text.endswith(ending)
    assert text.startswith(f"60.0% right before, {right}.0% after")
    assert ("memorized" in text) == bool(seen)


def test_a_member_without_the_pairs_says_so():
    result = result_of(losses_of(3, 2.0), losses_of(2, 1.0), pairs=PAIRS)
    assert (result.pairs, result.verdict) == (None, "improved")
    assert dict(result.rows())["pairs"].startswith("not measured")


@pytest.mark.parametrize("count", [30, 300])
def test_the_intervals_of_pairs_hold_about_19_times_in_20(count):
    rng = random.Random(0)
    draws = [[rng.random() < 0.8 for _ in range(count)] for _ in range(2000)]
    comparisons = list(map(PairComparison.of, draws[::2], draws[1::2], strict=True))
    assert 930 < sum(each.interval[0] < 0.8 < each.interval[1] for each in comparisons) < 980
    assert 930 < sum(each.verdict == "unclear" for each in comparisons) < 990


def test_five_pairs_prove_nothing():
    verdicts = [PairComparison.of([False] * count, [True] * count).verdict for count in (5, 6)]
    assert verdicts == ["unclear", "improved"]


def test_a_document_that_one_model_refuses_counts_for_none():
    first = Scores(bits=[8.0, 100.0], sizes=[4, 4], tokens=2, context=8)
    second = Scores(bits=[4.0, 0.0], sizes=[4, 0], tokens=1, context=8)
    rows = score_rows([Scored("a", "fp32", first), Scored("b", "fp32", second)])
    assert [(row.bits_per_byte, row.bytes, row.left_out) for row in rows] == [(2, 4, 1), (1, 4, 1)]


def test_copies_of_documents_do_not_narrow_the_interval():
    def margin(copies):
        models = ([number**power for number in range(1, 41)] * copies for power in (1.0, 1.1))
        scores = (Scores(bits=bits, sizes=[9] * len(bits), tokens=1, context=8) for bits in models)
        return score_rows([Scored("a", "fp32", each) for each in scores])[1].bits_per_byte_margin

    assert margin(10) == pytest.approx(margin(1), rel=0.05)
