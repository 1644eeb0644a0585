"""Proposing, voting for and adopting snapshots in one-byte mode.

A snapshot consists of two blobs: a *settlement*, which lists the probes covered, and the state that they yield. A vote
is a signed register that names both. A voter first reproduces the state itself, by undoing its newer probes.

A snapshot with enough votes is *certified* (``gossip.probes.snapshot_votes``). No fork can undo its probes,
newcomers start from it, and the batches below the previous snapshot are pruned. A node that holds all of a
snapshot's probes relies on it only if it can reproduce the state.
"""

import contextlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

import structlog
import trio
from blake3 import blake3

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.blobs.fetcher import BlobFetcher, FetchFailed
from gossamer.gossip.blobs.manifests import BlobMissing, manifest_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES
from gossamer.gossip.blobs.store import BlobStore, StoreFull
from gossamer.gossip.membership.messages import Certificate, ProbeSnapshot, SnapshotVote
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.probes.messages import LOGS_MAX, Settlement
from gossamer.gossip.probes.snapshot_votes import SnapshotVotes
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.sections import OneByteSpec

POLL_S = 2.0
TURN_S = 10.0
"""Delay between members' turns to propose a due snapshot."""
BATCH_WAIT_S = 20.0
"""How long to wait for missing batches before fetching the certified snapshot that covers them."""
FETCH_TIMEOUT_S = 600.0
SETTLEMENT_BYTES_MAX = 200 * LOGS_MAX
OWNERS = "records/"
"""Prefix of the pin owners of snapshot blobs."""

log = structlog.get_logger()


class SnapshotHost(Protocol):
    @property
    def probes(self) -> int:
        """Number of probes that count."""

    def settlement(self) -> Settlement:
        """Return the settlement of the probes that count."""

    async def state_of(self, settlement: Settlement) -> bytes | None:
        """Return the state that ``settlement`` yields, or None if some of its probes do not count here."""

    async def settle(self, settlement: Settlement) -> bool:
        """Make exactly the probes in ``settlement`` final. Return False if some are not held."""

    async def begin_from(self, settlement: Settlement, state: bytes) -> None:
        """Reset to a snapshot, and reapply the held batches that continue it. Raises ValueError."""

    async def prune(self, certified: CertifiedSnapshot) -> bool:
        """Prune the batches of a certified snapshot. Return False if some are no longer final."""


@dataclass(frozen=True, slots=True)
class CertifiedSnapshot:
    snapshot: ProbeSnapshot
    settlement: Settlement
    certificate: Certificate


class ProbeSnapshots:
    """One node's part in the snapshots of a run. ``probe_holders()`` returns the live members that hold probes."""

    def __init__(
        self,
        swarm: Swarm,
        registers: RegisterTable,
        *,
        store: BlobStore,
        fetcher: BlobFetcher,
        keeper: SnapshotHost,
        probe_holders: Callable[[], Collection[PeerId]],
        spec: OneByteSpec,
    ) -> None:
        self._swarm = swarm
        self._local = swarm.local
        self._registers = registers
        self._store = store
        self._fetcher = fetcher
        self._keeper = keeper
        self._every = spec.snapshot_records
        self._votes = SnapshotVotes(
            local=swarm.local,
            registers=registers,
            reputation=swarm.reputation,
            alive=swarm.alive,
            probe_holders=probe_holders,
            votes_needed=spec.snapshot_votes,
        )
        self._voted: ProbeSnapshot | None = None
        self._due: tuple[int, float] = (0, 0.0)
        """The snapshot interval that is due, and since when."""
        self._behind_since_s: float | None = None
        """Since when this node has lacked batches of a certified snapshot."""
        self._certificate: BlobRef | None = None
        self._base = ""
        """The pin owner of the snapshot below which batches were pruned."""
        self.certified: CertifiedSnapshot | None = None
        self.problem = ""
        """User-facing reason why a snapshot cannot be stored."""

    @property
    def offered(self) -> bool:
        return self._votes.offered

    async def run(self) -> None:
        while True:
            await self.poll()
            await trio.sleep(POLL_S)

    async def poll(self) -> None:
        if not self._every:
            return
        self._votes.count()
        await self._read_certificates()
        self._votes.note_majorities(trio.current_time())
        await self._certify()
        for snapshot, peer in self._votes.to_consider():
            if snapshot.probes > self._settled():
                await self._consider(snapshot, peer)
        await self._propose()

    async def resume(self, certified: CertifiedSnapshot) -> None:
        """Resume from a certified snapshot that was loaded from disk, and vote for it again."""
        self.certified, self._voted = certified, certified.snapshot
        self._votes.ours = certified.snapshot
        self._base = self._pin(certified.snapshot)
        await self._publish_vote()

    def _settled(self) -> int:
        """Return the probe count of the latest snapshot that this node voted for or relies on."""
        known = [self._voted, self.certified.snapshot if self.certified else None]
        return max((snapshot.probes for snapshot in known if snapshot), default=0)

    def _pin(self, snapshot: ProbeSnapshot) -> str:
        owner = _owner_of(snapshot.probes)
        for blob in (snapshot.settlement, snapshot.state):
            self._store.pin(blob, owner)
        return owner

    async def _release_others(self) -> None:
        """Release the snapshots not in use. Each is as large as the model, and would otherwise stay pinned forever."""
        known = [self._voted, self.certified.snapshot if self.certified else None]
        needed = {self._base, *(_owner_of(snapshot.probes) for snapshot in known if snapshot)}
        for owner in sorted(self._store.owners() - needed):
            if owner.startswith(OWNERS):
                await self._store.release(owner)

    async def _publish_vote(self) -> None:
        assert self._voted is not None
        if self.certified is not None:
            try:
                await self._store.release("certificate")
                data = encode(self.certified.certificate)
                self._certificate = await self._store.put(data, owner="certificate")
            except (StoreFull, OSError) as error:
                log.warning("certificate not saved", error=str(error))
        vote = SnapshotVote(snapshot=self._voted, certificate=self._certificate)
        self._registers.publish("snapshot", vote, trio.current_time())

    def _report(self, error: StoreFull | OSError) -> None:
        cause = f"{error.what}; {error.fix}" if isinstance(error, StoreFull) else f"{error}; free disk space"
        self.problem = f"cannot save the snapshot that newcomers need: {cause}"
        log.warning("problem", text=self.problem)

    async def _propose(self) -> None:
        interval = self._keeper.probes // self._every
        if interval == 0 or (self._voted is not None and interval <= self._voted.probes // self._every):
            return
        now_s = trio.current_time()
        if self._due[0] != interval:
            self._due = (interval, now_s)
        is_proposed = any(interval == snapshot.probes // self._every for snapshot in self._votes.proposed())
        if is_proposed and now_s - self._due[1] < BATCH_WAIT_S:
            return  # Another member has proposed one. Propose later only if it cannot be reproduced.
        ranked = sorted(self._swarm.alive(), key=lambda peer: blake3(f"{interval}/{peer}".encode()).digest())
        if now_s - self._due[1] < TURN_S * ranked.index(self._local):
            return
        settlement = self._keeper.settlement()
        state = await self._keeper.state_of(settlement)
        if state is not None:
            await self._vote(settlement, state)

    async def _consider(self, snapshot: ProbeSnapshot, peer: PeerId) -> None:
        """Reproduce ``snapshot`` and vote for it, if all of its probes count here."""
        settlement = await self._settlement(snapshot, [peer])
        if settlement is None:
            return
        state = await self._keeper.state_of(settlement)
        if state is None:
            return
        ref, _ = await manifest_of(state)
        if ref != snapshot.state:
            self._refuse_irreproducible(snapshot, [peer])
            return
        await self._vote(settlement, state)

    def _refuse_irreproducible(self, snapshot: ProbeSnapshot, voters: Collection[PeerId]) -> None:
        self._votes.refuse(snapshot)
        for peer in voters:
            self._swarm.report(peer, "false-snapshot", f"of {snapshot.probes:,} probes")
        log.warning("snapshot cannot be reproduced", records=snapshot.probes, voters=sorted(voters))

    async def _vote(self, settlement: Settlement, state: bytes) -> None:
        probes = sum(entry.end for entry in settlement.logs)
        owner = _owner_of(probes)
        try:
            snapshot = ProbeSnapshot(
                probes=probes,
                settlement=await self._store.put(encode(settlement), owner=owner, sync=True),
                state=await self._store.put(state, owner=owner, sync=True),
            )
        except (StoreFull, OSError) as error:
            self._report(error)
            await self._release_others()
            return
        self.problem = ""
        self._voted = snapshot
        await self._publish_vote()
        await self._release_others()
        log.info("voted for a snapshot", records=probes)

    async def _read_certificates(self) -> None:
        for ref, peer in self._votes.unread(trio.current_time()):
            with contextlib.suppress(FetchFailed, StoreFull, OSError):
                data = await self._fetch(ref, [peer])
                self._votes.read(ref, peer, data, trio.current_time())

    async def _certify(self) -> None:
        """Rely on the best certified snapshot once its batches are held, or fetch its state if they take too long."""
        candidate = self._votes.best(trio.current_time())
        if candidate is None:
            return
        best, votes = candidate
        holders = self._votes.holders(best)
        settlement = await self._settlement(best, holders)
        if settlement is None:
            return
        if best != self._voted:
            state = await self._keeper.state_of(settlement)
            if state is not None and (await manifest_of(state))[0] != best.state:
                self._refuse_irreproducible(best, votes)
                return
        was_reset = False
        if not await self._keeper.settle(settlement):
            now_s = trio.current_time()
            self._behind_since_s = self._behind_since_s or now_s
            if self._keeper.probes and now_s - self._behind_since_s < BATCH_WAIT_S:
                return
            if not await self._begin_from(best, settlement, holders):
                return
            was_reset = True
        self._behind_since_s = None
        await self._hold(best, settlement)
        certificate = Certificate(votes=[packed for _, packed in sorted(votes.items())])
        before, self.certified = self.certified, CertifiedSnapshot(best, settlement, certificate)
        self._votes.ours = best
        if self._voted is None or self._voted.probes < best.probes:
            self._voted = best
        log.info("snapshot certified", records=best.probes)
        await self._publish_vote()
        if was_reset:
            before = self.certified  # The held batches now continue from this snapshot.
        if before is not None and await self._keeper.prune(before):
            self._base = self._pin(before.snapshot)
        await self._release_others()

    async def _hold(self, snapshot: ProbeSnapshot, settlement: Settlement) -> None:
        """Store the blobs of the snapshot in use, for newcomers and for this node's next start."""
        self._pin(snapshot)
        if not self._store.holds(snapshot.state):
            state = await self._keeper.state_of(settlement)
            if state is not None and (await manifest_of(state))[0] == snapshot.state:
                with contextlib.suppress(StoreFull, OSError):
                    await self._store.put(state, owner=_owner_of(snapshot.probes), sync=True)
        with contextlib.suppress(FetchFailed, StoreFull, OSError):
            data = await self._fetch(snapshot.settlement, [])
            await self._store.put(data, owner=_owner_of(snapshot.probes), sync=True)

    async def _begin_from(
        self, snapshot: ProbeSnapshot, settlement: Settlement, holders: Sequence[PeerId]
    ) -> bool:
        try:
            state = await self._fetch(snapshot.state, holders)
            await self._keeper.begin_from(settlement, state)
        except (StoreFull, OSError) as error:
            self._report(error)
            return False
        except (FetchFailed, ValueError) as error:
            log.warning("snapshot not adopted", records=snapshot.probes, error=str(error))
            return False
        self.problem = ""
        return True

    async def _settlement(self, snapshot: ProbeSnapshot, holders: Sequence[PeerId]) -> Settlement | None:
        """Return the settlement of ``snapshot``, or None if it is unavailable or invalid."""
        if snapshot.settlement.size > SETTLEMENT_BYTES_MAX:
            self._votes.refuse(snapshot)
            return None
        try:
            data = await self._fetch(snapshot.settlement, holders)
            settlement = decode(data, Settlement, bytes_max=SETTLEMENT_BYTES_MAX)
        except MalformedMessage:
            self._votes.refuse(snapshot)
            return None
        except FetchFailed, StoreFull, OSError:
            return None
        names = [(entry.author, entry.incarnation) for entry in settlement.logs]
        if names != sorted(set(names)) or sum(entry.end for entry in settlement.logs) != snapshot.probes:
            self._votes.refuse(snapshot)
            return None
        return settlement

    async def _fetch(self, ref: BlobRef, holders: Sequence[PeerId]) -> bytes:
        with contextlib.suppress(BlobMissing):
            return await self._store.get(ref)
        others = [peer for peer in holders if peer != self._local]
        is_slow = ref.size <= CHUNK_BYTES  # The state of adapters is that small.
        data = await self._fetcher.fetch(ref, others, timeout_s=FETCH_TIMEOUT_S, is_slow=is_slow)
        await self._store.put(data)
        return data


def _owner_of(probes: int) -> str:
    return f"{OWNERS}{probes}"
