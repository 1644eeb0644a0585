"""The plan of a move and the account of the progress, against a model that follows every single step."""

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.node.weights.merging.adoption import Base, MovePlanner, OwnMerge, ShardMove, Slot
from gossamer.node.weights.merging.progress import LEFT_OUT_MAX, UnmergedProgress
from gossamer.node.weights.merging.values import PendingContribution

KEPT = ShardMove(is_replaced=False)


def progress_of(trained, rotation=1):
    return UnmergedProgress(trained, based_on=b"0", shards=[(number,) for number in range(rotation)])


def merge(progress, digest, pending, moved, *, is_rejected=False):
    own = OwnMerge(progress.based_on, moved, 1, is_rejected)
    moves = [ShardMove(False, own, pending) if each.number in moved else KEPT for each in progress.shards]
    progress.moved(digest, moves, "behind")


class Member:
    """Drives the planner and the account as the node does. A shard's progress is a multiset of steps."""

    fills_slots = True

    def __init__(self, seed, rotation):
        self.rng = random.Random(seed)
        self.shards = range(rotation)
        self.shape = SimpleNamespace(
            shards=[(number,) for number in self.shards],
            partitions=rotation,
            shard_at=lambda height: [height % rotation],
            rules=SimpleNamespace(distrusts_branches=True),
        )
        self.chain = [self.record(0, [])]
        self.offers = []
        """What any process has offered to the open round."""
        self.promised = None
        self.merged = [Counter() for _ in self.shards]
        self.live = [Counter() for _ in self.shards]
        self.steps = self.tokens = 0
        self.required = set()
        """The steps that no crash has excused."""
        self.progress = progress_of(lambda: self.tokens, rotation)
        self.checkpoint()

    def record(self, height, contributors):
        work = [SimpleNamespace(peer="us", tokens=0, dropped=0)]
        parent = b"%d" % (height - 1)
        return SimpleNamespace(
            parent=parent, height=height, contributors=contributors, combines=None, review=None, work=work
        )

    @property
    def height(self):
        return int(self.progress.based_on)

    @property
    def is_at_head(self):
        return self.height == len(self.chain) - 1

    def train(self):
        self.steps += 1
        self.tokens += len(self.shards)
        self.required.add(self.steps)
        for live in self.live:
            live[self.steps] += 1

    def encode(self, pending, moved):
        for shard in moved:
            pending.sent.setdefault(shard, self.live[shard].copy())

    def contribute(self):
        if not self.is_at_head:
            return
        progress, parent = self.progress, self.progress.based_on
        moved = self.shards if self.rng.random() < 0.3 else [len(self.chain) % len(self.shards)]
        progress.offer_prepared(parent, is_final=False)
        if parent not in progress.pending:
            progress.offer(parent, progress.contribution())
        pending = progress.pending[parent]
        self.encode(pending, moved)
        progress.sent(parent)
        self.promised = parent
        weight = pending.weight_in(moved, self.shape.shards)
        self.offers.append(SimpleNamespace(peer="us", moved=moved, weight=weight, sent=dict(pending.sent)))

    def set_aside(self):
        if self.is_at_head and not self.progress.has_offer:
            self.train()
            pending = self.progress.contribution()
            self.encode(pending, self.shards)
            self.progress.set_aside(pending, [])

    def drop_set_aside(self):
        self.progress.drop_set_aside()

    def decide(self):
        own = [self.rng.choice(self.offers)] if self.offers and self.rng.random() < 0.8 else []
        self.chain.append(self.record(len(self.chain), own))
        self.offers = []
        for each in own:
            for shard in each.moved:
                self.merged[shard].update(each.sent[shard])

    def find(self, digest):
        return SimpleNamespace(record=self.chain[int(digest)])

    def moved(self, height):
        """Return the moves to ``height``, and the progress after them."""
        base = Base(self.progress.based_on, self.chain[self.height], state="held")
        planner = MovePlanner("us", self.shape, base, self.progress.slots, True, self.find)
        moves = planner.plan(self.chain[height])
        live = [
            Counter() if move.is_replaced else each.copy()
            for each, move in zip(self.live, moves, strict=True)
        ]
        for shard, move in enumerate(moves):
            live[shard].subtract(move.subtracted.sent[shard] if move.subtracted else {})
        return moves, live

    def move_to(self, height):
        if height > self.height:
            moves, self.live = self.moved(height)
            self.progress.moved(b"%d" % height, moves, "behind")
            if self.progress.is_set_aside_spent:
                self.progress.drop_set_aside()

    def adopt(self):
        if not self.is_at_head:
            self.move_to(self.rng.randrange(self.height + 1, len(self.chain)))

    def checkpoint(self):
        slots = [Slot(parent, replace(each, sent=dict(each.sent))) for parent, each in self.progress.slots]
        settled = [shard.settled for shard in self.progress.shards]
        live = [each.copy() for each in self.live]
        self.saved = self.progress.based_on, settled, slots, self.tokens, live, set(self.required)

    def crash(self, *, of_node=True):
        adopted = self.height
        base, settled, slots, tokens, live, required = self.saved
        self.live, self.required = [each.copy() for each in live], set(required)
        if of_node:
            self.tokens = tokens
            self.progress = progress_of(lambda: self.tokens, len(self.shards))
            self.progress.resume(settled, self.promised)
        self.progress.started(
            base, tokens, [Slot(at, replace(each, sent=dict(each.sent))) for at, each in slots]
        )
        self.move_to(adopted)
        if self.fills_slots and self.progress.needs_slots:
            slot = self.progress.completed_slot(None)
            self.encode(slot, self.shards)
            self.progress.inherit(slot)

    def lose_trainer(self):
        self.crash(of_node=False)

    def faults(self):
        live = self.live if self.is_at_head else self.moved(len(self.chain) - 1)[1]
        for merged, unmerged in zip(self.merged, live, strict=True):
            total = merged.copy()
            total.update(unmerged)
            yield from (f"lost {step}" for step in self.required if total[step] < 1)
            yield from (
                f"repeated {step}" for step, count in total.items() if count > 1 or unmerged[step] < 0
            )


WITHOUT_CRASHES = [
    *[Member.train, Member.contribute, Member.decide, Member.adopt, Member.adopt] * 2,
    *[Member.set_aside, Member.drop_set_aside],
]
EVENTS = [*WITHOUT_CRASHES, Member.checkpoint, Member.checkpoint, Member.crash, Member.lose_trainer]


def first_fault(member, events, count=200):
    history = []
    for event in member.rng.choices(events, k=count):
        event(member)
        history.append(event.__name__)
        if fault := next(member.faults(), None):
            return fault, history[-25:]
    return None


@pytest.mark.parametrize("rotation", [1, 3])
def test_no_order_of_merges_checkpoints_and_crashes_loses_or_repeats_a_step(rotation):
    for seed in range(150):
        assert first_fault(Member(seed, rotation), EVENTS) is None, seed


def test_steps_are_lost_unless_a_start_fills_its_slots(monkeypatch):
    monkeypatch.setattr(Member, "fills_slots", False)
    assert any(first_fault(Member(seed, 3), EVENTS) for seed in range(20))


@pytest.mark.parametrize("rotation", [1, 3])
def test_the_weights_of_merged_contributions_add_up_to_the_tokens(rotation):
    for seed in range(20):
        member = Member(seed, rotation)
        assert first_fault(member, WITHOUT_CRASHES) is None
        member.move_to(len(member.chain) - 1)
        assert not member.progress.discarded
        own = [each for record in member.chain for each in record.contributors]
        surplus = sum(each.weight for each in own) - member.progress.settled_weight
        assert 0 <= surplus <= sum(each.weight == 1 for each in own), "only one without tokens may claim more"


@pytest.mark.parametrize("is_gap", [False, True], ids=["combination", "missing-record"])
def test_shards_keep_their_progress_unless_a_stored_record_has_merged_them(is_gap):
    member = Member(0, 4)
    member.chain += [member.record(height, []) for height in (1, 2, 3)]
    member.chain[3].contributors = [SimpleNamespace(peer="us", moved=[2], weight=5)]
    member.chain[3].work[0].tokens = 5
    if not is_gap:
        member.chain[2].combines = "another branch"

    def find(digest):
        return None if is_gap and digest == b"1" else member.find(digest)

    base = Base(b"0", member.chain[0], state="held")
    moves = MovePlanner("us", member.shape, base, [], False, find).plan(member.chain[3])
    assert [move.is_replaced for move in moves] == [False, False, True, False]


def test_progress_that_was_never_offered_is_kept_although_another_branch_counts_more_tokens():
    """That branch has merged a dead process's offer, where the base has merged the smaller slot."""
    member = Member(0, 4)
    base, other = member.record(1, []), member.record(9, [])
    base.work[0].tokens, other.work[0].tokens = 1, 36
    planner = MovePlanner("us", member.shape, Base(b"1", base, state="held"), [], True, lambda _: None)
    assert planner.plan(other) == [KEPT] * 4


@pytest.mark.parametrize(("moved", "subtracted"), [([1], "first"), ([0, 1], "second")])
def test_of_two_offers_of_equal_weight_only_a_merge_of_the_whole_model_has_the_second(moved, subtracted):
    member = Member(0, 2)
    offers = {
        name: PendingContribution(name, (range(8), range(8)), False, Precision.USUAL)
        for name in ("second", "first")
    }
    slots = [Slot(b"0", offer) for offer in offers.values()]
    weight = offers["first"].weight_in(moved, member.shape.shards)
    record = member.record(1, [SimpleNamespace(peer="us", moved=moved, weight=weight)])
    planner = MovePlanner(
        "us", member.shape, Base(b"0", member.chain[0], "held"), slots, True, lambda _: None
    )
    assert planner.plan(record)[1].subtracted is offers[subtracted]


def test_replaced_and_rejected_tokens_are_discarded():
    trained = 8
    progress = progress_of(lambda: trained, rotation=2)
    pending = progress.contribution()
    trained = 11
    merge(progress, b"1", pending, [0], is_rejected=True)
    progress.moved(b"2", [KEPT, ShardMove(is_replaced=True)], "rollback")
    assert [dict(shard.discarded) for shard in progress.shards] == [{"rejected": 8}, {"rollback": 11}]
    assert (progress.merged, progress.unmerged) == (0, 3)


def test_contribution_without_tokens_settles_none():
    progress = progress_of(lambda: 7)
    progress.resume([7], None)
    merge(progress, b"b", progress.contribution(), [0], is_rejected=True)
    assert (progress.merged, progress.discarded, progress.unmerged) == (7, {}, 0)


def test_progress_is_closed_only_once_every_shard_is_and_the_weights_then_add_up():
    progress = progress_of(lambda: 23, rotation=4)
    progress.request_closing()
    weights = []
    for shard in range(4):
        assert not progress.is_closed
        pending = progress.contribution(precision=Precision.EXACT)
        weights.append(pending.weight_in([shard], [each.partitions for each in progress.shards]))
        merge(progress, b"b", pending, [shard])
    assert progress.is_closed
    assert weights == [5, 6, 6, 6]


def test_final_merge_gets_the_steps_since_a_start():
    trained = 8
    progress = progress_of(lambda: trained)
    progress.resume([0], open_round=b"0")
    progress.inherit(progress.completed_slot(snapshot="weights"))
    progress.offer_prepared(b"0", is_final=True)
    assert not progress.pending
    progress.offer_prepared(b"0", is_final=False)
    assert progress.pending[b"0"].values == "weights"


def test_refusal_is_suspected_after_each_series_of_missed_merges_of_one_shard():
    progress = progress_of(lambda: 0, rotation=2)
    suspected = []
    for number in range(1, 2 * LEFT_OUT_MAX + 2):
        progress.not_left_out([1], contributed=True)
        if progress.left_out(b"%d" % number, [0]):
            suspected.append(number)
    assert suspected == [LEFT_OUT_MAX, 2 * LEFT_OUT_MAX]


def handover_with_a_merged_shard_encoded_again():
    progress = progress_of(lambda: 8, rotation=2)
    pending = progress.contribution()
    pending.sent.update({0: "first", 1: "second"})
    progress.set_aside(pending, [])
    merge(progress, b"1", pending, [0])
    progress.offer_prepared(b"1", is_final=False)
    progress.pending[b"1"].sent[0] = "again"
    return progress


def test_a_handover_ends_although_an_abandoned_round_has_encoded_a_merged_shard_again():
    progress = handover_with_a_merged_shard_encoded_again()
    progress.rounds_ended()
    progress.offer_prepared(b"2", is_final=False)
    merge(progress, b"3", progress.pending[b"2"], [1])
    assert progress.is_set_aside_spent


def test_a_merged_shard_of_a_handover_is_encoded_again_after_a_combination():
    progress = handover_with_a_merged_shard_encoded_again()
    progress.moved(b"combination", [KEPT, KEPT], "behind")
    progress.offer_prepared(b"combination", is_final=False)
    assert progress.pending[b"combination"].sent == {1: "second"}
