"""The verdict, the sentences, and the weights that a result belongs to."""

import math
import random
import statistics

import pytest
from msgspec.structs import replace

from gossamer.node.curve.history import CURVE_FILE, Curve
from gossamer.node.history.tally import MemberTally, MergeCounter
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model.results import with_result
from gossamer.node.model.weights import Provenance
from gossamer.node.result.comparison import Comparison, compare
from gossamer.node.result.report import run_result
from gossamer.node.result.storage import COMPARISONS_MAX, Measurements
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.training.inner.document_losses import DocumentLosses
from gossamer.training.spec.run_spec import RECIPE, spec_from_fields
from tests.cli.fake_node import MERGE
from tests.node.result.canned import SPEC, history_of


def changed_by(changes, counts=None):
    counts = counts or [10] * len(changes)
    before = [(3 + index) * count for index, count in enumerate(counts)]
    after = [old + change * count for old, change, count in zip(before, changes, counts, strict=True)]
    return compare(DocumentLosses(before, counts), DocumentLosses(after, counts))


def test_equally_long_documents_give_the_paired_t_interval():
    changes = [-0.1, -0.3, 0.05, -0.2, -0.4]
    assert changed_by(changes).margin == pytest.approx(
        2.776 * statistics.stdev(changes) / math.sqrt(5), rel=1e-3
    )


@pytest.mark.parametrize("documents", [5, 30])
def test_noise_gets_a_verdict_about_once_in_twenty_runs(documents):
    rng = random.Random(0)
    verdicts = [
        changed_by(
            [rng.gauss(0, 0.2) for _ in range(documents)], rng.choices(range(5, 200), k=documents)
        ).verdict
        for _ in range(1000)
    ]
    assert 920 < verdicts.count("unclear") < 980


@pytest.mark.parametrize(
    ("changes", "verdict", "text"),
    [
        ([-0.1, -0.12] * 5, "improved", "this machine's data: the loss fell by 0.1100 +/- 0.0075"),
        (
            [0.1, 0.12] * 5,
            "worse",
            "got worse on held-out text from this machine's data: the loss rose by 0.1100",
        ),
        ([-2.0] + [0.01] * 9, "unclear", "the sample is too small"),
        ([-0.2] + [0.01] * 9, "unclear", "no clear change"),
        ([-1e-7] * 10, "unclear", "no clear change"),
        ([-1.0] * 4, "unclear", "4 held-out examples cannot show"),
        ([-1.0], "unclear", "1 held-out example cannot show"),
        ([math.nan] * 10, "worse", "diverged"),
    ],
)
def test_verdict(changes, verdict, text):
    result = run_result(SPEC, changed_by(changes), history_of())
    assert result.verdict == verdict
    assert text in result.verdict_text


def test_time_alone_counts_merged_tokens_and_members_that_left():
    history = history_of()
    del history.members["bo"]
    history.members["ada"].tokens += 500
    history.counter.current.tokens = {"ada": 1000, "bo": 3000}
    result = run_result(SPEC, Comparison(), history)
    assert result.members_text == "this machine 25.0%, bo 75.0% of the training in 2 merges"
    assert (
        "about 4h of training for the same number of bytes; its own part took about 1h" in result.alone_text
    )


def test_time_alone_is_a_lower_bound_if_a_member_is_unknown():
    history = history_of()
    history.counter.current.members["cy"] = MemberTally(1, 1)
    assert "at least 4h" in run_result(SPEC, Comparison(), history).alone_text


def test_a_run_without_merges_is_divided_by_tokens():
    result = run_result(SPEC, Comparison(), replace(history_of(), counter=MergeCounter()))
    assert result.members_text == "this machine 25.0%, Bo (bo) 75.0% of the bytes trained"


@pytest.mark.parametrize(
    "changes",
    [{"own_peer": "keeper"}, {"timed_tokens": 0}, {"members": {"ada": history_of().members["ada"]}}],
)
def test_time_alone_needs_timed_steps_and_other_members(changes):
    result = run_result(SPEC, Comparison(), replace(history_of(), **changes))
    assert [label for label, _ in result.rows()] == ["result", "shares"]


def test_a_card_reports_only_the_exported_weights():
    final = changed_by([-1.0] * 10)

    def exported(weights, height):
        provenance = Provenance(1, 3.0, height and replace(MERGE, height=height, loss_merged=None))
        return with_result(
            provenance, weights, SPEC, Measurements(comparisons={"02": final}), history_of()
        ).result

    assert exported(b"\2", 2).loss_after == final.after
    assert exported(b"\2", 2).alone_text.startswith("the exporting member alone")
    for other in (exported(b"\1", 1), exported(b"\3", None)):
        assert (other.loss_after, other.verdict, other.alone_text) == (None, "unmeasured", "")


def test_a_pair_is_completed_but_never_replaced():
    stored, pair = Measurements(), Comparison(before=2.0, after=1.0)
    for comparison in (Comparison(after=1.0), pair, Comparison(before=9.0, after=8.0)):
        stored = stored.with_comparison("a", comparison)
    assert stored.of("a", None, None) == pair
    for number in range(50):
        stored = stored.with_comparison(str(number), pair)
    assert len(stored.comparisons) == COMPARISONS_MAX


async def test_a_home_of_an_earlier_release_has_a_pair_but_no_verdict(tmp_path):
    disk = LocalDisk(tmp_path)
    await STATE_FILE.write(disk, NodeState(last_merge=MERGE, loss_at_start=3.0))
    assert (await StoredRun.read(disk, PastRun(bytes(32), SPEC, 1))).result is None
    await CURVE_FILE.write(disk, Curve(is_complete=True))
    result = (await StoredRun.read(disk, PastRun(bytes(32), SPEC, 1))).result
    assert (result.loss_before, result.loss_after, result.verdict) == (3.0, 2.25, "unclear")


def test_memorized_text_is_not_called_an_improvement():
    losses = Comparison(before=3.7, after=1.2, standard_error=0.2, documents=12, also_trained=0.93)
    result = run_result(SPEC, losses, history_of())
    assert (result.verdict, result.verdict_text.partition(":")[0]) == ("unclear", "no verdict")
    assert all("93% of the held-out text" in text for text in (result.verdict_text, result.loss_text))


def test_a_mixture_names_what_was_forgotten():
    code, prose, tiny = (
        {"label": label, "listing": str(number) * 64, "size_bytes": 1, "listing_bytes": 1}
        for number, label in enumerate(["code", "prose", "tiny"])
    )
    data = {
        "source": "text",
        "shared": code,
        "mixed": [each | {"source": "text", "share": 0} for each in (prose, tiny)],
    }
    spec = spec_from_fields(
        {"name": "a", "recipe": RECIPE, "model": {"kind": "huggingface"}, "data": data}, origin=""
    )
    losses = replace(changed_by([-1.0] * 9), mixed=[changed_by([1.0] * 9), Comparison()])
    result = run_result(spec, losses, history_of())
    assert result.verdict_text.startswith('the model improved on held-out text from "code": ')
    assert result.verdict_text.endswith("; it got worse on prose")
    assert [each.verdict for each in result.sources] == ["improved", "worse", "unmeasured"]
