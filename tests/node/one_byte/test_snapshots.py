"""Snapshot votes and certificates: which snapshots a node relies on and adopts, and which peers it trusts.

One node runs with real registers, keys and blobs. The network is a dictionary, and the keeper is a fake.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from gossamer.common.cbor import encode
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs.fetcher import FetchFailed
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.membership.messages import Certificate, ProbeSnapshot, SnapshotVote
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.probes.messages import SettledLog, Settlement
from gossamer.gossip.probes.snapshot_votes import CANDIDATES_MAX, OUTVOTED_S
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.one_byte.snapshots import BATCH_WAIT_S, TURN_S, CertifiedSnapshot, ProbeSnapshots
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.sections import OneByteSpec
from tests.gossip.world import IDENTITIES, OTHER_RUN, RUN, MemoryDisk

EVERY = 100
SELF, *OTHERS = IDENTITIES
A, B, C, STRANGER, ACCOMPLICE = OTHERS


@dataclass
class FakeKeeper:
    """Holds ``held`` probes of one ``side`` of a fork, and returns the true state for them."""

    held: int = 250
    side: bytes = b"true"
    settled: list[int] = field(default_factory=list)
    began_from: list[bytes] = field(default_factory=list)
    forgotten: list[int] = field(default_factory=list)

    @property
    def probes(self) -> int:
        return self.held

    def settlement(self) -> Settlement:
        return settlement_of(self.held, self.side)

    def _holds(self, settlement: Settlement) -> bool:
        return all(entry.end <= self.held and entry.name[:4] == self.side for entry in settlement.logs)

    async def state_of(self, settlement: Settlement) -> bytes | None:
        probes = sum(entry.end for entry in settlement.logs)
        return true_state(probes) if self._holds(settlement) else None

    async def settle(self, settlement: Settlement) -> bool:
        if not self._holds(settlement):
            return False
        self.settled.append(sum(entry.end for entry in settlement.logs))
        return True

    async def begin_from(self, settlement: Settlement, state: bytes) -> None:
        if len(state) % 4:
            raise ValueError(f"{len(state)} bytes are not a state of this model")
        self.began_from.append(state)
        self.held = sum(entry.end for entry in settlement.logs)
        self.side = settlement.logs[0].name[:4]

    async def prune(self, certified: CertifiedSnapshot) -> bool:
        self.forgotten.append(certified.snapshot.probes)
        return True


class FakeFetcher:
    """Serves every offered blob from any holder."""

    def __init__(self) -> None:
        self.blobs: dict[BlobRef, bytes] = {}
        self.requests: set[PeerId] = set()

    async def fetch(
        self, ref: BlobRef, holders: Sequence[PeerId], *, timeout_s: float, is_slow: bool
    ) -> bytes:
        self.requests.update(holders)
        await trio.lowlevel.checkpoint()
        if ref not in self.blobs or not holders:
            raise FetchFailed("no known holder")
        return self.blobs[ref]

    async def offer(self, data: bytes) -> BlobRef:
        ref, _ = await manifest_of(data)
        self.blobs[ref] = data
        return ref


def true_state(probes: int) -> bytes:
    return probes.to_bytes(8, "little")


def settlement_of(probes: int, side: bytes = b"true") -> Settlement:
    entry = SettledLog(author=A.peer, incarnation=7, number=1, end=probes, clock=probes, name=side * 8)
    return Settlement(logs=[entry])


class Harness:
    """The node under test, with helpers that deliver other members' votes to it."""

    def __init__(self, *, votes_needed: int = 2) -> None:
        self.registers = RegisterTable(signer=SELF, run=RUN, incarnation=1, limits=DEFAULT_LIMITS)
        self.reputation = PeerReputation()
        self.fetcher = FakeFetcher()
        self.store = BlobStore(MemoryDisk(), quota_bytes=1 << 24)
        self.keeper = FakeKeeper()
        self.holding = {voter.peer for voter in (SELF, A, B, C)}
        """Members that hold probes."""
        self.alive = [voter.peer for voter in (SELF, A, B, C)]
        swarm: Any = SimpleNamespace(
            local=SELF.peer,
            reputation=self.reputation,
            alive=lambda: self.alive,
            report=self.reputation.penalize,
        )
        self.snapshots = ProbeSnapshots(
            swarm,
            self.registers,
            store=self.store,
            fetcher=self.fetcher,  # type: ignore[arg-type]
            keeper=self.keeper,
            probe_holders=lambda: [peer for peer in self.alive if peer in self.holding],
            spec=OneByteSpec(snapshot_records=EVERY, snapshot_votes=votes_needed),
        )
        self._votes_made = 0

    async def snapshot(self, probes: int, state: bytes | None = None, side: bytes = b"true") -> ProbeSnapshot:
        """Return a fetchable snapshot, which has the true state unless ``state`` is given."""
        return ProbeSnapshot(
            probes=probes,
            settlement=await self.fetcher.offer(encode(settlement_of(probes, side))),
            state=await self.fetcher.offer(true_state(probes) if state is None else state),
        )

    def vote(
        self,
        voter: Identity,
        snapshot: ProbeSnapshot,
        certificate: BlobRef | None = None,
        run: bytes = RUN,
    ) -> bytes:
        """Return the encoded register of a vote."""
        self._votes_made += 1
        table = RegisterTable(signer=voter, run=run, incarnation=self._votes_made, limits=DEFAULT_LIMITS)
        return encode(
            table.publish("snapshot", SnapshotVote(snapshot=snapshot, certificate=certificate), 0.0)
        )

    def hear(self, packed: bytes) -> None:
        self.registers.offer(packed, trio.current_time())

    async def certificate(self, votes: list[bytes]) -> BlobRef:
        return await self.fetcher.offer(encode(Certificate(votes=votes)))

    async def poll_for(self, seconds: float) -> None:
        for _ in range(int(seconds)):
            await self.snapshots.poll()
            await trio.sleep(1)

    @property
    def relied_on(self) -> int:
        """The probe count of the snapshot that the node relies on."""
        return self.snapshots.certified.snapshot.probes if self.snapshots.certified else 0

    @property
    def untouched(self) -> bool:
        """True if the node's probes and state were not changed."""
        return not self.keeper.settled and not self.keeper.began_from and self.keeper.held == 250


async def test_enough_votes_certify_a_reproducible_snapshot(autojump_clock: object) -> None:
    node = Harness()
    true = await node.snapshot(200)
    node.hear(node.vote(A, true))
    await node.poll_for(2)
    assert node.snapshots.certified is not None, "our own vote is the second"
    assert node.keeper.settled == [200]
    assert not node.keeper.began_from
    assert len(node.snapshots.certified.certificate.votes) == 2


async def test_blobs_are_not_requested_from_dead_members(autojump_clock: object) -> None:
    node = Harness()
    snapshot = await node.snapshot(200)
    votes = [node.vote(voter, snapshot) for voter in (A, B)]
    certificate = await node.certificate(votes)
    for voter in (A, B):
        node.hear(node.vote(voter, snapshot, certificate))
    node.alive.remove(B.peer)
    await node.poll_for(30)
    assert node.relied_on == 200
    assert node.fetcher.requests == {A.peer}


async def test_node_stores_the_snapshot_that_it_relies_on(autojump_clock: object) -> None:
    """It does so even without having voted, because newcomers and its own next start need the blobs."""
    node = Harness()
    true = await node.snapshot(200)
    for voter in (A, B):
        node.hear(node.vote(voter, true))
    del node.fetcher.blobs[true.state]
    await node.poll_for(1)
    assert node.relied_on == 200
    assert await node.store.get(true.state) == true_state(200)
    assert node.store.statistics().bytes_pinned >= 8 + len(await node.store.get(true.settlement))


async def test_obsolete_snapshots_are_released(autojump_clock: object) -> None:
    """Each is as large as the model. Solo votes and earlier snapshots are obsolete once the swarm's is adopted."""
    node = Harness()
    all_members = node.alive
    for absence in range(1, 4):
        node.alive = [SELF.peer]
        node.keeper.held += 2 * EVERY
        await node.poll_for(2 * BATCH_WAIT_S)
        own = node.registers.body_of(SELF.peer, "snapshot", SnapshotVote)
        assert own is not None
        assert own.snapshot.probes == node.keeper.held
        node.alive = all_members
        theirs = await node.snapshot(1000 * absence)
        for voter in (A, B):
            node.hear(node.vote(voter, theirs))
        await node.poll_for(2 * BATCH_WAIT_S)
        assert node.relied_on == 1000 * absence
        assert pinned_snapshots(node) == {f"records/{node.relied_on}"}
    node.alive = [SELF.peer]
    node.keeper.held += 2 * EVERY
    await node.poll_for(2 * BATCH_WAIT_S)
    assert pinned_snapshots(node) == {"records/3000", "records/3200"}, "the base and the latest vote"


async def test_full_store_is_reported_as_a_problem(autojump_clock: object) -> None:
    node = Harness()
    node.alive = [SELF.peer]
    node.store._quota_bytes = 4
    await node.poll_for(2)
    assert "cannot save the snapshot" in node.snapshots.problem
    assert "disk_bytes_max in config.toml" in node.snapshots.problem
    node.store._quota_bytes = 1 << 24
    await node.poll_for(2)
    assert node.snapshots.problem == ""


def pinned_snapshots(node: Harness) -> set[str]:
    return {owner for owner in node.store.owners() if owner.startswith("records/")}


async def test_repeated_vote_counts_once(autojump_clock: object) -> None:
    node = Harness(votes_needed=3)
    true = await node.snapshot(200)
    node.hear(node.vote(A, true))
    node.hear(node.vote(A, true))
    twice = [node.vote(A, true) for _ in range(3)]
    node.hear(node.vote(A, true, await node.certificate(twice)))
    await node.poll_for(5)
    assert node.relied_on == 0
    assert node.reputation.refusals["false-snapshot"] == 1
    assert node.reputation.score(A.peer) < 100
    node.hear(node.vote(B, true))
    await node.poll_for(2)
    assert node.relied_on == 200


@pytest.mark.parametrize("probes", [200, 5000])
async def test_votes_of_strangers_certify_nothing(autojump_clock: object, probes: int) -> None:
    """Keys are free, so Sybils must not be able to replace the node's probes or weights."""
    node = Harness()
    false = await node.snapshot(probes, b"evil" * 2)
    votes = [node.vote(voter, false) for voter in (STRANGER, ACCOMPLICE)]
    ref = await node.certificate(votes)
    for voter in (STRANGER, ACCOMPLICE):
        node.hear(node.vote(voter, false, ref))
    node.alive = sorted({*node.alive, STRANGER.peer, ACCOMPLICE.peer})
    await node.poll_for(3 * BATCH_WAIT_S)
    assert node.untouched
    assert node.snapshots.certified is None or node.snapshots.certified.snapshot != false
    assert node.reputation.refusals["unvouched"] >= 1
    problems = [node.reputation.last_problem(voter.peer) for voter in (STRANGER, ACCOMPLICE)]
    assert any(problem.startswith("unvouched") for problem in problems)


async def test_less_than_a_third_of_members_cannot_certify(autojump_clock: object) -> None:
    """Two of nine members invent probes and vote for a state for them."""
    node = Harness()
    crowd = [PeerId(f"12D3KooW{letter * 44}") for letter in "DEFGH"]
    node.holding |= set(crowd)
    node.alive = sorted({*node.alive, *crowd})
    false = await node.snapshot(10**6, b"evil" * 2)
    for voter in (A, B):
        node.hear(node.vote(voter, false))
    await node.poll_for(3 * BATCH_WAIT_S)
    assert node.untouched
    assert node.relied_on != 10**6
    node.hear(node.vote(C, false))
    await node.poll_for(3 * BATCH_WAIT_S)
    assert node.keeper.began_from == [b"evil" * 2], "a third of the live members is trusted"


@pytest.mark.parametrize("known", [[A], []])
async def test_isolated_node_switches_to_the_snapshot_of_the_majority(
    autojump_clock: object, known: list[Identity]
) -> None:
    """It has its own probes, and the others have pruned their batches, so it cannot reproduce their snapshot."""
    node = Harness(votes_needed=3)
    node.holding = {voter.peer for voter in (SELF, *known)}
    later = await node.snapshot(900)
    for voter in (A, B, C):
        node.hear(node.vote(voter, later))
    await node.poll_for(2 * BATCH_WAIT_S)
    assert node.relied_on == 900


async def test_small_side_switches_to_an_earlier_snapshot_of_two_thirds(
    autojump_clock: object,
) -> None:
    """It made more probes during the network partition, but the other members would never adopt its snapshot."""
    node = Harness()
    ours = await node.snapshot(200)
    node.hear(node.vote(A, ours))
    node.alive = sorted([SELF.peer, A.peer])
    await node.poll_for(2)
    assert node.relied_on == 200
    node.alive = sorted(voter.peer for voter in IDENTITIES[:6])
    node.holding |= set(node.alive)
    theirs = await node.snapshot(100, side=b"rite")
    votes = [node.vote(voter, theirs) for voter in (B, C)]
    ref = await node.certificate(votes)
    for voter in (B, C, STRANGER, ACCOMPLICE):
        node.hear(node.vote(voter, theirs, ref))
    await node.poll_for(4 * BATCH_WAIT_S)
    assert node.relied_on == 200, "four of six are not more than two thirds"
    node.holding.discard(A.peer)
    await node.poll_for(OUTVOTED_S - 5)
    assert node.relied_on == 200, "they may be a little behind"
    await node.poll_for(5 + 2 * BATCH_WAIT_S)
    assert node.relied_on == 100


async def test_irreproducible_snapshot_is_refused_despite_its_votes(autojump_clock: object) -> None:
    node = Harness()
    false = await node.snapshot(200, b"evil" * 2)
    for voter in (A, B, C):
        node.hear(node.vote(voter, false))
    await node.poll_for(BATCH_WAIT_S)
    assert node.untouched
    assert node.relied_on == 0
    assert node.reputation.refusals["false-snapshot"] >= 3
    assert all(node.reputation.score(voter.peer) < 100 for voter in (A, B, C))


async def test_tie_between_snapshots_is_broken_deterministically(autojump_clock: object) -> None:
    """Both are certified, each by the members that hold one side of a fork."""
    for first, second in ((0, 1), (1, 0)):
        node = Harness()
        node.keeper.held = 150
        both = [await node.snapshot(200, side=side) for side in (b"left", b"rite")]
        for turn in (first, second):
            for voter in (A, B):
                node.hear(node.vote(voter, both[turn]))
            await node.poll_for(2 * BATCH_WAIT_S)
        assert node.snapshots.certified is not None
        assert node.snapshots.certified.snapshot == max(both, key=encode)


async def test_lagging_member_adopts_a_snapshot_that_a_third_voted_for(autojump_clock: object) -> None:
    node = Harness()
    later = await node.snapshot(900)
    for voter in (A, B):
        node.hear(node.vote(voter, later))
    await node.poll_for(BATCH_WAIT_S - 2)
    assert node.untouched, "the batches may be on their way"
    await node.poll_for(5)
    assert node.keeper.began_from == [true_state(900)]
    assert node.relied_on == 900


async def test_newcomer_takes_votes_at_face_value(autojump_clock: object) -> None:
    node = Harness()
    node.keeper.held, node.holding = 0, set()
    offered = await node.snapshot(900)
    node.hear(node.vote(A, offered))
    await node.poll_for(2 * BATCH_WAIT_S)
    assert node.relied_on == 0
    node.hear(node.vote(B, offered))
    await node.poll_for(2)
    assert node.relied_on == 900


@pytest.mark.parametrize("lie", ["size", "state", "settlement", "another sum", "unsorted"])
async def test_invalid_snapshot_blobs_change_nothing(autojump_clock: object, lie: str) -> None:
    """The fetcher verifies blobs against their hashes, but their contents may still be invalid."""
    node = Harness()
    node.keeper.held, node.holding = 0, set()
    offered = await node.snapshot(900)
    match lie:
        case "size":
            offered = await node.snapshot(900, b"odd")
        case "state":
            del node.fetcher.blobs[offered.state]
        case "settlement":
            garbage = await node.fetcher.offer(b"no settlement at all")
            offered = ProbeSnapshot(probes=900, settlement=garbage, state=offered.state)
        case "another sum":
            offered = ProbeSnapshot(probes=901, settlement=offered.settlement, state=offered.state)
        case "unsorted":
            entry = settlement_of(450).logs[0]
            twice = await node.fetcher.offer(encode(Settlement(logs=[entry, entry])))
            offered = ProbeSnapshot(probes=900, settlement=twice, state=offered.state)
    for voter in (A, B):
        node.hear(node.vote(voter, offered))
    await node.poll_for(2 * BATCH_WAIT_S)
    assert node.keeper.held == 0
    assert not node.keeper.began_from
    assert node.relied_on == 0


async def test_votes_from_another_run_are_rejected(autojump_clock: object) -> None:
    node = Harness()
    node.keeper.held, node.holding = 0, set()
    offered = await node.snapshot(900)
    foreign = [node.vote(voter, offered, run=OTHER_RUN) for voter in (A, B)]
    for packed in foreign:
        assert node.registers.offer(packed, 0.0).blames_sender
    node.hear(node.vote(C, await node.snapshot(100), await node.certificate(foreign)))
    await node.poll_for(2 * BATCH_WAIT_S)
    assert node.relied_on == 0
    assert node.reputation.refusals["false-snapshot"] == 1
    assert node.reputation.last_problem(C.peer).startswith("false-snapshot")


async def test_certificate_outlives_its_votes(autojump_clock: object) -> None:
    node = Harness()
    earlier, later = await node.snapshot(200), await node.snapshot(300, b"not yet.")
    node.keeper.held = 150
    ref = await node.certificate([node.vote(voter, earlier) for voter in (A, B)])
    for voter in (A, B, C):
        node.hear(node.vote(voter, replace_state(later, voter), ref))
    await node.poll_for(2 * BATCH_WAIT_S)
    assert node.relied_on == 200


def replace_state(snapshot: ProbeSnapshot, voter: Identity) -> ProbeSnapshot:
    """Return a variant of ``snapshot`` that differs for each voter."""
    return ProbeSnapshot(
        probes=snapshot.probes,
        settlement=snapshot.settlement,
        state=BlobRef(root=voter.peer.encode()[-32:], size=8),
    )


async def test_vote_for_a_far_future_snapshot_does_not_block_proposals(autojump_clock: object) -> None:
    node = Harness()
    far = ProbeSnapshot(
        probes=2**53, settlement=BlobRef(root=bytes(32), size=9), state=BlobRef(root=bytes(32), size=9)
    )
    node.hear(node.vote(STRANGER, far))
    await node.poll_for(4 * TURN_S)
    own = node.registers.body_of(SELF.peer, "snapshot", SnapshotVote)
    assert own is not None
    assert own.snapshot.probes == 250


async def test_unavailable_proposal_only_delays_this_nodes_own(autojump_clock: object) -> None:
    node = Harness()
    unavailable = ProbeSnapshot(
        probes=200, settlement=BlobRef(root=bytes(32), size=9), state=BlobRef(root=bytes(32), size=9)
    )
    node.hear(node.vote(A, unavailable))
    await node.poll_for(BATCH_WAIT_S - 2)
    assert node.registers.get(SELF.peer, "snapshot") is None
    await node.poll_for(4 * TURN_S)
    assert node.registers.get(SELF.peer, "snapshot") is not None


async def test_candidate_snapshots_are_bounded(autojump_clock: object) -> None:
    """A newcomer is the worst case, because it cannot judge which votes matter."""
    node = Harness(votes_needed=1)
    node.keeper.held, node.holding = 0, set()
    unavailable = BlobRef(root=bytes(32), size=9)
    for probes in range(1, 3 * CANDIDATES_MAX):
        node.hear(node.vote(A, ProbeSnapshot(probes=probes, settlement=unavailable, state=unavailable)))
        await node.snapshots.poll()
    assert len(node.snapshots._votes._candidates) == CANDIDATES_MAX


async def test_votes_of_banned_members_are_ignored(autojump_clock: object) -> None:
    node = Harness()
    later = await node.snapshot(900)
    for voter in (A, B):
        node.hear(node.vote(voter, later))
    while not node.reputation.is_banned(B.peer):
        node.reputation.penalize(B.peer, "hash")
    await node.poll_for(2 * BATCH_WAIT_S)
    assert node.untouched
