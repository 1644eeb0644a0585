"""Passes the file of ``node.runs.program_state`` from a member to one that joins or has been away."""

import contextlib
import math
from collections.abc import Sequence

import structlog
import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.runs.program_state import FILE, decode_state, tensor_bytes_max
from gossamer.node.weights.programs.messages import (
    PROGRAM_STATE_PROTOCOL,
    ProgramStateOffer,
    WantProgramState,
)
from gossamer.p2p.transport import PeerId
from gossamer.training.serialization import HEADER_BYTES_MAX

OFFER_S = 2.0
"""Requests within this time get the same offer, so that they cannot keep the disk busy."""
ASKED_MAX = 4
FETCH_S_MIN, FETCH_BYTES_PER_S_MIN = 30.0, 100_000

log = structlog.get_logger()


class StateExchange:
    def __init__(self, node: Node[Mode]) -> None:
        self._node = node
        self._swarm = node.contact.swarm
        self._disk = node.runtime.disk
        self._offering = trio.Lock()
        self._offer: ProgramStateOffer | None = None
        self._offered_s = -math.inf

    def serve(self) -> None:
        self._swarm.serve(PROGRAM_STATE_PROTOCOL, WantProgramState, self._answer)

    async def _answer(self, peer: PeerId, _: WantProgramState) -> ProgramStateOffer:
        if self._swarm.reputation.is_blocked(peer):
            raise CallRefused("banned", "this node does not serve you for now")
        async with self._offering:
            if trio.current_time() > self._offered_s + OFFER_S:
                with contextlib.suppress(OSError, ValueError, GossamerError):
                    await self._renew_offer()
                self._offered_s = trio.current_time()
        if self._offer is None:
            raise CallRefused("no-state", "no program has stored its state in this home")
        return self._offer

    async def _renew_offer(self) -> None:
        store = self._node.store
        if self._offer is None or not store.in_demand(FILE):  # Otherwise a member is still downloading it.
            data = await self._disk.read(FILE)
            step, self._offer = await _step_in(data), None
            await store.release(FILE)
            self._offer = ProgramStateOffer(await store.put(data, owner=FILE, volatile=True), step)

    async def update(self, step: int, members: Sequence[PeerId]) -> None:
        """Unless the stored state is from ``step``, replace it with a later one from any of ``members``."""
        own = -1
        with contextlib.suppress(OSError, ValueError):
            own = await _step_in(await self._disk.read(FILE))
        for peer in members[:ASKED_MAX] if own < step else ():
            try:
                if await self._fetch(peer, after=own):
                    return
            except (GossamerError, OSError, ValueError) as error:
                log.info("did not get a member's program state", peer=peer, error=str(error))

    async def _fetch(self, peer: PeerId, *, after: int) -> bool:
        offer = await self._swarm.call(peer, PROGRAM_STATE_PROTOCOL, WantProgramState(), ProgramStateOffer)
        if offer.step <= after:
            return False
        if offer.blob.size > HEADER_BYTES_MAX + tensor_bytes_max(self._node.spec.model.parameters):
            raise ValueError(f"a state of {offer.blob.size:,} bytes")
        timeout_s = FETCH_S_MIN + offer.blob.size / FETCH_BYTES_PER_S_MIN
        data = await self._node.fetcher.fetch(offer.blob, [peer], timeout_s=timeout_s)
        await _step_in(data)
        await self._disk.write_atomic(FILE, data)
        return True


async def _step_in(data: bytes) -> int:
    """Raises ValueError unless ``data`` is a valid state."""
    return (await trio.to_thread.run_sync(decode_state, data)).position.step
