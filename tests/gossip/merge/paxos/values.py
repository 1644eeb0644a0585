"""Values for acceptors to agree on."""

from blake3 import blake3

from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.messages import BlobRef

PARTITIONS = 2
SHAPE = MergeShape((8,) * PARTITIONS)


def ref(*words):
    return BlobRef(root=blake3(repr(words).encode()).digest(), size=8)
