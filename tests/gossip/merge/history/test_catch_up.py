"""Catching up on branches whose root is no longer held, and adding records concurrently."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from msgspec import structs

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.gossip.merge.history.catch_up import MergeCatchUp
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.non_voters import NonVoters
from gossamer.gossip.merge.messages import (
    Ballot,
    CommittedRecord,
    Contribution,
    MemberWork,
    MergeRecord,
    MergeReply,
)
from gossamer.gossip.merge.paxos.acceptor import AcceptorState
from gossamer.gossip.merge.rounds.combiner import SETTLE_S
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    next_roster,
    record_hash,
    sign_acknowledgement,
    sign_contribution,
)
from gossamer.gossip.messages import GossipMessage
from gossamer.p2p.transport import PeerId
from tests.gossip.merge.world import LIMITS, PARTITIONS, PERIOD_S, CheapSigner, Member, open_world, peer_named
from tests.gossip.world import RUN, MemoryDisk

KEPT = 8
SHORT_MEMORY = replace(LIMITS, merge_records_kept=KEPT, merge_records_kept_max=KEPT)


@pytest.mark.parametrize("apart", [KEPT // 2, KEPT + 2])
async def test_chains_reunite_after_a_network_partition_of_any_length(apart, autojump_clock):
    async with open_world(5, limits=SHORT_MEMORY) as world:
        world.due(1)
        await world.committed(1, within_s=10)
        world.network.cut([peer_named(n) for n in (0, 1, 2)], [peer_named(n) for n in (3, 4)])
        await trio.sleep(4 * PERIOD_S)
        for point in range(2, 2 + apart):
            world.due(point)
            await world.committed(point, within_s=30)
        assert len({member.merger.head for member in world.up}) == 2
        world.network.heal()
        await world.committed(2 + apart, within_s=30)
        assert world[0].merger.head_record.record.combines
        world.due(2 + apart)
        await world.committed(3 + apart, within_s=30)
        world.check_agreement()
        assert len(world[0].merger.head_record.record.contributors) == 5
        assert not any(member.offences for member in world.up)


@pytest.mark.system
async def test_members_stranded_on_their_own_branches_do_not_block_the_others(autojump_clock):
    async with open_world(6) as world:
        world.due(1)
        await world.committed(1, within_s=10)
        for alone in (3, 4, 5):
            world.network.cut([peer_named(alone)], [peer_named(n) for n in range(alone)])
        await trio.sleep(4 * PERIOD_S)
        for alone in (3, 4, 5):
            world[alone].merger.due(2)
        await trio.sleep(30)
        assert [member.merger.head_height for member in world.up] == [1, 1, 1, 2, 2, 2]
        world.network.heal()
        await trio.sleep(10)
        world.due(2)
        await trio.sleep(PERIOD_S)
        world.check_agreement()
        assert sum(bool(each.record.combines) for each in world[0].merger.chain.records()) >= 2
        world.due(3)
        await world.committed(world[0].merger.head_height + 1, within_s=30)
        assert len(world[0].merger.head_record.record.contributors) == 6


async def split_with_a_longer_minority_branch(world, minority):
    """Let the last ``minority`` members merge eight times, and the others once. The network stays split."""
    world.due(1)
    await world.committed(1, within_s=10)
    most, few = world.up[:-minority], world.up[-minority:]
    world.network.cut([member.peer for member in most], [member.peer for member in few])
    await trio.sleep(4 * PERIOD_S)
    for point in range(2, 10):
        for member in few:
            member.merger.due(point)
        await trio.sleep(10)
    for member in most:
        member.merger.due(9)
    await trio.sleep(30)
    assert few[0].merger.head_participants > most[0].merger.head_participants


@pytest.mark.parametrize(("count", "minority"), [(3, 1), (5, 2), (4, 2)])
async def test_a_longer_branch_is_combined_with_that_of_members_that_merge_no_more(
    count, minority, autojump_clock
):
    async with open_world(count) as world:
        await split_with_a_longer_minority_branch(world, minority)
        heads = {member.merger.head for member in world.up}
        world.network.heal()
        await world.committed(10, within_s=30)
        world.check_agreement()
        head, record = world[0].merger.head, world[0].merger.head_record.record
        assert {record.parent, record.combines.branch.record} == heads
        world.crash(count - 1)
        await trio.sleep(1)
        world.network.cut([peer_named(count - 1)], [peer_named(n) for n in range(count - 1)])
        await world.start(count - 1)
        assert world[count - 1].merger.head == head
        world.network.heal()
        await trio.sleep(10)
        world.due(10)
        await world.committed(11, within_s=30)
        assert len(world[0].merger.head_record.record.contributors) == count


async def test_a_member_may_give_up_its_branch_while_it_waits_for_the_combination(autojump_clock):
    async with open_world(3) as world:
        await split_with_a_longer_minority_branch(world, 1)
        world.network.heal()
        await trio.sleep(SETTLE_S)
        assert world[2].merger.rivals.deferred_to()
        await world[2].merger.chain.replace_branch([])
        await trio.sleep(20)
        assert world[2].merger.head == world[0].merger.head


async def test_newcomers_follow_the_last_voter_although_it_commits_before_they_accept(autojump_clock):
    async with open_world(4) as world:
        world.crash(2)
        world.crash(3)
        await trio.sleep(4 * PERIOD_S)
        world.due(1)
        await world.committed(1, within_s=10)
        await world.start(2, 3)
        await world.committed(1, within_s=10)
        world.crash(1)
        await trio.sleep(4 * PERIOD_S)
        world[2].numbers.persist_results = world[3].numbers.persist_results = lambda _: trio.sleep(5)
        world[0].merger.due(2)
        await world.committed(2, within_s=30)
        world.check_agreement()


async def test_a_late_commit_does_not_undo_a_combination(autojump_clock):
    async with open_world(3) as world:
        await split_with_a_longer_minority_branch(world, 1)
        late = world[2].merger.head_record
        world.network.heal()
        await trio.sleep(20)
        await world[2].merger.extend([late])
        assert world[2].merger.head_record.record.combines
        assert world[2].merger.head == world[0].merger.head


async def test_a_member_that_returns_to_a_branch_does_not_vote_twice(autojump_clock):
    async with open_world(3) as world:
        await split_with_a_longer_minority_branch(world, 1)
        merger, own = world[2].merger, world[2].merger.chain.records()

        async def promise():
            round_ = merger.chain.current_round
            ballot = Ballot(attempt=7, proposer=peer_named(2))
            await merger.member.write(round_, AcceptorState(parent=round_.parent, promised=ballot))

        await promise()
        await merger.chain.replace_branch(world[0].merger.chain.records()[1:])
        await promise()
        await merger.chain.add_branch(own[1:])
        with pytest.raises(CallRefused, match="overwritten"):
            await promise()


def forged_record(by: Member, height: int, participants: int = 10**6) -> CommittedRecord:
    """Return a record with an unknown parent, signed by one member alone, that outranks all others."""
    signer = CheapSigner(by.peer)
    round_ = MergeRound(
        RUN, parent=bytes(32), height=height, point=height, roster=(), participants_total=participants
    )
    results = [by.numbers.keep(666 + partition) for partition in range(PARTITIONS)]
    moved = list(range(PARTITIONS))
    contribution = Contribution(peer=by.peer, weight=1, moved=moved, inputs=results)
    ballot = Ballot(attempt=0, proposer=by.peer)
    record = MergeRecord(
        run=RUN,
        parent=round_.parent,
        height=height,
        point=height,
        ballot=ballot,
        contributors=[sign_contribution(signer, round_, contribution)],
        results=results,
        moved=moved,
        updates=[],
        roster=next_roster(round_, [by.peer]),
        absent=[],
        participants_total=round_.participants_total + 1,
        work=[MemberWork(peer=peer, tokens=participants, dropped=0) for peer in sorted(by.world.members)],
    )
    return CommittedRecord(
        record=record, ballot=ballot, acknowledgements=[sign_acknowledgement(signer, record, ballot)]
    )


async def test_forged_chain_is_not_followed(autojump_clock):
    async with open_world(5, among_strangers=True, limits=SHORT_MEMORY) as world:
        world.crash(4)
        for point in (1, 2):
            world.due(point)
            await world.committed(point, within_s=10)
        liar, honest = world[3], [world[n] for n in (0, 1, 2)]
        results = honest[0].merger.head_record.record.results
        await liar.merger.chain.add_branch([forged_record(liar, height=2 + KEPT)])
        await world.start(4)
        await trio.sleep(20)
        for member in (*honest, world[4]):  # Not even a newcomer follows it.
            assert member.merger.head_record.record.results == results
            assert len(member.numbers.adoptions) > 0
            assert all(weights != [666, 667, 668] for _, weights in member.numbers.adoptions)


async def test_corrupted_record_is_fetched_from_another_member(autojump_clock):
    async with open_world(5) as world:
        world.crash(4)
        world.due(1)
        await world.committed(1, within_s=10)
        chain = world[3].merger.chain
        corrupted = structs.replace(
            chain.head_record, acknowledgements=chain.head_record.acknowledgements[:1]
        )
        chain._records[chain.head] = corrupted
        world.network.cut([peer_named(n) for n in (0, 1, 2)], [peer_named(4)])
        await world.start(4)
        await trio.sleep(10)
        assert world[4].offences == [(peer_named(3), "malformed")]
        world.network.heal()
        await world.committed(1, within_s=10)


async def test_slow_peer_delays_catch_up_for_a_bounded_time(autojump_clock):
    limits = replace(SHORT_MEMORY, merge_transfer_timeout_s=30.0)
    async with open_world(4, limits=limits) as world:
        world.crash(3)
        world.due(1)
        await world.committed(1, within_s=10)
        slow, parent = world[0], bytes(32)
        for height in range(2, 2 + KEPT):
            record = forged_record(slow, height, participants=10**6 + height)
            record = structs.replace(record, record=structs.replace(record.record, parent=parent))
            await slow.merger.chain.add_branch([record])
            parent = slow.merger.head
        answer = slow.merger.member.answer

        async def answer_late(peer: PeerId, request: GossipMessage) -> MergeReply:
            await trio.sleep(0.9 * limits.call_timeout_s)
            return await answer(peer, request)

        slow.merger.member.answer = answer_late
        world.network.cut([peer_named(n) for n in (1, 2)], [peer_named(3)])
        await world.start(3)
        await trio.sleep(5)
        world.network.heal()
        await trio.sleep(2 * limits.merge_transfer_timeout_s)
        assert world[3].merger.head == world[1].merger.head


class SlowDisk(MemoryDisk):
    """A disk whose operations take a moment."""

    async def write_atomic(self, path, data, *, sync=True):
        await trio.sleep(0.003)
        await super().write_atomic(path, data, sync=sync)

    async def delete(self, *paths):
        await trio.sleep(0.001)
        await super().delete(*paths)


async def test_same_record_can_be_added_concurrently(autojump_clock):
    chain = MergeChain(
        SlowDisk(), run=RUN, limits=replace(LIMITS, merge_records_kept=1, merge_records_kept_max=1)
    )
    async with open_world(1) as world:
        first, second = forged_record(world[0], 5, participants=1), forged_record(world[0], 6, participants=2)
    assert await chain.add_branch([first])
    changed = []

    async def bring(after_s: float) -> None:
        await trio.sleep(after_s)
        changed.append(await chain.add_branch([second]))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(bring, 0.0)
        nursery.start_soon(bring, 0.0035)  # While the first call prunes the old record.
    assert changed == [True, False]
    assert chain.head == record_hash(second.record)


@pytest.mark.parametrize(("size_max", "kept"), [(0, 3), (1 << 20, 10)])
async def test_small_records_are_retained_longer(size_max, kept, autojump_clock):
    limits = replace(
        LIMITS, merge_records_kept=3, merge_records_kept_max=10, merge_records_bytes_max=size_max
    )
    chain = MergeChain(MemoryDisk(), run=RUN, limits=limits)
    async with open_world(1) as world:
        parent = bytes(32)
        for height in range(2, 20):
            record = forged_record(world[0], height, participants=height)
            record = structs.replace(record, record=structs.replace(record.record, parent=parent))
            await chain.add_branch([record])
            parent = chain.head
    assert len(chain._disk.files) == kept


async def test_hints_from_dead_members_are_skipped(autojump_clock):
    """Newcomers also hear of dead members, and each request to one would cost a timeout."""
    alive, dead = peer_named(0), [peer_named(number) for number in range(1, 21)]
    asked: list[PeerId] = []

    async def ask(peer: PeerId, request: GossipMessage) -> MergeReply:
        asked.append(peer)
        if peer != alive:
            await trio.sleep(LIMITS.call_timeout_s)
        raise GossamerError("no answer")

    swarm = SimpleNamespace(signer=None, limits=LIMITS, heads=lambda: {alive: bytes(32)})
    chain = MergeChain(MemoryDisk(), run=RUN, limits=LIMITS)
    catch_up = MergeCatchUp(
        swarm,
        chain=chain,
        shape=None,
        ask=ask,
        rivals=SimpleNamespace(),
        non_voters=NonVoters(),
        switch=None,
        followers=None,
        witnesses=None,
        compliance=None,
    )
    for peer in dead:
        catch_up.hint(peer, b"old", 5)
    catch_up.hint(alive, b"new", 100)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(catch_up.run)
        await trio.sleep(1)
        catch_up.hint(alive, b"newer", 105)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert asked == [alive, alive]
