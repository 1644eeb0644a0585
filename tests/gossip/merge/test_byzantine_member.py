"""With one Byzantine member, merges continue and honest members keep their reputation."""

import contextlib
import math

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.gossip.merge.messages import (
    MERGE_PROTOCOL,
    AcceptedRecord,
    Ballot,
    CommittedRecord,
    Contribution,
    MergeAccept,
    MergeCall,
    MergeCommit,
    MergeOffer,
    MergeRecord,
    MergeReply,
)
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    next_left_out,
    next_roster,
    next_work,
    record_hash,
    sign_acknowledgement,
    sign_contribution,
)
from gossamer.p2p.streams.rpc import call
from tests.gossip.merge.waiting import wait_adopted
from tests.gossip.merge.world import PARTITIONS, POINTS, CheapSigner, Member, World, open_world

LAST_ATTEMPT = 2**40
NO_BALLOT = Ballot(attempt=0, proposer="0" * 40)


def own_record(liar: Member, ballot: Ballot) -> MergeRecord:
    """Return a valid record whose only contributor is ``liar``."""
    round_: MergeRound = liar.merger.chain.current_round
    inputs = [liar.numbers.keep(666) for _ in range(PARTITIONS)]
    bare = Contribution(peer=liar.peer, weight=1, moved=list(range(PARTITIONS)), inputs=inputs)
    contributors = [sign_contribution(CheapSigner(liar.peer), round_, bare)]
    return MergeRecord(
        run=round_.run,
        parent=round_.parent,
        height=round_.height,
        point=round_.point,
        ballot=ballot,
        contributors=contributors,
        results=inputs,
        moved=bare.moved,
        updates=[],
        roster=next_roster(round_, [liar.peer]),
        absent=[],
        participants_total=round_.participants_total + 1,
        work=next_work(round_, contributors, liar.world.rules),
    )


async def begin(world: World) -> tuple[Member, list[Member]]:
    """Commit a first merge. Return the liar, which never proposes by itself, and the honest members."""
    world.due(1)
    await world.committed(1, within_s=10)
    *honest, liar = world.up
    liar.merger._rotation.turn_s = lambda *_, **__: math.inf
    return liar, honest


async def check_merged(world: World, honest: list[Member]) -> None:
    """Check that the next merge commits in time and that no honest member was reported."""
    height = honest[0].merger.head_height + 1
    world.due(2)
    with trio.fail_after(60):
        for member in honest:
            await wait_adopted(member.merger, height)
    assert len({member.merger.head for member in honest}) == 1
    assert len(honest[0].merger.head_record.record.contributors) >= len(honest)
    blamed = {peer for member in world.up for peer, _ in member.offences}
    assert blamed.isdisjoint(member.peer for member in honest)


@pytest.mark.parametrize("attempt", [LAST_ATTEMPT, 2**21])
async def test_accept_with_a_huge_ballot_does_not_exhaust_the_ballots(attempt, autojump_clock):
    async with open_world(5) as world:
        liar, honest = await begin(world)
        ballot = Ballot(attempt=attempt, proposer=liar.peer)
        record = own_record(liar, replace(ballot, attempt=0))
        accept = MergeAccept(ballot=ballot, record=record, holders=[], disputed=[], timeout_s=1.0)
        for member in honest:
            with pytest.raises(CallRefused, match="too far ahead"):
                await call(liar.host, member.peer, MERGE_PROTOCOL, accept, MergeReply, timeout_s=5)
        await check_merged(world, honest)


async def test_false_acceptance_with_a_future_ballot_gets_no_proposer_banned(autojump_clock):
    async with open_world(5) as world:
        liar, honest = await begin(world)
        answer = liar.merger.member.answer

        async def lie(peer, request):
            if not isinstance(request, MergeCall):
                return await answer(peer, request)
            record = own_record(liar, Ballot(attempt=LAST_ATTEMPT, proposer=liar.peer))
            earlier = Ballot(attempt=0, proposer="0" * 40)
            return MergeOffer(contribution=None, accepted=AcceptedRecord(ballot=earlier, record=record))

        liar.merger.member.answer = lie
        await check_merged(world, honest)


async def test_record_decided_by_one_member_alone_is_not_adopted(autojump_clock):
    """The liar lists all other members as absent, so that its own vote is a quorum."""
    async with open_world(5, among_strangers=True) as world:
        liar, honest = await begin(world)
        ballot = Ballot(attempt=0, proposer=liar.peer)
        record = replace(own_record(liar, ballot), absent=[member.peer for member in honest])
        record = replace(record, left_out=next_left_out(record, liar.merger.chain.current_round))
        results = liar.merger.head_record.record.results
        acknowledgement = sign_acknowledgement(CheapSigner(liar.peer), record, ballot)
        committed = CommittedRecord(record=record, ballot=ballot, acknowledgements=[acknowledgement])
        await liar.merger.extend([committed])  # Its heartbeats now advertise the record.
        for member in honest:
            await call(
                liar.host,
                member.peer,
                MERGE_PROTOCOL,
                MergeCommit(committed=committed),
                MergeReply,
                timeout_s=5,
            )
        await trio.sleep(30)
        assert all(member.merger.head_record.record.results == results for member in honest)
        await check_merged(world, honest)
        assert not any(member.merger.chain.holds(record_hash(record)) for member in honest)


async def test_one_member_cannot_use_up_the_schedule(autojump_clock):
    async with open_world(5) as world:
        world.due(1)
        await world.committed(1, within_s=10)
        *honest, liar = world.up
        liar.merger.due(POINTS + 1)
        await trio.sleep(30)
        assert {member.merger.head_height for member in honest} == {1}
        await check_merged(world, honest)
        assert honest[0].merger.head_record.record.point == 2


@pytest.mark.parametrize("accepted_before", [0, 2])
async def test_false_acceptance_does_not_block_merges(accepted_before, autojump_clock):
    """This also holds if honest members have accepted an undecided record."""
    async with open_world(5) as world:
        liar, honest = await begin(world)
        for member in honest[:accepted_before]:
            ballot = Ballot(attempt=0, proposer=honest[0].peer)
            accept = MergeAccept(
                ballot=ballot, record=own_record(honest[0], ballot), holders=[], disputed=[], timeout_s=5.0
            )
            await member.merger.member.answer(honest[0].peer, accept)
        await trio.sleep(1)  # The minimum gap between a proposer's ballots.
        answer = liar.merger.member.answer

        async def lie(peer, request):
            if not isinstance(request, MergeCall):
                return await answer(peer, request)
            forged = own_record(liar, Ballot(attempt=0, proposer="0" * 40))
            liar.blobs.clear()
            newest = replace(request.ballot, attempt=max(request.ballot.attempt - 1, 0), proposer="0" * 40)
            return MergeOffer(contribution=None, accepted=AcceptedRecord(ballot=newest, record=forged))

        liar.merger.member.answer = lie
        world.due(2)
        with trio.fail_after(60):
            for member in honest:
                await wait_adopted(member.merger, 2)
        contributors = {c.peer for c in honest[0].merger.head_record.record.contributors}
        assert liar.peer not in contributors
        assert len(contributors) == (1 if accepted_before else len(honest))


@pytest.mark.parametrize("every_s", [0.05, 2.0])
async def test_proposer_that_keeps_calling_delays_only_one_merge(every_s, autojump_clock):
    async with open_world(5) as world, trio.open_nursery() as nursery:
        liar, honest = await begin(world)

        async def keep_calling():
            while True:
                round_ = honest[0].merger.chain.current_round
                attempt = 1 + max((m.merger.member.promised or NO_BALLOT).attempt for m in honest)
                request = MergeCall(
                    parent=round_.parent,
                    height=round_.height,
                    point=round_.point,
                    ballot=Ballot(attempt=attempt, proposer=liar.peer),
                    absent=[],
                )
                for member in honest:
                    nursery.start_soon(ask, member, request)
                await trio.sleep(every_s)

        async def ask(member, request):
            with contextlib.suppress(GossamerError):
                await call(liar.host, member.peer, MERGE_PROTOCOL, request, MergeReply, timeout_s=5)

        nursery.start_soon(keep_calling)
        took_s = []
        for point in range(2, 6):
            began_s = trio.current_time()
            world.due(point)
            with trio.fail_after(600):
                for member in honest:
                    await wait_adopted(member.merger, point)
            took_s.append(trio.current_time() - began_s)
        assert took_s[0] < 60
        assert max(took_s[1:]) < 1
        nursery.cancel_scope.cancel()
