"""Lets a member with a slow uplink contribute without delaying a merge (docs/PROTOCOL.md, "Handovers").

It sets a contribution aside, and uploads it once to a *holder* with a fast uplink, however many merges that takes. It
then offers that contribution to the next merge of each shard, whose owners fetch the inputs from the holder.
"""

import contextlib
import math
from collections import deque
from collections.abc import Sequence

import structlog
import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.defense.auditor import Ask
from gossamer.gossip.merge.host import MergeHost
from gossamer.gossip.merge.messages import HoldInputs, MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import require
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.gossip.merge.transfer.stragglers import run_transfers
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId

HELD_MAX = 8
"""The members whose inputs a node holds at a time."""
HELD_ROTATIONS = 4
"""Unmerged inputs may be released after this many rotations. Their author offers them as soon as it is called."""
FETCHES_MAX = 8
"""Handovers last for several merges, so they must leave the fetcher's other slots to those."""
FETCHES_PER_AUTHOR = 3
"""Enough to keep a slow uplink busy between two inputs."""
HOLDERS_TRIED_MAX = 3
"""Each attempt may cost a whole upload. After this many, the author serves its inputs itself."""

log = structlog.get_logger()


class Handover:
    """The slow member's side. Uploads proceed while ``run`` runs."""

    def __init__(self, swarm: Swarm, *, sources: BlobSources, ask: Ask, timeout_s: float) -> None:
        self._swarm = swarm
        self._sources = sources
        self._ask = ask
        self._timeout_s = timeout_s
        self._uploads_in, self._uploads = trio.open_memory_channel[list[BlobRef]](1)
        self._scope = trio.CancelScope()
        self._failed: deque[PeerId] = deque(maxlen=HOLDERS_TRIED_MAX)
        self.inputs: list[BlobRef] | None = None
        """The inputs that are being handed over, or have been."""
        self.holder: PeerId | None = None
        self.has_failed = False
        """True if no member took the inputs. Their author then has to serve them itself."""

    def candidates(self) -> list[PeerId]:
        """Return the members to ask, best first. One that has failed this node recently comes last."""
        others = [peer for peer in self._swarm.alive() if peer != self._swarm.local]
        ranked = self._swarm.fastest_first(self._sources.well_placed(others))
        return sorted(ranked, key=lambda peer: peer in self._failed)[:HOLDERS_TRIED_MAX]

    def begin(self, inputs: list[BlobRef]) -> None:
        self.end()
        self.inputs = inputs
        self._uploads_in.send_nowait(inputs)

    def end(self, *, was_left_out: bool = False) -> None:
        if was_left_out and self.holder is not None:
            self._failed.append(self.holder)
        self._scope.cancel()
        with contextlib.suppress(trio.WouldBlock):
            self._uploads.receive_nowait()
        self.inputs = None
        self.holder = None
        self.has_failed = False

    async def run(self) -> None:
        async for inputs in self._uploads:
            with trio.CancelScope() as self._scope:
                holder = await self._upload(inputs) if inputs is self.inputs else None
                if inputs is self.inputs:
                    self.holder = holder
                    self.has_failed = holder is None

    async def _upload(self, inputs: list[BlobRef]) -> PeerId | None:
        for peer in self.candidates():
            try:
                await self._ask(peer, HoldInputs(inputs=inputs), self._timeout_s)
            except GossamerError as error:
                log.debug("inputs not handed over", peer=peer, reason=error.what)
                self._failed.append(peer)
            else:
                return peer
        return None


class HeldInputs:
    """The holder's side. It keeps merged inputs for members that check a sum, until it needs the space."""

    def __init__(self, *, host: MergeHost, shape: MergeShape, sources: BlobSources, timeout_s: float) -> None:
        self._host = host
        self._shape = shape
        self._sources = sources
        self._timeout_s = timeout_s
        self._slots = trio.CapacityLimiter(FETCHES_MAX)
        self._merges_left: dict[PeerId, float] = {}
        """For how long each author's inputs are still needed: infinite while they arrive, and 0 once merged."""

    async def hold(self, author: PeerId, inputs: Sequence[BlobRef]) -> None:
        """Fetch and keep ``inputs``, in place of any earlier ones of ``author``. Raises GossamerError."""
        fits = tuple(ref.size for ref in inputs) == self._shape.updates
        require(fits, "shape", "inputs that do not fit the model's shape")
        needed = {peer for peer, merges in self._merges_left.items() if merges > 0} - {author}
        if len(needed) >= HELD_MAX or self._merges_left.get(author) == math.inf:
            raise CallRefused("full", "this member cannot hold more inputs now")
        spare = [peer for peer in self._merges_left if peer not in needed and peer != author]
        evicted = spare[: max(0, len(needed) + len(spare) + 1 - HELD_MAX)]
        for peer in evicted:
            del self._merges_left[peer]
        self._merges_left[author] = math.inf
        merges = 0
        try:
            for peer in (*evicted, author):
                await self._host.blobs.release_held(peer)
            await self._fetch(author, inputs)
            merges = HELD_ROTATIONS * self._shape.rotation
        finally:
            self._merges_left[author] = merges

    async def _fetch(self, author: PeerId, inputs: Sequence[BlobRef]) -> None:
        own_slots = trio.CapacityLimiter(FETCHES_PER_AUTHOR)
        deadline_s = trio.current_time() + self._timeout_s

        async def fetch_one(ref: BlobRef) -> None:
            async with own_slots, self._slots:
                await self._sources.fetch(ref, [author], max(0.0, deadline_s - trio.current_time()))
            self._host.blobs.pin_held(author, ref)

        distinct = list(dict.fromkeys(inputs))  # Partitions without progress have the same input.
        for error in (await run_transfers(distinct, fetch_one)).values():
            raise error

    def decided(self, record: MergeRecord) -> None:
        merged = {contribution.peer for contribution in record.contributors}
        for peer, merges in self._merges_left.items():
            if merges < math.inf:
                needed = min(merges, self._shape.rotation) if peer in merged else merges
                self._merges_left[peer] = max(0, needed - 1)
