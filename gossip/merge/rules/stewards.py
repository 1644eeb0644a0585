"""The rules by which merge records carry out the stewards' decisions, as pure functions.

A record holds the decisions that are in force, and never older ones than its parent. It takes up a rollback only by
being that rollback, so each happens once.
"""

from collections.abc import Sequence

from blake3 import blake3

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    electorate,
    repairs_of,
    require,
    restored_height,
)
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stewards.decisions import Decisions, ForgedDecision
from gossamer.gossip.stewards.messages import Announcement, RollBack
from gossamer.p2p.identity.keys import Signer


def results_digest(results: Sequence[BlobRef]) -> bytes:
    """Return BLAKE3 over the roots of a merge's results."""
    return blake3(b"".join(ref.root for ref in results)).digest()


def decisions_in(record: MergeRecord, rules: MergeRules) -> Decisions:
    """Return the decisions of a record, whose signatures this does not check."""
    return Decisions(record.run, rules.stewards, record.decisions or (), rules.first_run)


def new_rollback(before: Decisions, after: Decisions) -> RollBack | None:
    """Return the rollback in ``after``, unless ``before`` has carried it out or superseded it."""
    rollback = before.including(after.entries).rollback
    return rollback.choice if rollback and rollback != before.rollback else None


def decisions_to_carry(parent: Decisions, known: Decisions, *, rolls_back: bool) -> Decisions:
    """Return the decisions of a new record: all that are ``known``, except a rollback that it does not carry out."""
    pending = None if rolls_back else new_rollback(parent, known)
    binding = (each for each in known.entries if not isinstance(each.choice, Announcement))
    return parent.including(each for each in binding if each.choice is not pending)


def check_signed(record: MergeRecord, parent: Decisions, signer: Signer) -> Decisions:
    """Return the record's decisions. Raises RecordRefused unless stewards made them, and they cover ``parent``."""
    try:
        decisions = parent.verified(record.decisions or (), signer)
    except ForgedDecision as error:
        raise RecordRefused("signature", error.what) from error
    is_current = decisions.entries == (record.decisions or ()) and record.decisions != ()
    require(is_current, "malformed", "a record whose decisions are outdated, or not those of stewards")
    return decisions


def check_decisions(record: MergeRecord, round_: MergeRound, rules: MergeRules, signer: Signer) -> bool:
    """Raise RecordRefused unless ``record`` does what its decisions say, and nothing that would need another.

    Return whether it is a steward's rollback, which may go back to an earlier merge point.
    """
    parent = round_.decisions_under(rules)
    decisions = check_signed(record, parent, signer)
    if not rules.stewards:
        return False
    involved = electorate(record, round_).union(each.peer for each in record.contributors)
    require(decisions.blocked.isdisjoint(involved), "malformed", "a record with a member that is blocked")
    ends_early = record.point > max(round_.point, rules.points) and not record.combines
    require(bool(decisions.end) or not ends_early, "malformed", "an end that no steward has decided")
    restores = restored_height(record)
    if rollback := new_rollback(parent, decisions):
        expected = rollback.height, rollback.results, min(rollback.point, round_.point)
        is_carried_out = (restores, results_digest(record.results), record.point) == expected
        is_carried_out &= repairs_of(record) == max(round_.repairs, rollback.repairs or 0)
        require(is_carried_out, "malformed", "a record that does not carry out its rollback")
    else:
        require(restores in (0, round_.height - 1), "malformed", "a rollback that no steward has decided")
    return rollback is not None
