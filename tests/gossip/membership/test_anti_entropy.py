"""Anti-entropy on the simulated network: changes spread, network partitions heal, and hostile peers do no harm."""

import contextlib
import itertools
import random

import msgspec
import pytest
import trio

from gossamer.common.cbor import encode
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.gossip.membership.anti_entropy import AntiEntropy
from gossamer.gossip.membership.envelopes import decode_envelope
from gossamer.gossip.membership.messages import SYNC_PROTOCOL, Registers, Swap, Versions
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.network import open_sim_network
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.streams.frames import receive_message, send_message
from tests.gossip.world import IDENTITIES, OTHER_RUN, RUN, heartbeat, swarm_of


class Member:
    """One node's register table and its anti-entropy service."""

    def __init__(self, identity, host, limits, seed):
        self.peer = identity.peer
        self.host = host
        self.table = RegisterTable(signer=identity, run=RUN, incarnation=1, limits=limits)
        self.reputation = PeerReputation()
        self.swarm = swarm_of(
            host, identity, reputation=self.reputation, limits=limits, rng=random.Random(seed)
        )
        self.sync = AntiEntropy(self.swarm, self.table)

    async def settled(self, others):
        """Wait up to a virtual minute until this table equals all others."""
        with trio.fail_after(60):
            while any(other.table.versions() != self.table.versions() for other in others):
                await trio.sleep(0.02)


@contextlib.asynccontextmanager
async def swarm(count, *, connected=True, limits=DEFAULT_LIMITS, identities=IDENTITIES):
    async with (
        open_sim_network(random.Random(1), limits=limits) as network,
        trio.open_nursery() as nursery,
        contextlib.AsyncExitStack() as stack,
    ):
        members = []
        for number, identity in enumerate(identities[:count]):
            host = await stack.enter_async_context(network.open_host(identity.peer))
            members.append(Member(identity, host, limits, number))
            nursery.start_soon(members[-1].sync.run)
        if connected:
            await connect_all(members)
        yield network, members
        nursery.cancel_scope.cancel()


async def connect_all(members):
    for number, member in enumerate(members):
        for other in members[:number]:
            await member.host.connect(other.host.local)


@pytest.mark.parametrize(("count", "typical_s", "longest_s"), [(2, 0.3, 0.5), (4, 0.3, 0.5), (6, 1.5, 3.5)])
async def test_change_spreads_fast_in_a_small_swarm(autojump_clock, count, typical_s, longest_s):
    # With up to 4 members, the author syncs with all of them at once. Periodic syncs reach any others.
    async with swarm(count) as (_, members):
        for member in members:
            member.table.publish("heartbeat", heartbeat(), 0.0)
        await members[0].settled(members)
        times = []
        for round_number in range(20):
            await trio.sleep(1.5)
            began_s = trio.current_time()
            news = heartbeat(head=bytes([1 + round_number]) * 32)
            members[round_number % count].table.publish("heartbeat", news, 0.0)
            await members[0].settled(members)
            times.append(trio.current_time() - began_s)
    assert max(times) < longest_s
    assert sorted(times)[10] < typical_s


async def test_only_important_heartbeat_changes_trigger_an_early_sync(autojump_clock):
    async with swarm(2) as (_, (left, right)):
        left.table.publish("heartbeat", heartbeat(), 0.0)
        await left.settled([right])
        await trio.sleep(5)
        rounds = left.sync.syncs + right.sync.syncs
        for step in range(100):
            left.table.publish("heartbeat", heartbeat(step=step), 0.0)
            await trio.sleep(0.05)
        assert left.sync.syncs + right.sync.syncs - rounds <= 2 * 5 / 0.8 + 1
        # A member that starts training is urgent, because merges wait only for members that train.
        for news in (heartbeat(steps_per_s=2.0), heartbeat(leaving=True)):
            left.table.publish("heartbeat", news, 0.0)
            began_s = trio.current_time()
            await left.settled([right])
            assert trio.current_time() - began_s < 0.5


async def test_chain_topology_converges(autojump_clock):
    async with swarm(6, connected=False) as (_, members):
        for left, right in itertools.pairwise(members):
            await left.host.connect(right.host.local)
        for member in members:
            member.table.publish("heartbeat", heartbeat(), 0.0)
        began_s = trio.current_time()
        await members[0].settled(members)
        assert trio.current_time() - began_s < 5


async def test_tables_converge_after_a_network_partition_heals(autojump_clock):
    async with swarm(4) as (network, members):
        left, right = members[:2], members[2:]
        network.cut([m.peer for m in left], [m.peer for m in right])
        await trio.sleep(30)
        for member in members:
            member.table.publish("heartbeat", heartbeat(step=9), 0.0)
        await left[0].settled(left)
        await right[0].settled(right)
        assert left[0].table.versions() != right[0].table.versions()
        network.heal()
        await connect_all(members)
        await members[0].settled(members)


async def test_sync_with_all_announces_a_departure_immediately(autojump_clock):
    async with swarm(4) as (_, members):
        await trio.sleep(3)
        members[0].table.publish("heartbeat", heartbeat(leaving=True), 0.0)
        await members[0].sync.sync_with_all()
        assert all(member.table.get(members[0].peer, "heartbeat") for member in members)


async def test_large_difference_converges_over_several_syncs(autojump_clock):
    limits = Limits(notices_per_swap_max=4)
    crowd = [Identity.generate() for _ in range(30)]
    async with swarm(2, connected=False, limits=limits) as (_, (left, right)):
        for identity in crowd:
            stranger = RegisterTable(signer=identity, run=RUN, incarnation=1, limits=limits)
            left.table.offer(encode(stranger.publish("heartbeat", heartbeat(), 0.0)), 0.0)
        await left.host.connect(right.host.local)
        await left.settled([right])
        assert len(right.table.authors()) == 30


async def test_full_swap_of_the_largest_registers_fits_a_frame(autojump_clock):
    crowd = [Identity.generate() for _ in range(120)]
    async with swarm(2, connected=False) as (_, (left, right)):
        largest = heartbeat(addresses=["/dns4/" + "a" * 240 + "/tcp/4100"] * 8, agent="x" * 64)
        for identity in crowd:
            stranger = RegisterTable(signer=identity, run=RUN, incarnation=1, limits=DEFAULT_LIMITS)
            left.table.offer(encode(stranger.publish("heartbeat", largest, 0.0)), 0.0)
        await left.host.connect(right.host.local)
        await left.settled([right])
        assert left.sync.syncs_failed == right.sync.syncs_failed == 0


# --- hostile neighbours -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("run", [OTHER_RUN, RUN])
async def test_register_with_a_wrong_run_or_author_is_penalized(autojump_clock, run):
    async with swarm(2) as (_, (honest, hostile)):
        forger = RegisterTable(signer=IDENTITIES[2], run=run, incarnation=1, limits=DEFAULT_LIMITS)
        register = forger.publish("heartbeat", heartbeat(), 0.0)
        if run == RUN:
            register = msgspec.structs.replace(register, author=IDENTITIES[3].peer)
        stream = await hostile.host.open_stream(honest.peer, SYNC_PROTOCOL)
        await send_message(stream, Versions(registers=decode_envelope(encode(register)).row))
        swap = await receive_message(stream, Swap, bytes_max=1 << 20)
        assert (swap.registers, len(swap.want)) == ([], 16)
        await send_message(stream, Registers(registers=[encode(register)]))
        await trio.sleep(1)
        assert honest.table.authors() == []
        assert honest.reputation.refusals == {"signature": 1}
        assert honest.reputation.score(hostile.peer) < 100


async def test_request_for_unknown_keys_gets_an_empty_reply(autojump_clock):
    async with swarm(1) as (network, (honest,)), network.open_host(IDENTITIES[3].peer) as asker:
        replies = []

        async def answer(_, stream):
            await receive_message(stream, Versions, bytes_max=1 << 20)
            await send_message(stream, Swap(registers=[], want=bytes(16) * 256))
            replies.append(await receive_message(stream, Registers, bytes_max=1 << 20))

        asker.serve(SYNC_PROTOCOL, answer)
        await honest.host.connect(asker.local)
        with trio.fail_after(10):
            while not replies:
                await trio.sleep(0.1)
        assert replies[0] == Registers(registers=[])
        assert honest.reputation.score(asker.local.peer) == 100


@pytest.mark.parametrize(
    "registers",
    [bytes(39), b"b" * 40 + b"a" * 40, b"a" * 40 + b"a" * 40],
    ids=["truncated", "not sorted", "named twice"],
)
async def test_malformed_versions_are_penalized(autojump_clock, registers):
    async with swarm(2) as (_, (honest, hostile)):
        stream = await hostile.host.open_stream(honest.peer, SYNC_PROTOCOL)
        await send_message(stream, Versions(registers=registers))
        with pytest.raises(trio.BrokenResourceError):
            await stream.receive_some(1)
        assert honest.reputation.refusals == {"malformed": 1}


async def test_truncated_wanted_keys_are_penalized(autojump_clock):
    async with swarm(1) as (network, (honest,)), network.open_host(IDENTITIES[3].peer) as hostile:

        async def answer(_, stream):
            await receive_message(stream, Versions, bytes_max=1 << 20)
            await send_message(stream, Swap(registers=[], want=bytes(17)))
            await stream.receive_some()

        hostile.serve(SYNC_PROTOCOL, answer)
        await honest.host.connect(hostile.local)
        with trio.fail_after(10):
            while not honest.reputation.refusals:
                await trio.sleep(0.1)
        assert honest.reputation.refusals == {"malformed": 1}


@pytest.mark.parametrize(
    "garbage", [b"\xff\xff\xff\xff", b"\x00\x00\x00\x01\xff", b"\x00\x00\x00\x09\xa1dtypedSwap"]
)
async def test_garbage_resets_only_the_stream_and_is_penalized(autojump_clock, garbage):
    async with swarm(2) as (_, (honest, hostile)):
        stream = await hostile.host.open_stream(honest.peer, SYNC_PROTOCOL)
        await stream.send_all(garbage)
        with pytest.raises(trio.BrokenResourceError):
            await stream.receive_some(1)
        assert honest.reputation.refusals == {"malformed": 1}
        honest.table.publish("heartbeat", heartbeat(), 0.0)
        await honest.settled([hostile])


async def test_silent_neighbour_does_not_delay_the_others(autojump_clock):
    async with (
        swarm(3, connected=False) as (network, (first, second, third)),
        network.open_host(IDENTITIES[3].peer) as mute,
    ):
        mute.serve(SYNC_PROTOCOL, lambda peer, stream: trio.sleep_forever())
        await first.host.connect(mute.local)
        await connect_all([first, second, third])
        for member in (first, second, third):
            member.table.publish("heartbeat", heartbeat(), 0.0)
        began_s = trio.current_time()
        await first.settled([second, third])
        assert trio.current_time() - began_s < 3
        await trio.sleep(60)
        assert first.sync.syncs_failed > 0
