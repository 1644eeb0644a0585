"""A long run measures its result on the way, within its share of the time, and gives way to a stop."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace

from gossamer.node.daemon.interim_measuring import InterimMeasurer
from gossamer.node.daemon.result_recorder import ResultRecorder
from gossamer.node.description.rows import status_rows, stored_rows
from gossamer.node.estimates.time_remaining import BYTES_PER_TOKEN, FORWARD_SHARE
from gossamer.node.model.requests import MeasureLoss, ModelFacts, StopMeasuring
from gossamer.node.model.weights import Weights
from gossamer.node.result.storage import MEASUREMENTS_FILE, Measurements
from gossamer.node.status import Phase
from gossamer.training.inner.document_losses import DocumentLosses
from gossamer.training.inner.scoring.scorer import Scores
from tests.cli.fake_node import status_of
from tests.node.result.canned import history_of
from tests.node.result.tuned_runs import spec_with

TOKENS_PER_S = 2000
BYTES_PER_S = TOKENS_PER_S * BYTES_PER_TOKEN / FORWARD_SHARE / 2
"""Of held-out text, which is read twice."""
PAIRS = {"hash": "0" * 64, "size_bytes": 1, "count": 100}


def losses_of(loss, bits, right):
    scores = Scores(
        bits=[bits] * 9, sizes=[1] * 9, tokens=9, context=8, pairs=[at < right for at in range(100)]
    )
    return DocumentLosses([loss] * 9, [1] * 9, scores=scores)


class Member:
    """Trains whenever its model does not measure. Each set of weights takes ``cost_s``, once."""

    def __init__(self, cost_s, measure=("start", "merged", "curve")):
        self.cost_s, self.asked, self.busy_s = cost_s, [], 0
        self.facts = ModelFacts(
            device="cpu", parameters=1, unit="token", held_out_bytes=round(cost_s * BYTES_PER_S)
        )
        mode = Mock(weights=self.weights, initial_weights=AsyncMock(return_value={}), record_loss=AsyncMock())
        self.node = Mock(
            mode=mode, phase=Phase.TRAINING, is_stopping=False, timed_tokens=0, timed_s=0, step=7
        )
        self.node.spec, self.node.pause.is_wanted = spec_with({"pairs": PAIRS}), False
        history = replace(history_of(), timed_tokens=0, timed_s=0)
        self.results = ResultRecorder(self.node, self, history, Measurements(), measure)
        self.results._write = AsyncMock()

    async def weights(self, _):
        return Weights({"a": None}, b"%d" % trio.current_time())

    async def ask(self, request, _kind, weights=None):
        self.asked.append(request)
        if isinstance(request, MeasureLoss) and (weights or len(self.asked) == 2):
            self.busy_s += self.cost_s
            await trio.sleep(self.cost_s)
        return losses_of(2, 1.0, 80) if weights else losses_of(3, 2.0, 60)

    async def train(self, hours):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(InterimMeasurer(self.node, self, self.results).run)
            for minute in range(round(60 * hours)):
                self.node.timed_s = max(self.node.timed_s, 60 * minute - self.busy_s)
                self.node.timed_tokens = TOKENS_PER_S * self.node.timed_s
                await trio.sleep(60)
                assert self.busy_s <= 0.02 * 60 * minute
            nursery.cancel_scope.cancel()

    @property
    def measurements(self):
        return len({each.number for each in self.asked})


@pytest.mark.parametrize(("cost_s", "count"), [(60, 11), (600, 2)])
async def test_two_days_have_evidence_within_their_share_of_the_time(autojump_clock, cost_s, count):
    await (member := Member(cost_s)).train(48)
    assert member.measurements == count
    status = member.results.annotate(status_of(0))
    assert (status.result, status.interim.result.pairs.accuracy_after) == (None, 0.8)
    for rows in (status_rows(status), stored_rows(status)):
        texts = {row.label: row.text for row in rows if row.kind == "result"}
        assert texts["so far"].startswith("at step 7, the model improved")
        assert texts["pairs"].startswith("60.0% right before, 80.0% after")
    member.results._write.assert_awaited_with(MEASUREMENTS_FILE, member.results.measurements)


@pytest.mark.parametrize(
    ("hours", "measure"), [(3.9, ("start", "merged", "curve")), (9, ("start", "merged"))]
)
async def test_a_short_run_and_a_node_without_the_curve_measure_nothing(autojump_clock, hours, measure):
    await (member := Member(1, measure)).train(hours)
    assert (member.asked, member.results.annotate(status_of(0)).interim) == ([], None)


async def test_a_pause_ends_the_measurement(autojump_clock):
    member = Member(80)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(member.train, 4.2)
        while not member.asked:
            await trio.sleep(10)
        member.node.pause.is_wanted = True
        await trio.sleep(1)
        assert member.asked == [MeasureLoss(None, 1), StopMeasuring(1)]
    interim = member.results.measurements.interim
    assert (interim.weights, 0 < interim.spent_s < 12) == ("", True)
