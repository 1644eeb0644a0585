"""The steps that a member brings into a run from before a change of plan. The first checkpoint replaces the file."""

import contextlib

import msgspec

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile


class UnmergedSteps(msgspec.Struct, frozen=True):
    change: BlobRef
    """What they add to the flat weights, in fp32."""
    tokens: list[int]
    """Their tokens, for each shard."""
    branch_share: float = 0.0
    """``change`` includes this share of a separate branch's weights. As much of the initial ones is taken away."""
    is_ahead: bool = False
    """True if ``change`` includes merges that came after the initial weights."""


FILE = StoredFile("unmerged", UnmergedSteps, SEALED_CBOR)
OWNER = "unmerged"


async def read_unmerged(disk: Disk, store: BlobStore) -> tuple[Data, UnmergedSteps] | None:
    """Return the change and its description, or None if they are missing or damaged."""
    with contextlib.suppress(BlobMissing):
        if steps := await FILE.load(disk):
            return await store.view(steps.change), steps
    return None
