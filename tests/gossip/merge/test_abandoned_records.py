"""An accepted record is proposed again while it can still be decided, and abandoned after that."""

import cbor2
import pytest
import trio
from msgspec.structs import replace

from gossamer.common import cbor
from gossamer.common.errors import CallRefused
from gossamer.gossip.merge.messages import Ballot, MergeAccept, MergeCall, MergeRecord
from gossamer.gossip.merge.paxos.acceptor import AcceptorState
from gossamer.gossip.merge.rules.record import next_work, record_hash
from gossamer.p2p.transport import PeerId
from tests.gossip.merge.world import LIMITS, PERIOD_S, World, open_world, peer_named, proposer_of

MERGE_S = 10.0
"""Upper bound on a merge among responsive members, including the backoff after one failed attempt."""
RETRY_S = 1.5 * LIMITS.merge_retry_s_max + MERGE_S
"""The same bound after many failed attempts."""


def accepted_by(world: World, number: int) -> MergeRecord | None:
    """Return the record that a member has accepted in the current round."""
    member = world[number].merger.member
    accepted = member._acceptor(world[number].merger.chain.current_round).accepted
    return accepted.record if accepted is not None else None


async def die_after_acceptance(world: World, *survivors: int) -> MergeRecord:
    """Start a merge, and crash the other members once all ``survivors`` have accepted, but before the commit."""
    height = world[survivors[0]].merger.head_height
    world.due(height + 1)
    with trio.fail_after(5):
        while None in (accepted := [accepted_by(world, survivor) for survivor in survivors]):
            await trio.sleep(0.001)
    for member in world.up:
        if member.number not in survivors:
            world.crash(member.number)
    await trio.sleep(1)
    assert {member.merger.head_height for member in world.members.values()} == {height}
    record = accepted[0]
    assert record is not None
    return record


async def die_after_commit(world: World, survivor: int) -> bytes:
    """In a swarm of two, crash the other member after it commits but before it can announce the commit."""
    other = 1 - survivor

    def die_before_announcing(peer: PeerId, event: str) -> None:
        if (peer, event) == (world[other].peer, "asks") and world[other].merger.head_height:
            world.crash(other)

    world.hook = die_before_announcing
    world.due(1)
    with trio.fail_after(5):
        while world[other].up:
            await trio.sleep(0.001)
    world.hook = lambda peer, event: None
    await trio.sleep(1)
    assert world[survivor].merger.head_height == 0
    assert record_hash(accepted_by(world, survivor)) == world[other].merger.head
    return world[other].merger.head


@pytest.mark.parametrize("survivor", range(2))
async def test_survivor_of_two_founders_continues_alone(survivor, autojump_clock):
    async with open_world(2) as world:
        lost = await die_after_acceptance(world, survivor)
        assert len(lost.roster) == 2
        await trio.sleep(2.5 * PERIOD_S)
        assert world[survivor].merger.head_height == 0
        assert "2 members must take part" in world[survivor].merger.problem
        assert "interrupted merge, and 1 answered" in world[survivor].merger.problem
        await world.committed(1, within_s=0.5 * PERIOD_S + RETRY_S)
        record = world[survivor].merger.head_record.record
        assert [entry.peer for entry in record.roster] == [peer_named(survivor)]
        assert record.ballot > lost.ballot
        world.due(2)
        await world.committed(2, within_s=MERGE_S)


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("first", [True, False])
async def test_last_survivor_continues_alone(count, first, autojump_clock):
    async with open_world(count) as world:
        if not first:
            world.due(1)
            await world.committed(1, within_s=5)
        lost = await die_after_acceptance(world, 0)
        await trio.sleep(2.5 * PERIOD_S)
        assert world[0].merger.head_height == lost.height - 1
        await world.committed(lost.height, within_s=0.5 * PERIOD_S + RETRY_S)
        record = world[0].merger.head_record.record
        others = [peer_named(number) for number in range(1, count)]
        assert record.absent == ([] if first else others)
        assert [entry.peer for entry in record.roster] == (
            [peer_named(0)] if first else [peer_named(0), *others]
        )


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("survivor", range(2))
@pytest.mark.parametrize("wiped", [True, False])
async def test_returning_member_without_the_old_record_adopts_the_new_one(survivor, wiped, autojump_clock):
    other = 1 - survivor
    async with open_world(2) as world:
        await die_after_acceptance(world, survivor)
        await world.committed(1, within_s=3 * PERIOD_S + RETRY_S)
        alone = world[survivor].merger.head
        if wiped:
            world[other].disk.files.clear()
        await world.start(other)
        await world.committed(1, within_s=MERGE_S)
        assert world[other].merger.head == alone
        world.due(2)
        await world.committed(2, within_s=MERGE_S)
        world.check_agreement()
        assert len(world[survivor].merger.head_record.record.contributors) == 2
        assert not any(member.offences for member in world.up)


@pytest.mark.parametrize(("merges_alone", "old_wins"), [(1, True), (3, False)])
async def test_returning_member_that_committed_the_old_record_is_a_fork(
    merges_alone, old_wins, autojump_clock
):
    """The old record has the survivor's first contribution too, so only later merges make its branch a rival."""
    async with open_world(2) as world:
        survivor = 1 - proposer_of(world)
        old = await die_after_commit(world, survivor)
        await world.committed(1, within_s=3 * PERIOD_S + RETRY_S)
        for point in range(2, merges_alone + 1):
            world.due(point)
            await world.committed(point, within_s=MERGE_S)
        alone = world[survivor].merger.head
        await world.start(1 - survivor)
        with trio.fail_after(MERGE_S):
            while len({member.merger.head for member in world.up}) > 1:
                await trio.sleep(0.1)
        record = world[0].merger.head_record.record
        if old_wins:
            assert world[0].merger.head == old
        else:
            assert {record.parent, record.combines.branch.record} == {old, alone}
        point = merges_alone + 1
        world.due(point)
        with trio.fail_after(MERGE_S):
            while not all(member.merger.head_record.record.point == point for member in world.up):
                await trio.sleep(0.1)
        await world.committed(world[0].merger.head_height, within_s=MERGE_S)
        world.check_agreement()
        assert len(world[0].merger.head_record.record.contributors) == 2
        assert not any(member.offences for member in world.up)


@pytest.mark.parametrize("count", [2, 3])
async def test_accepted_record_is_proposed_again_before_the_timeout(count, autojump_clock):
    async with open_world(count) as world:
        accepted = await die_after_acceptance(world, 0)
        await trio.sleep(2.8 * PERIOD_S)
        await world.start(*range(1, count))
        await world.committed(1, within_s=RETRY_S)
        world.check_agreement()
        assert world[0].merger.head == record_hash(accepted)


async def test_acceptance_survives_a_restart_and_the_timeout_starts_over(autojump_clock):
    """A node that has just started has no heartbeats yet, which does not mean that the others are absent."""
    async with open_world(2) as world:
        accepted = await die_after_acceptance(world, 0)
        await trio.sleep(2 * PERIOD_S)
        world.crash(0)
        await trio.sleep(1)
        await world.start(0)
        assert accepted_by(world, 0) == accepted
        world.due(1)
        await trio.sleep(2.5 * PERIOD_S)
        assert world[0].merger.head_height == 0
        await world.committed(1, within_s=0.5 * PERIOD_S + RETRY_S)


@pytest.mark.parametrize("first", [True, False])
async def test_two_of_four_continue_after_the_timeout(first, autojump_clock):
    """Two acceptances are no quorum of four. The record is abandoned only once both survivors have timed out."""
    async with open_world(4) as world:
        if not first:
            world.due(1)
            await world.committed(1, within_s=5)
        first_survivor, second_survivor, *rest = sorted(
            range(4), key=lambda number: number == proposer_of(world)
        )
        lost = await die_after_acceptance(world, first_survivor, second_survivor)
        await trio.sleep(1.5 * PERIOD_S)
        world.crash(second_survivor)
        await trio.sleep(1)
        await world.start(second_survivor)
        world.due(lost.height)
        await trio.sleep(1.2 * PERIOD_S if first else 1.9 * PERIOD_S)
        assert {member.merger.head_height for member in world.up} == {lost.height - 1}
        await world.committed(lost.height, within_s=0.5 * PERIOD_S + RETRY_S)
        world.check_agreement()
        assert world[first_survivor].merger.head != record_hash(lost)
        await world.start(*rest)
        await world.committed(lost.height, within_s=MERGE_S)
        world.check_agreement()


@pytest.mark.parametrize("roster", [[0, 1], [0, 1, 2], [0]])
async def test_decidable_record_cannot_be_replaced(roster, autojump_clock):
    async with open_world(3) as world:
        accepted = await die_after_acceptance(world, 0)
        await trio.sleep(1.9 * PERIOD_S)
        ballot = Ballot(attempt=1000, proposer=peer_named(1))
        promise = MergeCall(parent=accepted.parent, height=1, point=1, ballot=ballot, absent=[])
        reported = await world[0].merger._answer(peer_named(1), promise)
        assert reported.accepted.record == accepted
        entries = [
            entry for entry in accepted.roster if entry.peer in {peer_named(number) for number in roster}
        ]
        contributors = [c for c in accepted.contributors if c.peer in {entry.peer for entry in entries}]
        other = replace(
            accepted,
            ballot=ballot,
            point=accepted.point + 1,
            roster=entries,
            contributors=contributors,
            participants_total=len(contributors),
            work=next_work(world[0].merger.chain.current_round, contributors, world.rules),
        )
        accept = MergeAccept(ballot=ballot, record=other, holders=[], disputed=[], timeout_s=1.0)
        with pytest.raises(CallRefused) as refused:
            await world[0].merger._answer(peer_named(1), accept)
        assert refused.value.code == "decidable"
        assert accepted_by(world, 0) == accepted


async def test_a_record_is_accepted_although_the_run_has_fallen_behind_its_point(autojump_clock):
    async with open_world(3) as world:
        for member in world.up:
            # The fast members leave the estimate of the run's progress just after the call.
            member.merger.is_near = lambda point, proposer, step=member.merger.step: not step.has_contributed
        world.due(5)
        await world.committed(1, within_s=MERGE_S)
        assert world[0].merger.head_record.record.point == 5


async def test_the_point_of_a_promise_outlasts_a_restart(autojump_clock):
    async with open_world(2) as world:
        proposer = proposer_of(world)
        other = 1 - proposer
        world[other].merger.member._on_accept = lambda *_: trio.sleep_forever()
        world[proposer].merger.due(5, this_round_only=True)
        await trio.sleep(1)
        assert accepted_by(world, proposer)
        world.crash(other)
        await trio.sleep(0.1)
        await world.start(other)
        for member in world.up:
            member.merger.is_near = lambda point, proposer: False
        await world.committed(1, within_s=MERGE_S)
        assert len(world[other].merger.head_record.acknowledgements) == 2


def test_a_stored_state_without_a_point_has_agreed_to_none():
    stored = {"t": "AcceptorState", "parent": bytes(32), "promised": None, "accepted": None}
    state = cbor.decode(cbor2.dumps(stored, canonical=True), AcceptorState, bytes_max=100)
    assert state.agreed_point == 0


@pytest.mark.system
async def test_a_record_that_needs_a_stranded_voter_is_abandoned(autojump_clock):
    async with open_world(5, among_strangers=True) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        world.crash(4)
        await trio.sleep(4 * PERIOD_S)
        for number in (2, 3):
            world[number].merger.member._on_accept = lambda *_: trio.sleep_forever()
        lost = await die_after_acceptance(world, 0, 1)
        assert lost.absent == [peer_named(4)]
        world.crash(0)
        world.crash(1)
        await world.start(2)
        world.due(2)
        await world.committed(2, within_s=3 * PERIOD_S + RETRY_S)
        alone = world[2].merger.head
        # Three of five are a quorum again, but only two of them are among the record's four voters.
        world.network.cut([peer_named(2)], [peer_named(n) for n in (0, 1, 4)])
        await world.start(0, 1, 4)
        await trio.sleep(2)
        world.network.heal()
        world.due(2)
        await trio.sleep(4 * PERIOD_S + RETRY_S)
        assert world[0].merger.head_height >= 2
        assert world[0].merger.chain.get(alone) is None
        world.check_agreement()
