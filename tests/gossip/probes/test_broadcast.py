"""Every batch reaches every member once over the simulated network, despite disconnects, crashes and liars."""

import contextlib
import random
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest
import trio

from gossamer.common.errors import StreamBroken
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.messages import GossipMessage
from gossamer.gossip.probes import broadcast
from gossamer.gossip.probes.anti_entropy import UNSERVED_MAX
from gossamer.gossip.probes.batches import LogRules, log_name, make_batch
from gossamer.gossip.probes.broadcast import QUIET_S, LogBroadcast
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.gossip.probes.messages import (
    LOG_PROTOCOL,
    LOG_SYNC_PROTOCOL,
    LOGS_MAX,
    Batches,
    Heads,
    Prune,
    Push,
    WantBatches,
    WantHeads,
)
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.connection import FrameType
from gossamer.netsim.world.links import LinkModel
from gossamer.netsim.world.network import SimHost, SimNetwork, open_sim_network
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerId
from tests.conftest import LogEntries
from tests.gossip.world import IDENTITIES, OTHER_RUN, RUN, swarm_of

RULES = LogRules(probes_max=64, allowance=10_000, reach=10_000)


class Member:
    """One node's logs and their broadcast."""

    def __init__(
        self, identity: Identity, host: SimHost, seed: int, rules: LogRules = RULES, is_slow: bool = False
    ) -> None:
        self.identity = identity
        self.host = host
        self.logs = ProbeLogs(run=RUN, signer=identity, rules=rules)
        self.reputation = PeerReputation()
        swarm = swarm_of(host, identity, reputation=self.reputation, rng=random.Random(seed))
        self.broadcast = LogBroadcast(swarm, self.logs, changed=lambda: None, is_slow=is_slow)
        self.name: bytes | None = None

    def batch(self, probes: bytes = b"\1\2\3", incarnation: int = 1) -> bytes:
        """Sign the next batch of this member's log without adding it."""
        last = self.logs.last(self.name) if self.name is not None else None
        return make_batch(RUN, self.identity, last, incarnation, self.logs.probes, probes)

    def write(self, probes: bytes = b"\1\2\3") -> None:
        """Make a batch and push it."""
        self.broadcast.publish(self.batch(probes))
        self.name = next(batch.log for batch in self.logs.counting() if batch.author == self.identity.peer)


@contextlib.asynccontextmanager
async def swarm(
    count: int, rules: LogRules = RULES, *, is_slow: bool = False
) -> AsyncIterator[tuple[SimNetwork, list[Member]]]:
    async with (
        open_sim_network(random.Random(1), limits=DEFAULT_LIMITS) as network,
        trio.open_nursery() as nursery,
        contextlib.AsyncExitStack() as stack,
    ):
        members = []
        for number, identity in enumerate(IDENTITIES[:count]):
            host = await stack.enter_async_context(network.open_host(identity.peer))
            members.append(Member(identity, host, number, rules, is_slow))
            nursery.start_soon(members[-1].broadcast.run)
        yield network, members
        nursery.cancel_scope.cancel()


async def connect_all(members: list[Member]) -> None:
    for number, member in enumerate(members):
        for other in members[:number]:
            await member.host.connect(other.host.local)


async def agree(members: list[Member], *, within_s: float) -> None:
    with trio.fail_after(within_s):
        while len({member.logs.digest() for member in members}) > 1:
            await trio.sleep(0.02)


def exchange_digests(members: list[Member]) -> None:
    """Deliver every member's digest to all others, as heartbeats would."""
    for member in members:
        for other in members:
            if other is not member:
                member.broadcast.heard_digest(other.identity.peer, other.logs.digest())


async def test_batches_arrive_once_after_the_tree_has_formed(autojump_clock: object) -> None:
    """The first batch of a log builds its tree. After that, no member receives a duplicate."""
    async with swarm(4) as (_, members):
        await connect_all(members)
        for member in members:
            member.write()
            await trio.sleep(1)
        await agree(members, within_s=1)
        before = sum(member.broadcast.duplicates for member in members)
        for _ in range(20):
            for member in members:
                member.write()
                await trio.sleep(0.5)
        await agree(members, within_s=1)
        assert sum(member.broadcast.duplicates for member in members) == before
        assert members[0].logs.probes == 4 * 21 * 3


async def test_author_prunes_echoes_of_its_own_log(autojump_clock: object) -> None:
    """If the direct link is slow, a neighbor gets a batch from a third peer first and pushes it back to its author."""
    async with swarm(3) as (network, (writer, between, reader)):
        for source, target in [(writer, reader), (reader, writer)]:
            network.set_link(source.identity.peer, target.identity.peer, LinkModel(latency_s=0.2))
        await connect_all([writer, between, reader])
        for _ in range(20):
            writer.write()
            await trio.sleep(1)
        assert reader.broadcast.duplicates <= 1
        assert writer.broadcast.duplicates <= 1


async def test_tree_is_repaired_after_a_disconnect(autojump_clock: object) -> None:
    """In a ring each log arrives from one side. After a cut on that side, it arrives from the other."""
    async with swarm(5) as (_, members):
        for left, right in zip(members, [*members[1:], members[0]], strict=True):
            await left.host.connect(right.host.local)
        for _ in range(3):
            for member in members:
                member.write()
                await trio.sleep(0.5)
        await agree(members, within_s=2)
        await members[0].host.disconnect(members[1].identity.peer, "cut")
        await trio.sleep(1)
        for _ in range(3):
            for member in members:
                member.write()
                await trio.sleep(0.5)
        await agree(members, within_s=2)
        assert members[0].logs.probes == 5 * 6 * 3


async def test_a_newcomer_gets_everything_from_one_neighbour(autojump_clock: object) -> None:
    async with swarm(4) as (_, members):
        await connect_all(members[:3])
        for _ in range(50):
            for member in members[:3]:
                member.write()
        await agree(members[:3], within_s=5)
        await members[3].host.connect(members[0].host.local)
        await agree(members, within_s=5)
        members[1].write()
        await agree(members, within_s=2)


async def test_two_halves_converge_after_reconnecting(autojump_clock: object) -> None:
    """The halves share a single connection, and the other members learn through its two ends."""
    async with swarm(6) as (_, members):
        for half in (members[:3], members[3:]):
            await connect_all(half)
            for _ in range(10):
                for member in half:
                    member.write()
        await members[2].host.connect(members[3].host.local)
        await agree(members, within_s=5)
        assert members[5].logs.probes == 6 * 10 * 3


async def test_lost_batch_is_detected_by_its_successor(autojump_clock: object) -> None:
    async with swarm(2) as (_, (writer, reader)):
        await connect_all([writer, reader])
        writer.write()
        await agree([writer, reader], within_s=1)
        writer.logs.offer(writer.batch(b"\7"))  # held, and never pushed
        await trio.sleep(5)
        assert reader.logs.digest() != writer.logs.digest()
        writer.write()
        await agree([writer, reader], within_s=2)


async def test_repeated_unknown_digest_triggers_a_sync(autojump_clock: object) -> None:
    async with swarm(2) as (_, (writer, reader)):
        await connect_all([writer, reader])
        writer.write()
        await agree([writer, reader], within_s=1)
        writer.logs.offer(writer.batch(b"\7"))
        for _ in range(2):
            assert reader.logs.digest() != writer.logs.digest()
            reader.broadcast.heard_digest(writer.identity.peer, writer.logs.digest())
            await trio.sleep(1)
        assert reader.logs.digest() == writer.logs.digest()


async def test_single_unknown_digest_triggers_a_sync_when_quiet(autojump_clock: object) -> None:
    """With no batch in flight, an unknown vector must contain something that is missing here."""
    async with swarm(2) as (_, (writer, reader)):
        await connect_all([writer, reader])
        writer.write()
        await agree([writer, reader], within_s=1)
        writer.logs.offer(writer.batch(b"\7"))
        reader.broadcast.heard_digest(writer.identity.peer, writer.logs.digest())
        await agree([writer, reader], within_s=QUIET_S + 1)


async def test_single_unknown_digest_is_ignored_while_batches_arrive(autojump_clock: object) -> None:
    async with swarm(2) as (_, (writer, reader)):
        await connect_all([writer, reader])
        writer.write()
        await agree([writer, reader], within_s=1)
        sync = reader.broadcast.sync
        sync.synced = trio.Event()
        sync.sync_with = sync_with = AsyncMock(wraps=sync.sync_with)
        reader.broadcast.heard_digest(writer.identity.peer, bytes(32))
        for _ in range(20):
            writer.write()
            await trio.sleep(QUIET_S / 2)
        sync_with.assert_not_awaited()
        await trio.sleep(QUIET_S)
        sync_with.assert_awaited_once()
        assert sync.synced.is_set()


async def test_failed_push_triggers_a_sync(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """No heartbeat or later batch reveals the loss."""
    broken = []

    async def break_once(stream: FlowStream, message: GossipMessage) -> None:
        if not broken and isinstance(message, Push):
            broken.append(message)
            raise StreamBroken("the stream broke")
        await send_message(stream, message)

    async with swarm(2) as (_, (writer, reader)):
        await connect_all([writer, reader])
        await trio.sleep(1)
        monkeypatch.setattr(broadcast, "send_message", break_once)
        writer.write()
        await agree([writer, reader], within_s=3)
        assert broken
        assert reader.logs.probes == 3


async def test_peer_without_the_protocol_is_retried_with_backoff(
    autojump_clock: object,
) -> None:
    frames: list[FrameType] = []

    class Trace:
        def delivered(self, at_s: float, source: int, target: int, kind: FrameType, *_: object) -> None:
            frames.append(kind)

    async with (
        swarm(1) as (network, (writer,)),
        network.open_host(IDENTITIES[1].peer) as deaf,
        trio.open_nursery() as nursery,
    ):
        await writer.host.connect(deaf.local)
        await trio.sleep(1)  # Let the initial sync pass.
        network.trace = Trace()
        for _ in range(5):
            writer.write()
            await trio.sleep(60)
        assert 5 < frames.count(FrameType.OPEN) < 15
        assert FrameType.DATA not in frames, "no data is sent to a peer that refuses the stream"
        network.trace = None
        late = Member(IDENTITIES[1], deaf, 1)
        nursery.start_soon(late.broadcast.run)
        await agree([writer, late], within_s=61)
        nursery.cancel_scope.cancel()


async def test_fork_proof_is_broadcast_and_its_author_banned(autojump_clock: object) -> None:
    """Members that received different histories discover the fork when they compare version vectors."""
    async with swarm(5) as (_, members):
        await connect_all(members)
        liar, *others = members
        for member in members:
            member.write()
        await agree(members, within_s=2)
        await trio.sleep(1)  # every log has its tree
        one, other = liar.batch(b"\5"), liar.batch(b"\6")
        for packed, recipients in ((one, others[:2]), (other, others[2:])):
            for member in recipients:
                stream = await liar.host.open_stream(member.identity.peer, LOG_PROTOCOL)
                await send_message(stream, Push(batches=[packed]))
        await trio.sleep(1)
        assert len({member.logs.digest() for member in others}) == 2
        for _ in range(2):
            exchange_digests(others)
            await trio.sleep(1)
        await agree(others, within_s=1)
        assert [head.forked for head in others[0].logs.heads()].count(True) == 1
        assert all(member.reputation.is_banned(liar.identity.peer) for member in others)
        assert others[0].logs.probes == 5 * 3


async def test_small_replies_find_a_fork_far_back_on_a_slow_link(autojump_clock: object) -> None:
    rules = LogRules(probes_max=4096, allowance=1 << 30, reach=1 << 30)
    async with swarm(2, rules, is_slow=True) as (network, members):
        for side, member in enumerate(members):
            network.set_bandwidth(member.identity.peer, up_bytes_per_s=2500, down_bytes_per_s=2500)
            last = None
            for number in range(22):
                probes = bytes([side * (number >= 12)]) * 4096
                member.logs.offer(packed := make_batch(RUN, IDENTITIES[3], last, 1, 0, probes))
                last = member.logs.held(packed)
        await connect_all(members)
        await agree(members, within_s=120)
        assert [(head.number, head.forked) for head in members[0].logs.heads()] == [(12, True)]


async def test_sender_of_invalid_batches_is_banned(autojump_clock: object) -> None:
    async with swarm(2) as (_, (liar, honest)):
        await connect_all([liar, honest])
        forged = make_batch(OTHER_RUN, liar.identity, None, 1, 0, b"\1")
        stream = await liar.host.open_stream(honest.identity.peer, LOG_PROTOCOL)
        await send_message(stream, Push(batches=[forged] * 3))
        await trio.sleep(1)
        assert honest.reputation.refusals["signature"] == 3
        assert honest.logs.probes == 0
        assert honest.reputation.is_banned(liar.identity.peer)


async def test_invented_version_vector_causes_one_request(autojump_clock: object) -> None:
    """The node asks once for the invented log, receives nothing, and does not loop."""
    async with (
        open_sim_network(random.Random(1), limits=DEFAULT_LIMITS) as network,
        network.open_host(IDENTITIES[0].peer) as host,
        network.open_host(IDENTITIES[1].peer) as liar,
        trio.open_nursery() as nursery,
    ):
        honest = Member(IDENTITIES[0], host, 0)
        asked = []

        async def answer(_peer: PeerId, stream: FlowStream) -> None:
            asked.append(await receive_message(stream, WantHeads | WantBatches, bytes_max=1 << 20))
            if isinstance(asked[-1], WantHeads):
                row = bytes(16) + (10**6).to_bytes(8, "big") + bytes([7]) * 32 + b"\0"
                await send_message(stream, Heads(rows=row))
            else:
                await send_message(stream, Batches(batches=[]))

        liar.serve(LOG_SYNC_PROTOCOL, answer)
        nursery.start_soon(honest.broadcast.run)
        await liar.connect(host.local)
        await trio.sleep(60)
        assert [type(request) for request in asked] == [WantHeads, WantBatches]
        assert honest.logs.probes == 0
        nursery.cancel_scope.cancel()


async def test_truncated_log_names_are_malformed(autojump_clock: object) -> None:
    async with swarm(2) as (_, (liar, honest)):
        await connect_all([liar, honest])
        stream = await liar.host.open_stream(honest.identity.peer, LOG_PROTOCOL)
        await send_message(stream, Prune(logs=bytes(17)))
        await trio.sleep(1)
        assert honest.reputation.refusals["malformed"] == 1


# --- peers that lie, flood or stall -------------------------------------------------------------------------


async def push(liar: Member, honest: Member, batches: list[bytes], times: int = 1) -> None:
    stream = await liar.host.open_stream(honest.identity.peer, LOG_PROTOCOL)
    for _ in range(times):
        await send_message(stream, Push(batches=batches))
    await trio.sleep(1)


async def test_persistent_replay_gets_the_sender_banned(autojump_clock: object) -> None:
    async with swarm(3) as (_, (writer, replayer, honest)):
        await connect_all([writer, replayer, honest])
        for _ in range(5):
            writer.write()
        await trio.sleep(1)
        before = honest.logs.digest()
        old = next(honest.logs.batches()).packed
        await push(replayer, honest, [old] * 100)
        assert honest.broadcast.duplicates >= 100
        assert honest.reputation.score(replayer.identity.peer) == 100, "this many may cross a Prune in flight"
        await push(replayer, honest, [old] * 100, times=4)
        assert honest.reputation.refusals["replay"] > 0
        assert honest.reputation.is_banned(replayer.identity.peer)
        assert not honest.reputation.is_banned(writer.identity.peer)
        assert honest.logs.digest() == before


async def test_reordered_and_duplicated_batches_converge(autojump_clock: object) -> None:
    async with swarm(3) as (_, (writer, messenger, honest)):
        await messenger.host.connect(honest.host.local)
        for _ in range(12):
            writer.write()
        batches = [batch.packed for batch in writer.logs.batches()]
        await push(messenger, honest, [*reversed(batches), *batches, *reversed(batches)])
        assert honest.logs.digest() == writer.logs.digest()
        assert honest.logs.probes == writer.logs.probes
        assert not honest.reputation.refusals


@pytest.mark.parametrize("fault", ["malformed", "oversized", "clock-fell", "flood", "signature"])
async def test_each_fault_is_refused_counted_and_logged(
    autojump_clock: object, fault: str, log_entries: LogEntries
) -> None:
    """The batch is not stored, and a few such batches get the sender banned."""
    async with swarm(3, LogRules(probes_max=64, allowance=54)) as (_, (writer, liar, honest)):
        await connect_all([writer, liar, honest])
        writer.broadcast.publish(make_batch(RUN, writer.identity, None, 1, 9, b"\1\2\3\4"))
        writer.name = log_name(RUN, writer.identity.peer, 1)
        await agree([writer, liar, honest], within_s=1)
        last = writer.logs.last(writer.name)
        signer = writer.identity
        bad = {
            "malformed": b"no batch",
            "oversized": make_batch(RUN, signer, last, 1, 9, b"\1" * 65),
            "clock-fell": make_batch(RUN, signer, last, 1, 8, b"\1"),
            "flood": make_batch(RUN, signer, last, 1, 9, b"\1" * 60),
            "signature": make_batch(RUN, liar.identity, last, 1, 9, b"\1"),
        }[fault]
        before = honest.logs.digest(), honest.logs.probes
        await push(liar, honest, [bad])
        assert (honest.logs.digest(), honest.logs.probes) == before
        assert honest.reputation.refusals[fault] == 1
        assert honest.reputation.last_problem(liar.identity.peer).startswith(fault)
        assert ("refused", liar.identity.peer, fault) in [
            (entry["event"], entry.get("peer"), entry.get("reason")) for entry in log_entries
        ]
        await push(liar, honest, [bad] * 4)
        assert honest.reputation.is_banned(liar.identity.peer)
        assert not honest.reputation.is_banned(writer.identity.peer)


@contextlib.asynccontextmanager
async def answered_by(answer: object) -> AsyncIterator[tuple[Member, SimHost]]:
    """Yield an honest member, connected to a host that handles its sync requests with ``answer``."""
    async with (
        open_sim_network(random.Random(1), limits=DEFAULT_LIMITS) as network,
        network.open_host(IDENTITIES[0].peer) as host,
        network.open_host(IDENTITIES[1].peer) as liar,
        trio.open_nursery() as nursery,
    ):
        honest = Member(IDENTITIES[0], host, 0)
        liar.serve(LOG_SYNC_PROTOCOL, answer)  # type: ignore[arg-type]
        nursery.start_soon(honest.broadcast.run)
        await liar.connect(host.local)
        yield honest, liar
        nursery.cancel_scope.cancel()


def rows(count: int) -> bytes:
    """Return a version vector of logs that do not exist."""
    return b"".join(
        number.to_bytes(16, "big") + (10**6).to_bytes(8, "big") + bytes([7]) * 32 + b"\0"
        for number in range(count)
    )


async def test_sync_stops_early_if_advertised_logs_are_not_served(autojump_clock: object) -> None:
    asked = []

    async def answer(_peer: PeerId, stream: FlowStream) -> None:
        asked.append(await receive_message(stream, WantHeads | WantBatches, bytes_max=1 << 20))
        wants_batches = isinstance(asked[-1], WantBatches)
        await send_message(stream, Batches(batches=[]) if wants_batches else Heads(rows=rows(LOGS_MAX)))

    async with answered_by(answer) as (honest, liar):
        await trio.sleep(600)
        assert len(asked) < 2 * UNSERVED_MAX
        assert honest.reputation.refusals["not-served"] == 1
        assert honest.reputation.last_problem(liar.local.peer).startswith("not-served")
        assert honest.logs.probes == 0


async def test_peer_that_serves_invalid_batches_is_banned(autojump_clock: object) -> None:
    """The reply holds a batch of another run instead of the requested one."""
    other = make_batch(OTHER_RUN, IDENTITIES[2], None, 1, 0, b"\1")

    async def answer(_peer: PeerId, stream: FlowStream) -> None:
        request = await receive_message(stream, WantHeads | WantBatches, bytes_max=1 << 20)
        wants_batches = isinstance(request, WantBatches)
        await send_message(stream, Batches(batches=[other]) if wants_batches else Heads(rows=rows(50)))

    async with answered_by(answer) as (honest, liar):
        await trio.sleep(60)
        assert honest.reputation.refusals["signature"] == 3, "the sync ends with the ban"
        assert honest.reputation.is_banned(liar.local.peer)
        assert honest.logs.probes == 0


async def test_stalled_reply_times_out_and_is_penalized(
    autojump_clock: object,
) -> None:
    async def answer(_peer: PeerId, stream: FlowStream) -> None:
        await receive_message(stream, WantHeads | WantBatches, bytes_max=1 << 20)
        await stream.send_all((1000).to_bytes(4, "big") + b"half of it")
        await trio.sleep_forever()

    async with answered_by(answer) as (honest, liar):
        await trio.sleep(DEFAULT_LIMITS.call_timeout_s + 5)
        assert not honest.broadcast.sync.synced.is_set()
        assert honest.reputation.refusals["stall"] == 1
        assert honest.reputation.last_problem(liar.local.peer).startswith("stall")
        assert liar.traffic().streams_open <= 2


async def test_logs_beyond_the_limit_are_refused_and_counted(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.gossip.probes.logs.LOGS_MAX", 3)
    async with swarm(2) as (_, (liar, honest)):
        await connect_all([liar, honest])
        batches = [make_batch(RUN, identity, None, 1, 0, b"\1") for identity in IDENTITIES[1:6]]
        await push(liar, honest, batches)
        assert len(honest.logs.heads()) == 3
        assert honest.reputation.refusals["table-full"] == 2
        assert not honest.reputation.is_banned(liar.identity.peer)
