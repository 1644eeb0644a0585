"""Waiting for merges in tests."""

from gossamer.gossip.merge.merger import Merger


async def wait_adopted(merger: Merger, height: int) -> None:
    """Return as soon as ``merger`` has adopted the merge at ``height``."""
    while merger._adopter.height < height:
        await merger._changed.wait()
