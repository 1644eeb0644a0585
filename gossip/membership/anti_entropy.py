"""Push-pull anti-entropy: two peers compare their register tables and exchange the newer versions.

This is the only way in which registers spread, so traffic is bounded by the size of the table (Demers et al.,
"Epidemic algorithms for replicated database maintenance", 1987, section 1.3). A node syncs periodically with
a random neighbour, immediately with a peer that it has dialled, and early after an important change.
"""

from collections.abc import Iterable
from contextlib import closing

import structlog
import trio

from gossamer.common.errors import MalformedMessage, StreamBroken, TransportError
from gossamer.gossip.membership.envelopes import OfferResult, parse_keys
from gossamer.gossip.membership.members import heartbeat_interval_s
from gossamer.gossip.membership.messages import SYNC_PROTOCOL, Heartbeat, Registers, Swap, Versions
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import GossipMessage
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerId, PeerUp

INTERVAL_S_MAX = 4.0
"""Periodic syncs follow the heartbeat interval up to this limit, plus or minus JITTER."""
JITTER = 0.2
EARLY_INTERVAL_S = 0.2
INTERVAL_PER_REGISTER_S = 0.002
"""Added to both intervals per register, because every sync carries and compares the whole table's versions."""
OWN_CHANGE_FANOUT = 3
FORWARDED_CHANGE_FANOUT = 1
SWAP_RESERVE_BYTES = 64 << 10
"""The space that a frame reserves for everything other than registers."""

log = structlog.get_logger()


def offer_all(
    registers: Iterable[bytes], sender: PeerId, table: RegisterTable, reputation: PeerReputation
) -> None:
    """Offer registers to ``table``, penalizing ``sender`` for any that an honest peer would not forward."""
    now_s = trio.current_time()
    for packed in registers:
        result = table.offer(packed, now_s)
        if result is OfferResult.ACCEPTED or result is OfferResult.KNOWN:
            continue
        if result.blames_sender:
            reputation.penalize(sender, result, "a register that no honest peer would forward")
        else:
            reputation.refusals[result] += 1


class AntiEntropy:
    """Keeps a register table in sync with those of the connected peers. ``pace`` multiplies the sync interval."""

    def __init__(self, swarm: Swarm, registers: RegisterTable, *, pace: float = 1.0) -> None:
        self._peer_set = swarm.peer_set
        self._transport = swarm.transport
        self._registers = registers
        self._reputation = swarm.reputation
        self._limits = swarm.limits
        self._rng = swarm.rng
        self._pace = pace
        self._syncing: dict[PeerId, bool] = {}
        """The peers with a sync in progress, and whether another sync must follow it."""
        self._change_fanout = 0
        self._changed = trio.Event()
        self._last_summary: dict[PeerId, tuple[object, ...]] = {}
        self.syncs = 0
        """The number of completed syncs that this node initiated."""
        self.syncs_failed = 0

    async def run(self) -> None:
        self._transport.serve(SYNC_PROTOCOL, self._answer)
        self._registers.on_change(self._on_register_change)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sync_periodically, nursery)
            nursery.start_soon(self._sync_with_new_peers, nursery)
            nursery.start_soon(self._sync_on_change, nursery)

    @property
    def syncs_in_progress(self) -> int:
        return len(self._syncing)

    async def sync_with_all(self) -> None:
        """Sync with all neighbours concurrently, to announce a departure or to catch up immediately.

        A sync that is already in progress does not count, because it may have started before the latest change.
        """
        async with trio.open_nursery() as nursery:
            for peer in self._neighbours():
                nursery.start_soon(self._sync_once, peer)

    def _neighbours(self) -> list[PeerId]:
        return sorted(peer for peer in self._peer_set.peers() if not self._reputation.is_banned(peer))

    async def _sync_periodically(self, nursery: trio.Nursery) -> None:
        while True:
            heartbeat_s = heartbeat_interval_s(self._registers.count_authors())
            interval_s = self._interval_s(min(heartbeat_s, INTERVAL_S_MAX) * self._pace)
            await trio.sleep(interval_s * self._rng.uniform(1 - JITTER, 1 + JITTER))
            self._registers.drop_gone(trio.current_time())
            self._sync_with_random_peers(nursery, 1)

    async def _sync_with_new_peers(self, nursery: trio.Nursery) -> None:
        async for event in self._peer_set.peer_events():
            # A sync updates both sides, so only the dialling side starts one.
            if isinstance(event, PeerUp) and event.outbound:
                nursery.start_soon(self._sync, event.peer)

    def _on_register_change(self, author: PeerId, kind: str, body: GossipMessage | None) -> None:
        if self._is_urgent(author, body):
            is_own = author == self._transport.local.peer
            fanout = OWN_CHANGE_FANOUT if is_own else FORWARDED_CHANGE_FANOUT
            self._change_fanout = max(self._change_fanout, fanout)
            self._changed.set()

    def _is_urgent(self, author: PeerId, body: GossipMessage | None) -> bool:
        """Return whether a change justifies an early sync. A heartbeat that only advances its counters does not."""
        match body:
            case None:
                self._last_summary.pop(author, None)
                return False
            case Heartbeat(head=head, leaving=leaving, addresses=addresses, steps_per_s=speed):
                is_done = body.step >= body.steps_total
                summary = (head, leaving, body.probes_or_departure > 0, speed > 0, is_done, *addresses)
                changed = self._last_summary.get(author) != summary
                self._last_summary[author] = summary
                return changed
            case _:
                return True

    async def _sync_on_change(self, nursery: trio.Nursery) -> None:
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            fanout, self._change_fanout = self._change_fanout, 0
            self._sync_with_random_peers(nursery, fanout)
            await trio.sleep(self._interval_s(EARLY_INTERVAL_S))

    def _interval_s(self, base_s: float) -> float:
        return base_s + INTERVAL_PER_REGISTER_S * len(self._registers)

    def _sync_with_random_peers(self, nursery: trio.Nursery, count: int) -> None:
        neighbours = self._neighbours()
        for peer in self._rng.sample(neighbours, min(count, len(neighbours))):
            nursery.start_soon(self._sync, peer)

    async def _sync(self, peer: PeerId) -> None:
        """Sync with ``peer``. If a sync is in progress, queue another, because that one may miss the latest change."""
        in_progress = peer in self._syncing
        self._syncing[peer] = True
        if in_progress:
            return
        try:
            while self._syncing[peer]:
                self._syncing[peer] = False
                await self._sync_once(peer)
        finally:
            del self._syncing[peer]

    async def _sync_once(self, peer: PeerId) -> None:
        try:
            with trio.move_on_after(self._limits.call_timeout_s) as deadline:
                stream = await self._transport.open_stream(peer, SYNC_PROTOCOL)
                with closing(stream):
                    await self._initiate(peer, stream)
            self._raise_if_timed_out(deadline)
            self.syncs += 1
        except MalformedMessage as error:
            self.syncs_failed += 1
            self._reputation.penalize(peer, "malformed", error.what)
        except (TransportError, trio.BrokenResourceError) as error:
            # No retry is needed: the next sync covers the same differences.
            self.syncs_failed += 1
            log.debug("sync failed", peer=peer, error=str(error))

    async def _initiate(self, peer: PeerId, stream: FlowStream) -> None:
        await send_message(stream, Versions(registers=self._registers.versions()))
        swap = await self._receive(stream, Swap)
        offer_all(swap.registers, peer, self._registers, self._reputation)
        if swap.want:
            wanted = self._registers.packed_for(parse_keys(swap.want))
            await send_message(stream, Registers(registers=self._fit_in_frame(wanted)))
            # A departing node exits next, so wait for the end of the stream to confirm delivery.
            await stream.receive_some(1)

    async def _answer(self, peer: PeerId, stream: FlowStream) -> None:
        if self._reputation.is_banned(peer) or peer not in self._peer_set.peers():
            return
        try:
            with trio.move_on_after(self._limits.call_timeout_s) as deadline:
                theirs = await self._receive(stream, Versions)
                difference = self._registers.compare(theirs.registers)
                wanted = difference.wanted
                if len(wanted) > self._limits.notices_per_swap_max:
                    wanted = self._rng.sample(wanted, self._limits.notices_per_swap_max)
                swap = Swap(registers=self._fit_in_frame(difference.missing), want=b"".join(wanted))
                await send_message(stream, swap)
                if wanted:
                    answer = await self._receive(stream, Registers)
                    offer_all(answer.registers, peer, self._registers, self._reputation)
            self._raise_if_timed_out(deadline)
        except MalformedMessage as error:
            self._reputation.penalize(peer, "malformed", error.what)
            raise

    def _raise_if_timed_out(self, deadline: trio.CancelScope) -> None:
        if deadline.cancelled_caught:
            raise StreamBroken(f"the sync did not finish within {self._limits.call_timeout_s:g} s")

    async def _receive[T](self, stream: FlowStream, message_type: type[T]) -> T:
        bytes_max, depth_max = self._limits.frame_bytes_max, self._limits.cbor_depth_max
        message = await receive_message(stream, message_type, bytes_max=bytes_max, depth_max=depth_max)
        if message is None:
            raise StreamBroken("the peer ended the sync early")
        return message

    def _fit_in_frame(self, registers: list[bytes]) -> list[bytes]:
        """Return as many registers as fit in one frame, chosen at random so that none is starved."""
        free_bytes = self._limits.frame_bytes_max - SWAP_RESERVE_BYTES
        if sum(map(len, registers)) <= free_bytes and len(registers) <= self._limits.notices_per_swap_max:
            return registers
        self._rng.shuffle(registers)
        chosen = []
        for packed in registers[: self._limits.notices_per_swap_max]:
            free_bytes -= len(packed)
            if free_bytes < 0:
                break
            chosen.append(packed)
        return chosen
