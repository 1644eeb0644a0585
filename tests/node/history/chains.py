"""Builds merge chains with chosen contributors and weights."""

from msgspec.structs import replace

from gossamer.common.limits import Limits
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import Review
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.netsim.world.disk import SimDisk
from tests.gossip.merge.rules.records import committed, record_on
from tests.gossip.world import RUN

RETAINED = 8


def new_chain():
    return MergeChain(
        SimDisk(), run=RUN, limits=Limits(merge_records_kept=RETAINED, merge_records_kept_max=RETAINED)
    )


def rolled_back(before, height):
    """Return the records ``before``, followed by one that returns to the merge at ``height``."""
    weights = {each.peer: each.weight for each in before[-1].record.contributors}
    record = branch(before, 1, weights)[-1].record
    review = Review(standings=[], verdicts=[], signatures=[], rollback_height=record.height, restores=height)
    return [*before, committed(replace(record, review=review), weights)]


def branch(before, count, weights, absent=()):
    """Return the records ``before``, followed by ``count`` merges of the members in ``weights``."""
    records = [*before]
    for _ in range(count):
        round_ = MergeRound.after(records[-1].record) if records else MergeRound.genesis(RUN)
        missing = sorted(round_.voters(absent=()) & set(absent))
        record = record_on(round_, contributors=[*weights], founders=[*weights], absent=missing)
        contributors = [replace(each, weight=weights[each.peer]) for each in record.contributors]
        records.append(committed(replace(record, contributors=contributors), weights))
    return records
