"""The lists in merge messages are bounded by the limits that ``gossamer config limits`` prints."""

import pytest
from msgspec import inspect

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.merge import messages
from gossamer.gossip.merge.messages import MergeResults, PartitionResult
from gossamer.gossip.messages import BlobRef
from tests.gossip.merge.world import peer_named

PARTICIPANTS_MAX = DEFAULT_LIMITS.merge_participants_max
PARTITIONS_MAX = DEFAULT_LIMITS.merge_fragments_max


def round_trip(message):
    return decode(encode(message), type(message), bytes_max=DEFAULT_LIMITS.merge_frame_bytes_max)


def test_message_with_too_many_participants_is_rejected():
    peers = [peer_named(0)] * PARTICIPANTS_MAX
    assert round_trip(MergeResults(results=[], missing=peers)).missing == peers
    with pytest.raises(MalformedMessage, match="missing"):
        round_trip(MergeResults(results=[], missing=[*peers, peers[0]]))


def test_message_with_too_many_partitions_is_rejected():
    results = [
        PartitionResult(partition=0, blob=BlobRef(root=bytes(32), size=1), update=None)
    ] * PARTITIONS_MAX
    assert round_trip(MergeResults(results=results, missing=[])).results == results
    with pytest.raises(MalformedMessage, match="results"):
        round_trip(MergeResults(results=[*results, results[0]], missing=[]))


@pytest.mark.parametrize(
    ("message", "per_participant", "per_partition"),
    [
        (messages.Contribution, [], ["moved", "inputs"]),
        (messages.MergeRecord, ["contributors", "roster", "absent"], ["results", "moved", "updates"]),
        (messages.CommittedRecord, ["acknowledgements"], []),
        (messages.MergeCall, ["absent"], []),
        (messages.MergePlan, ["contributors"], []),
        (messages.MergeAccept, [], ["disputed"]),
    ],
)
def test_list_bounds_equal_the_limits(message, per_participant, per_partition):
    types = {field.name: field.type for field in inspect.type_info(message).fields}
    assert all(types[name].max_length == PARTICIPANTS_MAX for name in per_participant)
    assert all(types[name].max_length == PARTITIONS_MAX for name in per_partition)
