"""Stores the peers that this node blocks, and puts the list into effect.

In a run with ``merge.robust``, a block is a vote, which the node's heartbeats carry. In any other run, the node bans
the peer at once, on its own.
"""

import contextlib
from collections.abc import Callable

import msgspec
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import BLOCKED_MAX
from gossamer.gossip.reputation import PeerReputation
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.home import run_files
from gossamer.node.home.folder import runtime_fix_for
from gossamer.p2p.transport import PeerId

BY_OPERATOR = "blocked by this node's operator"


class _Stored(msgspec.Struct, frozen=True):
    reasons: dict[PeerId, str]


FILE = StoredFile(run_files.BLOCKED, _Stored, HASHED_JSON)


class BlockList:
    def __init__(self, disk: Disk, reputation: PeerReputation) -> None:
        self._disk = disk
        self._reputation = reputation
        self._saved: dict[PeerId, str] = {}
        self._saving = trio.Lock()
        self.apply: Callable[[], None] = lambda: reputation.expel(reputation.block_list)
        """Puts a changed list into effect. A robust run replaces it."""

    async def load(self) -> None:
        """Raises OSError if the file is damaged."""
        if (stored := await FILE.read_or(self._disk, None)) is None:
            return
        self._saved = stored.reasons
        self._reputation.block_list.update(self._saved)
        self.apply()

    async def run(self) -> None:
        """Apply and save the blocks that the node adds by itself."""
        while True:
            seen = dict(self._reputation.block_list)
            if seen != self._saved:
                with contextlib.suppress(GossamerError):
                    await self._save()
            if seen == self._reputation.block_list:
                await self._reputation.block_list_changed.wait()

    async def block(self, peer: PeerId) -> None:
        """Raises GossamerError if the list is full, or could not be saved."""
        if not self._reputation.block(peer, BY_OPERATOR):
            raise GossamerError(
                f"this node already blocks {BLOCKED_MAX} peers, which is the limit",
                fix=[
                    "remove one: gossamer peers unblock PEER",
                    "or admit only known peers: gossamer run --allow PEER",
                ],
            )
        await self._save()

    async def unblock(self, peer: PeerId) -> None:
        self._reputation.unblock(peer)
        await self._save()

    async def _save(self) -> None:
        self.apply()
        async with self._saving:
            reasons = dict(self._reputation.block_list)
            try:
                await FILE.write(self._disk, _Stored(reasons))
            except OSError as error:
                raise GossamerError(
                    f"the change applies only until the node stops, because it was not saved: {error.strerror}",
                    fix=runtime_fix_for(error),
                ) from error
            self._saved = reasons
