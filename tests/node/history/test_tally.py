"""Counting contributions along a chain that is pruned, forks and has gaps."""

import msgspec
import pytest

from gossamer.gossip.merge.messages import Review, Verdict
from gossamer.gossip.merge.rules.standings import no_standing
from gossamer.gossip.merge.rules.weighting import Weighting
from gossamer.node.history import tally
from gossamer.node.history.marks import Marks
from gossamer.node.history.run_history import KnownMember, RunHistory
from gossamer.node.history.tally import MergeCounter
from gossamer.node.rules.weighting import weighting_of
from gossamer.training.spec.defaults import default_run
from tests.gossip.merge.rules.records import PEERS
from tests.node.history.chains import RETAINED, branch, new_chain, rolled_back

A, B, C, D, E = PEERS
THREE = {A: 10, B: 10, C: 10}


class Follower:
    def __init__(self, *, downweight_newcomers=False):
        self.chain, self.counter = new_chain(), MergeCounter()
        self.downweight_newcomers = downweight_newcomers

    async def jump(self, records):
        """Add ``records`` at once. The counter is stored and loaded first, as in a restart."""
        await self.chain.add_branch(records)
        self.counter = msgspec.json.decode(msgspec.json.encode(self.counter), type=MergeCounter)
        self.counter.follow(self.chain, Weighting(self.downweight_newcomers))

    async def walk(self, records):
        for record in records:
            await self.jump([record])

    @property
    def merges(self):
        return {peer: member.merges for peer, member in self.counter.current.members.items()}

    @property
    def weights(self):
        return {peer: member.weight for peer, member in self.counter.current.members.items()}


async def test_each_merge_counts_once_with_capped_weights():
    node, records = Follower(), branch([], 3 * RETAINED, {A: 10, B: 20, C: 1000})
    await node.walk(records)
    await node.jump(records[-1:])
    assert node.merges == dict.fromkeys(THREE, 24)
    assert node.weights == {A: 240, B: 480, C: 960}
    assert node.counter.current.weight == 1680


@pytest.mark.parametrize(("downweight", "weight"), [(True, 10 + 80), (False, 80 + 80)])
async def test_newcomer_has_the_weight_that_the_average_used(downweight, weight):
    node = Follower(downweight_newcomers=downweight)
    await node.walk(branch(branch([], 1, {A: 80, B: 80}), 2, {A: 80, B: 80, C: 80}))
    assert node.weights[C] == weight


@pytest.mark.parametrize(("tokens", "believed"), [(60, 60), (10**9, 160)])
def test_a_fast_friend_is_credited_with_its_tokens(tokens, believed):
    record = branch([], 1, {A: 10, B: 10, C: tokens})[0].record
    record, weighting = (
        msgspec.structs.replace(record, updates=record.results),
        weighting_of(default_run("run")),
    )
    assert weighting.credited(record, (), ()) == {A: 10, B: 10, C: believed}
    assert sorted(weighting.for_scaling(record)) == [10, 10, 20]  # A false count must not lower the rates.


@pytest.mark.parametrize(("agreement", "share"), [(300, 6 / 8), (0, 1 / 8)])
def test_only_a_member_that_agrees_with_the_others_can_lead(agreement, share):
    standings = [
        msgspec.structs.replace(no_standing(peer), agreement=agreement if peer == C else 300)
        for peer in THREE
    ]
    record = branch([], 1, {A: 10, B: 10, C: 60})[0].record
    record = msgspec.structs.replace(
        record, review=Review(standings=standings, verdicts=[], signatures=[], rollback_height=0, restores=0)
    )
    assert weighting_of(default_run("run")).leading_share(record) == share


async def test_rolled_back_merges_and_those_after_the_exported_one_earn_no_credit():
    good = branch([], 32, {A: 10, B: 10})
    records = branch(rolled_back(branch(good, 39, {A: 10, C: 10}), 32), 8, {A: 10, B: 10})
    node = Follower()
    await node.walk(records)
    reported = {A: node.weights[A], B: 400, C: 400}
    history = RunHistory(
        counter=node.counter, members={peer: KnownMember(tokens=count) for peer, count in reported.items()}
    )
    credit = {member.peer: (member.tokens, member.share) for member in history.contributions().members}
    # The records count 800 tokens for A, of which 400 in 790 were kept: the rollback's own round has no weight.
    assert credit == {A: (405, 0.5), B: (400, 0.5), C: (0, 0)}
    assert node.counter.current.rollbacks == [(72, 32)]
    assert [history.tokens_of(peer, 20) for peer in reported] == [203, 200, 0]


def test_marks_stay_few_and_exact_at_round_heights():
    marks = Marks()
    for height in range(1, 5001):
        marks.add(height, {A: height**2})
    assert len(marks.kept) < 60
    assert [marks.weight_at(height, A) for height in (2048, 4096, 4999)] == [2048**2, 4096**2, 4999**2]
    assert marks.weight_at(4000, A) == pytest.approx(4000**2, rel=0.01)


async def test_late_joiner_counts_only_the_merges_that_it_received():
    node = Follower()
    await node.jump(branch([], 30, THREE)[-5:])
    assert (node.counter.current.merges, node.counter.current.height) == (5, 30)


async def test_merges_before_and_after_a_long_absence_count():
    node, records = Follower(), branch([], 50, THREE)
    await node.walk(records[:20])
    await node.jump(records[-RETAINED:-2])
    await node.walk(records[-2:])
    assert (node.counter.current.merges, node.counter.current.height) == (20 + RETAINED, 50)


async def test_abandoned_merges_are_uncounted():
    node, common = Follower(), branch([], 20, THREE)
    await node.walk(branch(common, 2, {A: 10, B: 10}))
    await node.jump(branch(common, 3, {B: 10, C: 10})[20:])
    assert node.merges == {A: 20, B: 23, C: 23}


@pytest.mark.parametrize("others_merged", [4, 40])
async def test_merges_of_an_isolated_member_are_uncounted_when_it_returns(others_merged):
    node, common = Follower(), branch([], 20, THREE)
    await node.walk(branch(common, 7, {A: 10}, absent=[B, C]))
    received = branch(common, others_merged, {B: 10, C: 10}, absent=[A])[20:][-RETAINED:]
    await node.jump(received)
    assert node.merges == {A: 20, B: 20 + len(received), C: 20 + len(received)}


async def test_merges_without_a_member_that_came_back_survive_a_later_gap():
    node = Follower()
    records = branch(branch(branch([], 5, {A: 10, B: 10}), 2, {A: 10}, absent=[B]), 40, {A: 10, B: 10})
    await node.walk(records[:20])
    await node.jump(records[-RETAINED:])
    assert node.merges == {A: 20 + RETAINED, B: 18 + RETAINED}


async def test_fork_before_every_saved_tally_restarts_the_count():
    node = Follower()
    await node.walk(branch([], 6, {A: 10}))
    await node.jump(branch([], 4, {B: 10, C: 10}))
    assert node.merges == {B: 4, C: 4}


async def test_lightest_members_are_dropped_but_stay_in_the_total(monkeypatch):
    monkeypatch.setattr(tally, "MEMBERS_MAX", 3)
    node = Follower()
    await node.walk(branch([], 1, {A: 1, B: 2, C: 3, D: 4, E: 5}))
    assert node.weights == {C: 3, D: 4, E: 5}
    assert node.counter.current.weight == 15


def test_a_rejected_contribution_is_not_among_the_merged_tokens():
    first, second = (committed.record for committed in branch([], 2, {A: 10, B: 10, C: 10}))
    rejected = [each.peer for each in second.contributors].index(C)
    verdicts = [Verdict(agreements=(0, 0, 0), too_long=(rejected,))]
    review = Review(standings=[], verdicts=verdicts, signatures=[], rollback_height=0, restores=0)
    history = RunHistory()
    for record in (first, msgspec.structs.replace(second, review=review)):
        history.counter.current.add(record, None, weighting_of(default_run("run")), Marks())
    assert [history.merged_tokens_of(peer) for peer in (A, B, C)] == [20, 20, 10]
