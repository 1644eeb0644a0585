"""The token counts in records, and the rules for combining two branches."""

import dataclasses
import random
from dataclasses import replace

import pytest
from msgspec import UNSET, structs

from gossamer.gossip.merge.messages import WORK_MEMBERS_MAX, Ballot, Combination, RosterEntry
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.combination import Combined, combined_point, combining_record
from gossamer.gossip.merge.rules.fork_choice import _leads_first, supersedes
from gossamer.gossip.merge.rules.record import MergeRound, RecordRefused
from gossamer.gossip.merge.rules.validation import check_record
from gossamer.gossip.merge.rules.work import (
    averaging_weights,
    combined,
    dropped_tokens,
    keeps,
    lead,
    with_tokens,
)
from gossamer.gossip.messages import BlobRef
from gossamer.node.weights.merging.adoption import continues, merged_tokens
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.gossip.world import RUN

ADA, BO, CY = map(peer_named, range(3))
RULES = MergeRules(points=100)
RESULTS = (BlobRef(root=bytes(32), size=16),)
FORK = with_tokens((), {ADA: 10, BO: 10, CY: 10})


def branch(peer, tokens, *, height=5, point=5):
    roster, work = (RosterEntry(peer=peer, last_height=height),), tuple(with_tokens(FORK, {peer: tokens}))
    return MergeRound(RUN, peer.encode()[:32], height + 1, point, roster, height, RESULTS, work=work)


def combination(own, other, kept="both"):
    results = Combined(Combination(branch=other.head, kept=kept), list(RESULTS))
    return combining_record(
        own, results, RULES, ballot=Ballot(attempt=0, proposer=ADA), founders=[], absent=[]
    )


def check(record, round_, rules=RULES):
    check_record(record, round_, MergeShape((16,), rules=rules), CheapSigner(ADA))


@pytest.mark.parametrize(("distrusts", "repairs"), [(False, 2), (True, 0)], ids=["friends", "strangers"])
def test_a_combination_takes_over_the_repairs_of_friends_only(distrusts, repairs):
    rules = dataclasses.replace(RULES, robust=True, distrusts_branches=distrusts)
    other = dataclasses.replace(branch(BO, 5), repairs=2)
    results = Combined(Combination(branch=other.head, kept="both"), list(RESULTS))
    ballot = Ballot(attempt=0, proposer=ADA)
    record = combining_record(branch(ADA, 5), results, rules, ballot=ballot, founders=[], absent=[])
    assert MergeRound.after(record).repairs == repairs


def test_branches_weigh_their_tokens_since_the_fork_in_any_order():
    ada, bo, cy = (with_tokens(FORK, added) for added in ({ADA: 100}, {BO: 30}, {CY: 7}))
    assert averaging_weights(ada, bo, "both") == (100, 30)
    assert averaging_weights(combined(ada, bo, "both"), cy, "both") == (130, 7)
    assert combined(combined(ada, bo, "both"), cy, "both") == combined(ada, combined(cy, bo, "both"), "both")
    assert averaging_weights(combined(ada, bo, "both"), with_tokens(bo, {BO: 2}), "both") == (100, 2)


@pytest.mark.parametrize("kept", ["both", "own", "other"])
def test_later_work_shows_which_branches_were_kept(kept):
    own, other = with_tokens(FORK, {ADA: 100}), with_tokens(FORK, {BO: 30})
    later = with_tokens(combined(own, other, kept), {CY: 5})
    assert keeps(later, FORK)
    assert keeps(later, own) == (kept != "other")
    assert keeps(later, other) == (kept != "own")
    assert not keeps(own, other)


def test_dropped_tokens_are_counted_once_and_weigh_nothing():
    ada, bo = with_tokens(FORK, {ADA: 100}), with_tokens(FORK, {BO: 30})
    once, later = combined(ada, bo, "other"), with_tokens(bo, {BO: 2})
    assert dropped_tokens(once) == dropped_tokens(combined(once, later, "other")) == 100
    assert averaging_weights(once, later, "both") == (0, 2)


def test_a_record_contains_its_ancestors_however_many_members_have_come_and_gone():
    rng, history = random.Random(0), [FORK]
    for _ in range(100):
        added = {peer_named(rng.randrange(400)): rng.randint(1, 1000) for _ in range(4)}
        history.append(with_tokens(history[-1], added))
    assert len(history[-1]) == WORK_MEMBERS_MAX
    assert all(lead(earlier, history[-1]) == 0 < lead(history[-1], earlier) for earlier in history[:-1])


def test_a_combination_supersedes_both_branches_and_cannot_be_repeated():
    ada, bo = branch(ADA, 100), branch(BO, 30, height=900, point=100)
    assert not supersedes(ada.head, bo.head)
    assert not supersedes(bo.head, ada.head)
    check(record := combination(ada, bo), ada)
    after = MergeRound.after(record)
    assert (record.height, record.point) == (901, 100)
    assert all(supersedes(after.head, each.head) for each in (ada, bo))
    with pytest.raises(RecordRefused, match="adds nothing"):
        check(combination(after, bo), after)


@pytest.mark.parametrize(
    "changes",
    [
        {"height": 7},
        {"point": 100},
        {"participants_total": 99},
        {"work": FORK},
        {"work": UNSET},
        {"combines": UNSET},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_a_combination_must_follow_from_its_branches(changes):
    ada = branch(ADA, 100)
    with pytest.raises(RecordRefused):
        check(structs.replace(combination(ada, branch(BO, 30)), **changes), ada)


def test_the_same_side_decides_however_both_branches_grow():
    for ada_tokens, bo_tokens in ((1, 1000), (1000, 1), (5, 5)):
        ada = branch(ADA, ada_tokens).work
        bo = branch(BO, bo_tokens).work
        assert (_leads_first(ada, bo), _leads_first(bo, ada)) == (True, False)


def test_unmerged_steps_outlast_a_refusal_but_not_a_harmful_branch():
    own, rival = branch(ADA, 100), branch(BO, 30)
    before = combination(rival, branch(CY, 1))
    dropping = combination(own, MergeRound.after(before), "own")
    assert not continues(before, dropping, RULES)
    assert continues(before, dropping, replace(RULES, distrusts_branches=True))
    assert continues(before, structs.replace(dropping, work=list(own.work)), RULES)


def test_a_refused_branch_does_not_reopen_a_finished_run():
    rules = replace(RULES, distrusts_branches=True)
    finished = branch(ADA, 100, point=RULES.points + 1)
    crowd = replace(branch(BO, 30), work=tuple(with_tokens(FORK, {BO: 30, CY: 30})))
    refused, kept = (Combination(branch=crowd.head, kept=kept) for kept in ("own", "both"))
    assert combined_point(finished.head, refused, rules) == finished.point
    assert combined_point(finished.head, kept, rules) == crowd.point


def test_dropping_a_members_branch_is_not_a_merge_of_its_contribution():
    before = combination(branch(BO, 30), branch(CY, 1))
    dropping = combination(branch(ADA, 100), MergeRound.after(before), "own")
    assert merged_tokens(before, dropping, BO) <= 0


@pytest.mark.parametrize("is_proposer", [True, False])
def test_the_return_of_a_refused_branch_is_not_a_merge_of_a_contribution(is_proposer):
    before = combination(branch(ADA, 100), branch(CY, 1))
    sides = [MergeRound.after(before), branch(BO, 30)]
    reviving = combination(*(sides if is_proposer else reversed(sides)))
    assert merged_tokens(before, reviving, BO) <= 0


def test_a_branch_that_continues_the_head_may_have_a_contribution():
    before = combination(branch(ADA, 100), branch(CY, 1))
    later = replace(branch(BO, 0), work=tuple(with_tokens(before.work, {BO: 30})))
    assert merged_tokens(before, combination(MergeRound.after(before), later), BO) > 0
