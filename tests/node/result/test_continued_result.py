"""The result of a continued run leads with the change since the base model, on all the held-out text."""

import pytest
from msgspec.structs import replace

from gossamer.node.result.comparison import compare_in_run
from gossamer.node.result.report import run_result
from gossamer.node.result.storage import Measurements
from gossamer.training.inner.document_losses import DocumentLosses
from gossamer.training.inner.scoring.scorer import Scores
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import SHARED, spec_with

EARLIER = SHARED | {"listing": "2" * 64, "label": "earlier text", "share": 0.1, "source": "text"}
DATA = {"shared": SHARED | {"label": "new text"}, "mixed": [EARLIER]}
SPEC = replace(spec_with(DATA, lora={"rank": 2}), start="3" * 64)


def source(bits, size, right=None):
    pairs = [] if right is None else [number < right for number in range(100)]
    scores = Scores(bits=[size * bits] * 9, sizes=[size] * 9, tokens=90, context=8, pairs=pairs)
    return DocumentLosses([size * bits] * 9, [size] * 9, scores=scores)


def losses_of(new, earlier, right):
    return replace(source(new, 100, right), mixed=[source(earlier, 300)])


BASE, START, AFTER = losses_of(4, 4, 90), losses_of(3.5, 3, 60), losses_of(3, 3, 75)


def test_the_change_since_the_base_leads_and_that_of_the_last_run_follows():
    result = run_result(SPEC, compare_in_run(SPEC, BASE, START, AFTER, ""), history_of())
    assert (result.bits_per_byte_before, result.bits_per_byte_after, result.verdict) == (4, 3, "improved")
    assert (result.pairs.accuracy_before, result.pairs.verdict) == (0.9, "worse")
    assert [each.bits_per_byte_before for each in result.sources] == [4, 4]
    assert result.last_run.bits_per_byte_before == pytest.approx(3.125)
    rows = dict(result.rows())
    assert list(rows)[:4] == ["result", "score", "pairs", "last run"]
    assert "halve the learning rate" in rows["to try"]
    assert ("-15.0" in rows["pairs"], "+15.0" in rows["last run"], "3.5 KiB" in rows["score"]) == (True,) * 3


def test_what_the_last_run_has_forgotten_is_not_hidden_by_earlier_gains():
    result = run_result(SPEC, compare_in_run(SPEC, BASE, START, losses_of(2, 3.1, 60), ""), history_of())
    assert result.sources[1].verdict == "improved"
    assert result.last_run.text.endswith("it got worse on earlier text")


def test_a_stored_result_without_the_base_says_so_until_it_is_measured_again():
    earlier, complete = (compare_in_run(SPEC, base, START, AFTER, "") for base in (None, BASE))
    assert run_result(SPEC, earlier, history_of()).verdict_text.startswith("in the last run alone")
    stored = Measurements().with_comparison("ab", earlier)
    assert not stored.is_complete("ab", SPEC)
    stored = stored.with_comparison("ab", complete)
    assert stored.is_complete("ab", SPEC)
    assert stored.with_comparison("ab", earlier) == stored
