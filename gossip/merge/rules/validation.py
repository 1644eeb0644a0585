"""Checks a whole record or commit from a peer against the rules in ``record`` and ``combination``."""

from msgspec import UNSET

from gossamer.gossip.merge.messages import (
    CommittedRecord,
    MergeRecord,
    Review,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.combination import check_combination
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    check_acknowledgement,
    check_ascending,
    check_contributions,
    check_sums,
    electorate,
    has_sums,
    inputs_to,
    median_dispersion,
    next_dispersion,
    next_left_out,
    next_review,
    next_roster,
    next_work,
    quorum,
    record_hash,
    repairs_of,
    require,
    restored_height,
    signed_sums,
)
from gossamer.gossip.merge.rules.stewards import check_decisions, check_signed
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId


def check_record(record: MergeRecord, round_: MergeRound, shape: MergeShape, signer: Signer) -> None:
    """Raise RecordRefused unless ``record`` follows every rule that can be checked from ``round_`` alone."""
    require(record.run == round_.run, "wrong-run", "a record of another run")
    require(record.parent == round_.parent, "malformed", "a record with another parent")
    check_ascending(record.absent, "absent members")
    require(
        round_.members.issuperset(record.absent), "malformed", "an absent member that is not in the roster"
    )
    by_steward = check_decisions(record, round_, shape.rules, signer)
    if record.combines:
        _check_results(record, shape)
        check_combination(record, record.combines, round_, shape)
        return
    require(record.height == round_.height, "malformed", "a record at the wrong height")
    moved = shape.partitions_to_merge(round_.point, record.point, height=round_.height, points=round_.points)
    has_turn = record.moved == list(moved)
    require(has_turn, "malformed", "a record that merges the wrong partitions")
    _check_results(record, shape)
    skipped = set() if restored_height(record) else set(range(len(round_.results))).difference(moved)
    unchanged = all(record.results[partition] == round_.results[partition] for partition in skipped)
    require(unchanged, "malformed", "a record that changes partitions without averaging them")
    contributors = [contribution.peer for contribution in record.contributors]
    total = round_.participants_total + len(contributors)
    require(record.participants_total == total, "malformed", "a record that miscounts its participants")
    expected_work = next_work(round_, record.contributors, shape.rules)
    require(record.work == expected_work, "malformed", "a record that miscounts its tokens")
    require(not set(contributors) & set(record.absent), "malformed", "an absent member that contributes")
    founders = [entry.peer for entry in record.roster]
    expected_roster = next_roster(round_, contributors, founders, record.absent, shape.rules)
    require(record.roster == expected_roster, "malformed", "a record with a wrong roster")
    expected_left_out = next_left_out(record, round_)
    require(record.left_out == expected_left_out, "malformed", "a record that misstates who was left out")
    check_contributions(record.run, record.parent, record.contributors, record.moved, shape, signer)
    if record.review is not UNSET:
        _check_review(record, record.review, round_, shape, signer, by_steward=by_steward)


def _check_review(
    record: MergeRecord,
    review: Review,
    round_: MergeRound,
    shape: MergeShape,
    signer: Signer,
    *,
    by_steward: bool,
) -> None:
    if review.restores:
        is_parent = review.restores == round_.height - 1
        fits = tuple(record.results) == round_.results if is_parent else review.restores < round_.height
        require(fits, "malformed", "a record that restores no earlier merge")
        # A steward's decision names the count. Otherwise a rollback is at most one repair, and a skipped merge is none.
        is_counted = by_steward or repairs_of(record) <= round_.repairs + (not is_parent)
        require(is_counted, "malformed", "a record that miscounts its repairs")
        expected = next_review(
            round_,
            record.contributors,
            record.roster,
            restores=review.restores,
            by_steward=by_steward,
            repairs=repairs_of(record),
            rotation=shape.rules.agreed_rotation,
        )
    else:
        sums = signed_sums(record, round_, shape)
        for owner, results in sums:
            check_sums(round_, record.contributors, results, owner, signer)
        dispersion = next_dispersion(round_, median_dispersion(results for _, results in sums), shape.rules)
        require(record.dispersion == dispersion, "malformed", "a dispersion that the owners did not report")
        expected = next_review(
            round_,
            record.contributors,
            record.roster,
            verdicts=review.verdicts,
            signatures=review.signatures,
            assistants=review.assistants or (),
            rotation=shape.rules.agreed_rotation,
        )
    require(review == expected, "malformed", "a record with wrong standings")


def check_committed(
    committed: CommittedRecord, round_: MergeRound, shape: MergeShape, signer: Signer
) -> None:
    """Raise RecordRefused unless ``committed`` is a valid record that a quorum decided in ``round_``."""
    check_record(committed.record, round_, shape, signer)
    check_decided(committed, round_, signer)


def check_decided(committed: CommittedRecord, round_: MergeRound, signer: Signer) -> None:
    """Raise RecordRefused unless a quorum acknowledged the record, which has passed ``check_record``."""
    members = electorate(committed.record, round_)
    acknowledged = {PeerId(acknowledgement.peer) for acknowledgement in committed.acknowledgements}
    require(acknowledged <= members, "malformed", "an acknowledgement from outside the electorate")
    require(len(acknowledged) >= quorum(members), "malformed", "fewer acknowledgements than a quorum")
    _check_acknowledgements(committed, signer)


def has_majority(committed: CommittedRecord, round_: MergeRound) -> bool:
    """Return whether a majority of the parent's full roster acknowledged a record that passed ``check_committed``.

    If not, the quorum depends on the record's own list of absent members (at genesis, of voters). A single
    member could forge and decide such a record.
    """
    voters = round_.members
    return bool(voters) and sum(ack.peer in voters for ack in committed.acknowledgements) >= quorum(voters)


def check_without_parent(committed: CommittedRecord, run: bytes, shape: MergeShape, signer: Signer) -> None:
    """Raise RecordRefused unless ``committed``, whose parent is unavailable, is internally consistent.

    Only signatures, order and sizes can be checked. A newcomer has to trust that the signers were a quorum.
    """
    record = committed.record
    require(record.height > 1, "malformed", "a first record that does not start at genesis")
    require(record.run == run, "wrong-run", "a record of another run")
    _check_results(record, shape)
    check_signed(record, MergeRound.genesis(run).decisions_under(shape.rules), signer)
    check_ascending([entry.peer for entry in record.roster], "roster")
    check_ascending([entry.peer for entry in record.work or ()], "the members of a branch")
    check_contributions(record.run, record.parent, record.contributors, record.moved, shape, signer)
    _check_acknowledgements(committed, signer)


def _check_acknowledgements(committed: CommittedRecord, signer: Signer) -> None:
    record = committed.record
    require(committed.ballot >= record.ballot, "malformed", "a record acknowledged before it was proposed")
    check_ascending([ack.peer for ack in committed.acknowledgements], "acknowledgements")
    digest = record_hash(record)
    for acknowledgement in committed.acknowledgements:
        check_acknowledgement(acknowledgement, record.run, digest, committed.ballot, signer)


def _check_results(record: MergeRecord, shape: MergeShape) -> None:
    """Check the results of the averaged partitions. The others can be checked only against the parent."""
    first, moved = record.height == 1, record.moved
    in_order = moved == sorted(set(moved)) and moved[-1] < shape.partitions == len(record.results)
    require(in_order, "malformed", "partitions that are unknown or out of order")
    rules = shape.rules
    has_parts = bool(record.review) == rules.robust and bool(record.work)
    has_parts &= not record.dispersion or (rules.adapts_momentum and bool(record.updates))
    require(has_parts, "malformed", "a record under the rules of another run")
    has_one_source = bool(record.contributors) != bool(record.combines)
    require(has_one_source, "malformed", "a record needs either contributors or a branch to combine")
    if not has_sums(record):
        fits = not record.updates and shape.are_results(record.results)
        return require(fits, "shape", "a record that does not fit the model's shape")
    sizes = [shape.update_size(p, inputs_to(p, record.contributors), first=first) for p in moved]
    fits = [record.results[p].size for p in moved] == [shape.result_size(p, first=first) for p in moved]
    fits &= [ref.size for ref in record.updates] == [size for size in sizes if size is not None]
    require(fits, "shape", "a record that does not fit the model's shape")
