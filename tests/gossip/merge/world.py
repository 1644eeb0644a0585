"""A small world for merge tests: real mergers on the simulated network, with hosts that add integers.

A member considers its connected peers alive. Once a second it connects to every reachable member and reads
their chain heads, in place of heartbeats.
"""

import contextlib
import errno
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from types import SimpleNamespace

import trio
from blake3 import blake3

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.membership.members import MemberTable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.host import InputRefused, ResultRefused
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.messages import (
    BranchHead,
    CommittedRecord,
    Contribution,
    MergeRecord,
    PartitionResult,
    VotingStatus,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.record import ranking
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.stewardship import Stewardship
from gossamer.netsim.world.network import SimHost, SimNetwork, open_sim_network
from gossamer.p2p.transport import PeerDown, PeerId, PeerUp, ProtocolName, StreamHandler
from tests.gossip.world import RUN, MemoryDisk
from tests.netsim.waiting import FINE_POLL_S, until

PARTITIONS = 3
POINTS = 1000
ABSURD = 10**30
"""Larger than any honest weighted sum."""
LATENCY_S = 0.02
PERIOD_S = 60.0
LIMITS = Limits(merge_call_timeout_s=5.0, merge_records_kept_max=64)
Hook = Callable[[PeerId, str], None]


class CheapSigner:
    """A fast Signer whose signatures are keyed hashes."""

    def __init__(self, peer: PeerId) -> None:
        self.peer = peer

    def sign(self, purpose: str, payload: bytes) -> bytes:
        return blake3(f"{self.peer}/{purpose}/".encode() + payload).digest(64)

    def verify(self, peer: PeerId, purpose: str, payload: bytes, signature: bytes) -> bool:
        return CheapSigner(peer).sign(purpose, payload) == signature


def peer_named(number: int) -> PeerId:
    """Return a peer id of valid length."""
    return PeerId(f"peer-{number:02d}-".ljust(44, "x"))


class IntegerHost:
    """A MergeHost whose weights are one integer per partition, and whose average is their weighted sum."""

    inputs_set_aside = None
    downloaded = None
    contributions = sums = blobs = property(lambda self: self)

    def __init__(self, member: Member) -> None:
        self.member = member
        self.live = [member.number * 1000 + partition for partition in range(PARTITIONS)]
        self.adoptions: list[tuple[bytes, list[int]]] = []
        """(record hash, global weights) of every adoption."""
        self.contributed: list[bool] = []
        self.refuses: set[PeerId] = set()
        self.lies_about: set[int] = set()
        """Partitions that this host sums incorrectly."""
        self.absurd = False
        """If set, its sums are far too large."""
        self.blob_bytes = 16
        """Changing this simulates a different model."""
        self.full = False
        """Simulates a full disk."""
        self.transfer_s = 2 * LATENCY_S
        self.adoption_s = 0.0
        self.fetches: Counter[bytes] = Counter()
        """Number of requests for each blob."""

    def expect_final(self, parent: bytes) -> None:
        pass

    async def contribute(self, parent: bytes, moved: Sequence[int], precision: int) -> Contribution | None:
        await trio.sleep(0.01)
        inputs = [self.keep(self.live[partition]) for partition in moved]
        return Contribution(
            peer=self.member.peer, weight=1 + self.member.number, moved=list(moved), inputs=inputs
        )

    async def sum_partition(
        self, parent: bytes, partition: int, inputs: Sequence[tuple[PeerId, BlobRef, int]], trust=()
    ) -> PartitionResult:
        for peer, _, _ in inputs:
            if peer in self.refuses:
                raise InputRefused(peer, "refused by the test")
        await trio.sleep(0.01)
        total = sum(weight * self.value(ref) for _, ref, weight in inputs)
        blob = self.keep(total + (partition in self.lies_about) + 2 * ABSURD * self.absurd)
        return PartitionResult(partition=partition, blob=blob, update=None)

    async def wait_responsive(self) -> None:
        pass

    def holds_global_weights(self, record: bytes) -> bool:
        return False

    async def apply_update(self, parent: bytes, partition: int, update: BlobRef) -> BlobRef:
        raise AssertionError

    def holds(self, ref: BlobRef) -> bool:
        return ref.root in self.member.blobs

    def bytes_fetched(self) -> int:
        return 0

    def pin_results(self, record: MergeRecord) -> None:
        """Do nothing, since this host never releases blobs."""

    async def persist_results(self, record: MergeRecord) -> None:
        """Blobs survive every crash here, so this fails only if the disk is full."""
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")

    async def check_result(self, parent: bytes, partition: int, ref: BlobRef) -> None:
        if self.value(ref) > ABSURD:
            raise ResultRefused("norm", "out of all proportion")

    async def fetch(
        self, ref: BlobRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
    ) -> None:
        """Copy the blob from the first holder that is up, reachable and has it."""
        if self.full and ref.root not in self.member.blobs:
            raise OSError(errno.ENOSPC, "No space left on device")
        for holder in holders:
            if ref.root in self.member.blobs:
                return
            self.fetches[ref.root] += 1
            await trio.sleep(self.transfer_s)
            source = self.member.world.members[holder]
            if source.up and holder in self.member.host.peers() and ref.root in source.blobs:
                self.member.blobs[ref.root] = source.blobs[ref.root]
        if ref.root not in self.member.blobs:
            raise GossamerError(f"{ref.root.hex()[:8]} is unavailable")

    async def adopt(
        self, committed: CommittedRecord, record_hash: bytes, contributed: bool, *, due_s: float | None
    ) -> None:
        if self.adoption_s:
            await trio.sleep(self.adoption_s)
        global_weights = [self.value(ref) for ref in committed.record.results]
        self.adoptions.append((record_hash, global_weights))
        self.contributed.append(contributed)
        self.live = [value % 1009 + self.member.number for value in global_weights]

    async def before_moving(self, branch, followers) -> None:
        """Do nothing, since this host keeps every blob."""

    def former_voters(self):
        return ()

    def believes(self, branch: BranchHead, followers) -> bool:
        return not self.member.world.rules.distrusts_branches

    async def obtain(self, results: Sequence[BlobRef], partition: int, holders: Sequence[PeerId]) -> None:
        await self.fetch(results[partition], holders, 0.0, volatile=False)

    async def compare(self, branch: BranchHead, weights: tuple[int, int]) -> str:
        return "both"

    async def average(self, parent: bytes, branch: BranchHead, weights: tuple[int, int]) -> list[BlobRef]:
        own = self.member.merger.chain.round_after(parent).results
        return [
            self.keep(weights[0] * self.value(ours) + weights[1] * self.value(theirs))
            for ours, theirs in zip(own, branch.results, strict=True)
        ]

    def keep(self, value: int) -> BlobRef:
        """Store one integer."""
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        data = value.to_bytes(self.blob_bytes, "big")
        root = blake3(data).digest()
        self.member.blobs[root] = data
        return BlobRef(root=root, size=len(data))

    def value(self, ref: BlobRef) -> int:
        """Read one stored integer."""
        return int.from_bytes(self.member.blobs[ref.root], "big")


class ConnectedMembers(MemberTable):
    """Answers for connected peers, as if their heartbeats had just arrived."""

    def __init__(self, member: Member) -> None:
        super().__init__(local=member.peer)
        self.member = member

    def get(self, peer: PeerId, now_s: float):
        if peer not in self.member.host.peers():
            return None
        heartbeat = SimpleNamespace(head=self.member.world.members[peer].merger.head)
        return SimpleNamespace(state="alive", heartbeat=heartbeat, overdue=False)


class Neighbours(Swarm):
    """A member's view of the swarm: connected peers are alive, and their heads are known."""

    def __init__(self, member: Member, transport: TappedTransport) -> None:
        signer = CheapSigner(member.peer)
        super().__init__(
            transport=transport,  # type: ignore[arg-type]
            signer=signer,
            run=RUN,
            reputation=PeerReputation(),
            members=ConnectedMembers(member),
            limits=member.world.limits,
            rng=random.Random(member.number),
        )
        self.member = member
        self.reach = member.reach

    def alive(self) -> list[PeerId]:
        return sorted({self.local, *self.member.host.peers()})

    def unheard_s(self, peer: PeerId) -> float:
        if peer in self.member.host.peers():
            return 0.0
        return trio.current_time() - self.member.last_seen_s.get(peer, 0.0)

    def heads(self) -> dict[PeerId, bytes]:
        return {peer: self.member.world.members[peer].merger.head for peer in self.member.host.peers()}

    def report(self, peer: PeerId, reason: str, detail: str = "") -> None:
        self.member.offences.append((peer, reason))


class TappedTransport:
    """A SimHost that calls ``hook`` before each merge request is sent, when it arrives and after it is answered."""

    def __init__(self, host: SimHost, hook: Hook) -> None:
        self._host = host
        self._hook = hook

    def __getattr__(self, name: str) -> object:
        return getattr(self._host, name)

    async def open_stream(self, peer: PeerId, protocol: ProtocolName) -> trio.abc.HalfCloseableStream:
        self._hook(self._host.local.peer, "asks")
        await trio.lowlevel.checkpoint()
        return await self._host.open_stream(peer, protocol)

    def serve(self, protocol: ProtocolName, handler: StreamHandler) -> None:

        async def tapped(peer: PeerId, stream: trio.abc.HalfCloseableStream) -> None:
            self._hook(self._host.local.peer, "hears")
            await trio.lowlevel.checkpoint()
            await handler(peer, stream)
            self._hook(self._host.local.peer, "answered")

        self._host.serve(protocol, tapped)


class Member:
    """One member across restarts. Its disk persists and its merger is rebuilt."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.number = number
        self.peer = peer_named(number)
        self.disk = MemoryDisk()
        self.blobs: dict[bytes, bytes] = {}
        self.last_seen_s: dict[PeerId, float] = {}
        self.offences: list[tuple[PeerId, str]] = []
        self.numbers = IntegerHost(self)
        self.host: SimHost
        self.merger: Merger

    async def live(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run until crashed."""
        network = self.world.network
        async with network.open_host(self.peer) as self.host:
            transport = TappedTransport(self.host, lambda peer, event: self.world.hook(peer, event))
            swarm = Neighbours(self, transport)
            shape = MergeShape((16,) * PARTITIONS, rules=self.world.rules)
            chain = MergeChain(self.disk, run=swarm.run, limits=swarm.limits)
            self.merger = Merger(
                swarm,
                chain=chain,
                rivals=Rivals(swarm, chain, shape),
                host=self.numbers,
                branches=self.numbers,
                disk=self.disk,
                shape=shape,
                stewardship=Stewardship(
                    swarm, self.disk, Decisions(swarm.run, ()), wall_time_s=trio.current_time
                ),
                is_near=lambda point, proposer: point <= POINTS,
                announce=lambda: VotingStatus(incarnation=0, sequence=0, departure=0),
            )
            await self.merger.load()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.merger.run)
                nursery.start_soon(self._watch)
                nursery.start_soon(self._poll_heads)
                await self._connect()
                task_status.started()

    @property
    def up(self) -> bool:
        return self.peer in self.world.network.hosts

    async def reach(self, peer: PeerId) -> None:
        target = self.world.network.hosts.get(peer)
        if target is None:
            raise GossamerError(f"{peer} is down")
        await self.host.connect(target.local)

    async def _connect(self) -> None:
        for other in self.world.members.values():
            if other is not self and other.up and self.world.network.reachable(self.peer, other.peer):
                with contextlib.suppress(GossamerError):
                    await self.reach(other.peer)

    async def _watch(self) -> None:
        async for event in self.host.peer_events():
            match event:
                case PeerUp() | PeerDown():
                    self.last_seen_s[event.peer] = trio.current_time()

    async def _poll_heads(self) -> None:
        while True:
            await trio.sleep(1.0)
            await self._connect()
            for peer in self.host.peers():
                merger = self.world.members[peer].merger
                self.merger.heads_changed(peer, merger.head, merger.head_height, merger.head_participants)


class World:
    """All members, and the hook that observes every merge request."""

    def __init__(
        self, network: SimNetwork, nursery: trio.Nursery, count: int, rules: MergeRules, limits: Limits
    ) -> None:
        self.network = network
        self.rules = rules
        self.limits = limits
        self.members = {peer_named(number): Member(self, number) for number in range(count)}
        self.hook: Hook = lambda peer, event: None
        self._nursery = nursery

    def __getitem__(self, number: int) -> Member:
        return self.members[peer_named(number)]

    async def start(self, *numbers: int) -> None:
        """Start members and connect them to all running ones."""
        for number in numbers:
            await self._nursery.start(self[number].live)

    def crash(self, number: int) -> None:
        if self[number].up:
            self.network.crash(self[number].peer)

    @property
    def up(self) -> list[Member]:
        return [member for member in self.members.values() if member.up]

    def due(self, point: int) -> None:
        """Make ``point`` due at every running member."""
        for member in self.up:
            member.merger.due(point)

    async def committed(self, height: int, within_s: float) -> float:
        """Wait until every running member has adopted ``height``, and return how long that took."""
        return await until(
            lambda: all(member.merger.statistics().adopted_height >= height for member in self.up),
            within_s,
            poll_s=FINE_POLL_S,
        )

    def check_agreement(self) -> None:
        """Check that equal records gave equal global weights, and that all running members have the same head."""
        by_record: dict[bytes, list[int]] = {}
        for member in self.members.values():
            for name, global_weights in member.numbers.adoptions:
                assert by_record.setdefault(name, global_weights) == global_weights
        assert len({member.merger.head for member in self.up}) <= 1


@contextlib.asynccontextmanager
async def open_world(
    count: int, *, replicas: int = 1, among_strangers: bool = False, seed: int = 0, limits: Limits = LIMITS
) -> AsyncIterator[World]:
    """A world of ``count`` members, all up and connected. Friends combine every rival branch, and strangers none."""
    async with (
        open_sim_network(random.Random(seed)) as network,
        trio.open_nursery() as nursery,
    ):
        rules = MergeRules(replicas=replicas, period_s=PERIOD_S, distrusts_branches=among_strangers)
        world = World(network, nursery, count, rules, limits)
        await world.start(*range(count))
        yield world
        nursery.cancel_scope.cancel()


def proposer_of(world: World, head: bytes | None = None) -> int:
    """Return the number of the first proposer in the round after ``head``, by default the current head."""
    head = head or world[0].merger.head
    first = ranking(head, list(world.members))[0]
    return world.members[first].number
