"""Which side of a fork combines the branches, and which claims of a rival are believed."""

import itertools

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.merge.messages import Ballot, Combination, MergeRecord, SignedContribution
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.combination import Combined, branch_weights, combining_record, kept_by
from gossamer.gossip.merge.rules.credibility import is_credible
from gossamer.gossip.merge.rules.fork_choice import decides_over, supersedes
from gossamer.gossip.merge.rules.record import MergeRound, next_left_out, next_review, next_roster, next_work
from gossamer.gossip.merge.rules.weighting import Weighting
from gossamer.gossip.merge.rules.work import with_tokens
from gossamer.gossip.messages import BlobRef
from tests.gossip.merge.world import peer_named
from tests.gossip.world import RUN

PEERS = sorted(map(peer_named, range(6)))
ADA, BO, CY, STRANGER = PEERS[:4]
RULES = MergeRules(
    points=1000,
    robust=True,
    distrusts_branches=True,
    weighting=Weighting(earned=True),
)
BALLOT = Ballot(attempt=0, proposer=ADA)
BLOBS = [BlobRef(root=bytes(32), size=16)]
ROLES = ("voter", "newcomer", "voting keeper", "keeper")
TOKENS = 100


def merge(parent, members, keepers=()):
    """Return the record that ``members`` decide once they have given up on all others."""
    round_ = MergeRound.after(parent) if parent else MergeRound.genesis(RUN)
    trainers = [peer for peer in members if peer not in keepers]
    contributors = [
        SignedContribution(peer=peer, weight=TOKENS, moved=[0], inputs=BLOBS, signature=bytes(64))
        for peer in trainers
    ]
    absent = sorted(round_.members.difference(members))
    roster = next_roster(round_, trainers, members, absent, RULES)
    record = MergeRecord(
        run=RUN,
        parent=round_.parent,
        height=round_.height,
        point=round_.height,
        ballot=BALLOT,
        contributors=contributors,
        results=BLOBS,
        moved=[0],
        updates=[],
        roster=roster,
        absent=absent,
        participants_total=round_.participants_total + len(trainers),
        review=next_review(round_, contributors, roster),
        work=next_work(round_, contributors, RULES),
    )
    return replace(record, left_out=next_left_out(record, round_))


def merges(count, parent, members, keepers=()):
    return [parent := merge(parent, members, keepers) for _ in range(count)]


def head_of(record):
    return MergeRound.after(record).head


def all_splits():
    """Yield the role and the side of each member. Both sides take turns at having the lower peer ids."""
    places = list(itertools.product((0, 1), ROLES))
    for count in range(2, len(PEERS) + 1):
        for chosen in itertools.combinations_with_replacement(places, count):
            sides, roles = zip(*chosen, strict=True)
            if set(sides) == {0, 1} and "voter" in roles:
                yield list(zip(PEERS, sides, roles, strict=False))


def test_exactly_one_side_acts_in_every_split_of_up_to_six_members():
    splits = list(all_splits())
    assert len(splits) == 1827
    for split in splits:
        voters = [peer for peer, _, role in split if role.startswith("vot")]
        keepers = {peer for peer, _, role in split if role.endswith("keeper")}
        sides = [[peer for peer, side, _ in split if side == number] for number in (0, 1)]
        fork = merge(merge(None, voters, keepers), PEERS[: len(split)], keepers)
        # Absent voters are still on the roster of the first record, but not of the fifth.
        branches = [merges(5, fork, side, keepers)[::4] for side in sides if set(side) - keepers]
        if len(branches) == 1:  # Keepers do not merge, and only have to catch up.
            assert supersedes(head_of(branches[0][-1]), head_of(fork)), split
            assert not supersedes(head_of(fork), head_of(branches[0][-1])), split
            continue
        answers = {
            (decides_over(one, other), decides_over(other, one))
            for one, other in itertools.product(*branches)
        }
        assert answers in ({(True, False)}, {(False, True)}), split
        acting = answers.pop().index(True)
        assert 2 * len(set(sides[acting]).intersection(voters)) >= len(voters), split
        for waiting in branches[1 - acting]:
            assert set(waiting.left_out).intersection(sides[acting]), split  # Strangers wait only for these.


def test_one_side_acts_after_volunteers_have_elected_themselves_on_both():
    fork = merge(merge(None, [ADA]), PEERS)
    few = merge(fork, PEERS[1:3])
    many = merge(fork, PEERS[3:])
    assert (decides_over(few, many), decides_over(many, few)) == (False, True)
    assert set(few.left_out) == {ADA, *PEERS[3:]}


def test_a_majority_leaves_no_one_out_and_a_return_ends_the_claim():
    fork = merge(None, [ADA, BO, CY])
    assert merge(fork, [ADA, BO]).left_out is UNSET
    alone = merges(8, fork, [ADA])[-1]
    assert alone.left_out == [BO, CY]
    assert merge(alone, [ADA, BO]).left_out == [CY]


@pytest.fixture
def own():
    """Cy has contributed to twenty merges, and has missed the next five."""
    together = merges(20, None, [ADA, BO, CY])
    return together + merges(5, together[-1], [ADA, BO])


def claiming(record, tokens, **changes):
    return replace(head_of(record), work=with_tokens(record.work, tokens), **changes)


@pytest.mark.parametrize(
    ("follower", "intervals", "is_believed"),
    [(CY, 5, True), (CY, 40, True), (CY, 60, False), (BO, 10, False), (STRANGER, 1, False)],
)
def test_a_known_member_is_believed_as_far_as_its_absence_allows(own, follower, intervals, is_believed):
    branch = claiming(own[-1], {follower: intervals * TOKENS})
    assert is_credible(branch, [follower], own) is is_believed


def test_counts_that_would_harm_the_chain_are_not_believed(own):
    assert not is_credible(claiming(own[-1], {CY: 1}, height=2**47), [CY], own)
    assert not is_credible(claiming(own[-1], {CY: 1, ADA: 2**44}), [CY], own)
    all_dropped = [replace(entry, dropped=entry.tokens) for entry in own[-1].work]
    assert not is_credible(replace(head_of(own[-1]), work=all_dropped), [CY], own)


def test_a_forged_branch_neither_ends_the_run_nor_outweighs_it(own):
    head = own[-1]
    forged = claiming(head, {STRANGER: 2**44}, height=2**47, point=RULES.points)

    def record(kept):
        combined = Combined(Combination(branch=forged, kept=kept), BLOBS)
        return combining_record(
            MergeRound.after(head), combined, RULES, ballot=BALLOT, founders=[], absent=[]
        )

    refusal = record("own")
    assert (refusal.work, refusal.height, refusal.point) == (head.work, head.height + 1, head.point)
    assert record("both").point == head.point
    assert branch_weights(head.work, forged.work, "both", RULES) == (1, 4)


@pytest.mark.parametrize(("own_merges", "kept"), [(0, "other"), (1, "other"), (2, "both")])
def test_a_better_rival_is_taken_whole_only_while_it_dwarfs_the_own_branch(own_merges, kept):
    fork = merge(None, [ADA, BO])
    rival = head_of(merges(20, fork, [BO])[-1])
    own = MergeRound.after([fork, *merges(own_merges, fork, [ADA])][-1])
    assert kept_by("other-if-dominant", own, rival) == kept
    assert kept_by("other", own, rival) == "other"
