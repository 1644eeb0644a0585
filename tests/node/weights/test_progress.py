"""``UnmergedProgress`` against a model that follows every single token."""

import random
from collections import Counter

import pytest

from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.node.weights.merging.progress import LEFT_OUT_MAX, UnmergedProgress
from gossamer.node.weights.merging.values import Included


def progress_of(trained, rotation=1, settled=0):
    shards = [(number,) for number in range(rotation)]
    return UnmergedProgress(trained, based_on=b"0", shards=shards, settled=[settled] * rotation)


class Member:
    """Drives the accounting as the merge host does. ``fates`` says where each token really is in each shard."""

    def __init__(self, seed, rotation):
        self.rng = random.Random(seed)
        self.shards = range(rotation)
        self.fates = [[] for _ in self.shards]
        self.offered = self.aside = {}
        """The tokens of the two contributions, by shard."""
        self.height = 0
        self.progress = progress_of(lambda: len(self.fates[0]), rotation)

    @property
    def head(self):
        return b"%d" % self.height

    def tokens(self, shard, fate):
        return [token for token, each in enumerate(self.fates[shard]) if each == fate]

    def move(self, shard, tokens, fate):
        for token in tokens:
            self.fates[shard][token] = fate

    def train(self):
        count = self.rng.randint(1, 5)
        for fates in self.fates:
            fates += ["unmerged"] * count

    def contribution(self):
        self.train()
        pending = self.progress.contribution()
        covered = {shard: self.tokens(shard, "unmerged") for shard in self.shards}
        assert list(map(list, pending.tokens)) == list(covered.values())
        return pending, covered

    def contribute(self):
        if not self.progress.pending:
            self.progress.offer_set_aside(self.head)
            self.offered = self.aside
        if not self.progress.pending:
            pending, self.offered = self.contribution()
            self.progress.offer(self.head, pending)

    def withdraw(self):
        if self.progress.pending:
            self.progress.withdraw(self.head)

    def set_aside(self):
        if not self.progress.pending:
            pending, self.aside = self.contribution()
            pending.sent.update(dict.fromkeys(self.shards))
            self.progress.set_aside(pending, [])

    def overwrite(self, moved=None):
        reason = self.rng.choice(["behind", "refused", "rollback"])
        self.progress.overwritten(moved or self.shards, reason)
        for shard in moved or self.shards:
            self.move(shard, self.tokens(shard, "unmerged"), reason)

    def replace_trainer(self):
        self.progress.trainer_replaced(self.head, step=0)
        assert self.progress.if_live(self.progress.pending.get(self.head)) is None

    def merge(self):
        moved = self.shards if self.rng.random() < 0.2 else [self.height % len(self.shards)]
        pending = self.progress.pending.get(self.head) if self.rng.random() < 0.7 else None
        fate = self.rng.choice(["merged", "merged", "rejected"])
        if pending and not self.progress.if_live(pending):
            self.overwrite(moved)
        self.train()  # The trainer does not wait for the adoption.
        self.height += 1
        self.progress.rebased(self.head, pending and Included(pending, moved), is_rejected=fate == "rejected")
        self.progress.rounds_ended()
        for shard in moved if pending else ():
            covered = self.offered.pop(shard, [])
            assert set(covered).isdisjoint(self.tokens(shard, "merged"))
            self.move(shard, covered, fate)
        if self.progress.is_set_aside_spent:
            assert not self.aside
            self.progress.drop_set_aside()

    def drop_branch(self):
        count = min(self.progress.merged, self.rng.randint(1, 9))
        self.progress.branch_dropped(count)
        for shard in self.shards:
            self.move(shard, self.tokens(shard, "merged")[:count], "branch")

    def find_earlier_contribution(self):
        if not self.progress.pending and not self.progress.has_detached_contribution:
            shard = self.rng.choice(self.shards)
            count = self.progress.shards[shard].settled + self.rng.randint(0, 9)
            self.progress.merged_before_restart([shard], count)
            self.move(shard, [token for token in self.tokens(shard, "unmerged") if token < count], "merged")


EVENTS = [
    *[Member.train, Member.contribute, Member.merge] * 3,
    *[Member.withdraw, Member.set_aside, Member.overwrite],
    *[Member.replace_trainer, Member.drop_branch, Member.find_earlier_contribution],
]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("rotation", [1, 3])
def test_every_token_is_merged_discarded_or_unmerged(seed, rotation):
    member = Member(seed, rotation)
    progress = member.progress
    for event in member.rng.choices(EVENTS, k=300):
        event(member)
        for shard, fates in zip(progress.shards, member.fates, strict=True):
            counted = shard.discarded + Counter(merged=shard.merged, unmerged=len(fates) - shard.settled)
            assert counted == Counter(fates), event
        assert progress.merged == min(fates.count("merged") for fates in member.fates)
        assert progress.unmerged == max(fates.count("unmerged") for fates in member.fates)


def test_contribution_without_tokens_settles_none():
    progress = progress_of(lambda: 7, settled=7)
    progress.rebased(b"b", Included(progress.contribution(), [0]), is_rejected=True)
    assert (progress.merged, progress.discarded, progress.unmerged) == (7, {}, 0)


def test_progress_is_closed_only_once_every_shard_is_and_the_weights_then_add_up():
    progress = progress_of(lambda: 23, rotation=4)
    progress.request_closing()
    weights = []
    for shard in range(4):
        assert not progress.is_closed
        pending = progress.contribution(precision=Precision.EXACT)
        weights.append(progress.weight_of(pending, [shard]))
        progress.rebased(b"b", Included(pending, [shard]))
    assert progress.is_closed
    assert weights == [5, 6, 6, 6]


def test_refusal_is_suspected_after_each_series_of_missed_merges_of_one_shard():
    progress = progress_of(lambda: 0, rotation=2)
    suspected = []
    for number in range(1, 2 * LEFT_OUT_MAX + 2):
        progress.not_left_out([1], contributed=True)
        if progress.left_out(b"%d" % number, [0]):
            suspected.append(number)
    assert suspected == [LEFT_OUT_MAX, 2 * LEFT_OUT_MAX]


def handover_with_a_merged_shard_encoded_again():
    progress = UnmergedProgress(lambda: 8, based_on=b"0", shards=[(0,), (1,)], settled=[0, 0])
    pending = progress.contribution()
    pending.sent.update({0: "first", 1: "second"})
    progress.set_aside(pending, [])
    progress.rebased(b"1", Included(pending, (0,)))
    progress.offer_set_aside(b"1")
    progress.pending[b"1"].sent[0] = "again"
    return progress


def test_a_handover_ends_although_an_abandoned_round_has_encoded_a_merged_shard_again():
    progress = handover_with_a_merged_shard_encoded_again()
    progress.rounds_ended()
    progress.offer_set_aside(b"2")
    progress.rebased(b"3", Included(progress.pending[b"2"], (1,)))
    assert progress.is_set_aside_spent


def test_a_merged_shard_of_a_handover_is_encoded_again_after_a_combination():
    progress = handover_with_a_merged_shard_encoded_again()
    progress.rebased(b"combination")
    progress.rounds_ended()
    progress.offer_set_aside(b"combination")
    assert progress.pending[b"combination"].sent == {1: "second"}
