"""A faulty member, disk or peer loses its part in a merge, but does not prevent the merge."""

import math
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.gossip.merge.messages import (
    MERGE_PROTOCOL,
    Ballot,
    CommittedRecord,
    MergeAccept,
    MergeCall,
    MergeCommit,
    MergePlan,
    MergeReply,
    Nack,
    PrefetchResults,
)
from gossamer.gossip.merge.rounds.member import PROMISE
from gossamer.gossip.merge.rules.record import MergeRound, genesis_hash, owners, sign_acknowledgement
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.streams.rpc import call
from tests.gossip.merge.rules.records import FIRST
from tests.gossip.merge.waiting import wait_adopted
from tests.gossip.merge.world import PARTITIONS, CheapSigner, open_world, peer_named, proposer_of
from tests.gossip.world import RUN


async def test_wrong_sum_is_caught_by_recomputing_it(autojump_clock):
    async with open_world(4, replicas=2) as world:
        liar = next(n for n in range(4) if n != proposer_of(world))
        world[liar].numbers.lies_about = set(range(PARTITIONS))
        world.due(1)
        await world.committed(1, within_s=10)
        world.check_agreement()
        global_weights = world[0].numbers.adoptions[0][1]
        assert global_weights == [sum((n + 1) * (1000 * n + f) for n in range(4)) for f in range(PARTITIONS)]
        assert (peer_named(liar), "equivocation") in world[proposer_of(world, genesis_hash(RUN))].offences


@pytest.mark.parametrize("liar", range(4))
async def test_inputs_of_the_wrong_size_exclude_only_their_author(liar, autojump_clock):
    async with open_world(4) as world:
        world[liar].numbers.blob_bytes = 17
        honest = [n for n in range(4) if n != liar]
        # If the liar proposes first, it refuses the others' inputs and its attempt fails.
        is_reported = liar != proposer_of(world)
        world.due(1)
        with trio.fail_after(30):
            for n in honest:
                await wait_adopted(world[n].merger, 1)
        assert [c.peer for c in world[honest[0]].merger.head_record.record.contributors] == [
            peer_named(n) for n in honest
        ]
        for n in honest:
            assert {peer for peer, _ in world[n].offences} <= {peer_named(liar)}
        assert is_reported <= any((peer_named(liar), "shape") in world[n].offences for n in honest)


@pytest.mark.parametrize("liar", range(4))
async def test_owner_of_an_invalid_sum_is_dropped_from_the_plan(liar, autojump_clock):
    async with open_world(4, replicas=1) as world:
        world[liar].numbers.absurd = True
        first = proposer_of(world)
        world.due(1)
        with trio.fail_after(60):
            for n in range(4):
                if n != liar:
                    await wait_adopted(world[n].merger, 1)
        record = world[(liar + 1) % 4].merger.head_record.record
        summed_by = {peer for per_partition in owners_of(record) for peer in per_partition}
        assert peer_named(liar) not in summed_by
        for n in range(4):
            if n != liar:
                assert {peer for peer, _ in world[n].offences} <= {peer_named(liar)}
        if liar != first and peer_named(liar) not in {c.peer for c in record.contributors}:
            assert (peer_named(liar), "norm") in world[first].offences


def owners_of(record):
    names = [contribution.peer for contribution in record.contributors]
    return owners(record.parent, names, PARTITIONS, 1)


async def test_inputs_that_the_host_refuses_are_left_out(autojump_clock):
    async with open_world(4) as world:
        for member in world.up:
            if member.number != 2:
                member.numbers.refuses = {peer_named(2)}
        world.due(1)
        await world.committed(1, within_s=10)
        world.check_agreement()
        assert [c.peer for c in world[0].merger.head_record.record.contributors] == [
            peer_named(n) for n in (0, 1, 3)
        ]
        assert world[2].numbers.contributed == [False]


async def test_member_with_a_full_disk_does_not_vote_and_reports_it(autojump_clock):
    async with open_world(4) as world:
        world[1].disk.capacity_bytes = 0
        world.due(1)
        with trio.fail_after(10):
            while not all(world[n].merger.head_height == 1 for n in (0, 2, 3)):
                await trio.sleep(0.1)
        assert world[1].merger.problem.startswith("this node cannot vote")
        world[1].disk.capacity_bytes = 1 << 20
        await world.committed(1, within_s=10)
        world.due(2)
        await world.committed(2, within_s=10)
        assert world[1].merger.problem == ""
        world.check_agreement()


async def test_damaged_promise_prevents_voting_until_the_next_round(autojump_clock):
    async with open_world(3) as world:
        world.due(1)
        await trio.sleep(0.1)
        world.crash(0)
        world[0].disk.flip_bit(PROMISE, 40)
        await world.start(0)
        world.crash(1)
        world.due(1)
        await trio.sleep(20)
        assert world[0].merger.head_height == world[2].merger.head_height == 0
        await world.start(1)
        world.due(1)
        await world.committed(1, within_s=40)
        world.due(2)
        await world.committed(2, within_s=5)
        assert len(world[0].merger.head_record.record.contributors) == 3


async def test_a_damaged_record_is_fetched_again(autojump_clock):
    async with open_world(3) as world:
        for point in (1, 2):
            world.due(point)
            await world.committed(point, within_s=5)
        world.crash(0)
        newest = next(path for path in world[0].disk.files if path.endswith(world[1].merger.head.hex()))
        world[0].disk.flip_bit(newest, 100)
        await world.start(0)
        assert world[0].merger.head_height == 1
        await world.committed(2, within_s=5)
        world.check_agreement()


async def test_damaged_record_does_not_allow_a_second_vote(autojump_clock):
    """The record's round is decided, and the member's promise for it was overwritten by one for the next round."""
    async with open_world(3) as world:
        for point in (1, 2):
            world.due(point)
            await world.committed(point, within_s=5)
        parent_hash = world[0].merger.head_record.record.parent
        newest = next(path for path in world[0].disk.files if path.endswith(world[0].merger.head.hex()))
        promise = MergeCall(
            parent=world[0].merger.head,
            height=3,
            point=3,
            ballot=Ballot(attempt=7, proposer=peer_named(1)),
            absent=[],
        )
        await world[0].merger._answer(peer_named(1), promise)
        for number in range(3):
            world.crash(number)
        world[0].disk.flip_bit(newest, 100)
        world[0].disk.files[f"{RECORDS}/notes.txt"] = b"not ours"
        for _ in range(2):
            await world.start(0)
            assert world[0].merger.head == parent_hash
            again = MergeCall(
                parent=parent_hash,
                height=2,
                point=2,
                ballot=Ballot(attempt=0, proposer=peer_named(1)),
                absent=[],
            )
            with pytest.raises(CallRefused, match="damaged"):
                await world[0].merger._answer(peer_named(1), again)
            world.crash(0)
        await world.start(0, 1, 2)
        await world.committed(2, within_s=10)
        reply = await world[0].merger._answer(
            peer_named(1), replace(promise, ballot=Ballot(attempt=6, proposer=peer_named(1)))
        )
        assert reply == Nack(ballot=promise.ballot)
        world.check_agreement()


async def test_owner_with_a_full_store_is_left_out_and_adopts_later(autojump_clock):
    async with open_world(4) as world:
        full = world[next(n for n in range(4) if n != proposer_of(world))]

        def fill_after_the_call(peer, event):
            full.numbers.full |= (peer, event) == (full.peer, "answered")

        world.hook = fill_after_the_call
        world.due(1)
        with trio.fail_after(10):
            while not all(member.merger.head_height == 1 for member in world.up):
                await trio.sleep(0.1)
        assert full.numbers.adoptions == []
        assert "cannot be applied" in full.merger.problem
        assert len(full.merger.head_record.record.contributors) == 3
        world.hook = lambda peer, event: None
        full.numbers.full = False
        await world.committed(1, within_s=10)
        world.check_agreement()
        assert not any(member.offences for member in world.up)


HOSTILE = {
    "a call in another's name": lambda round_: MergeCall(
        parent=round_.parent, height=1, point=1, ballot=Ballot(attempt=0, proposer=peer_named(0)), absent=[]
    ),
    "a call that skips ahead": lambda round_: MergeCall(
        parent=round_.parent, height=5, point=1, ballot=Ballot(attempt=0, proposer=peer_named(1)), absent=[]
    ),
    "a plan without a promise": lambda round_: MergePlan(
        parent=round_.parent,
        ballot=Ballot(attempt=0, proposer=peer_named(1)),
        contributors=FIRST.contributors,
        timeout_s=1.0,
    ),
    "a prefetch under another ballot": lambda round_: PrefetchResults(
        ballot=Ballot(attempt=9, proposer=peer_named(1)), record=FIRST, timeout_s=1.0
    ),
    "a record with forged contributions": lambda round_: MergeAccept(
        ballot=Ballot(attempt=9, proposer=peer_named(1)),
        record=replace(FIRST, contributors=[replace(c, weight=1) for c in FIRST.contributors]),
        holders=[],
        disputed=[],
        timeout_s=1.0,
    ),
    "a record of an oversized model": lambda round_: MergeAccept(
        ballot=Ballot(attempt=9, proposer=peer_named(1)),
        record=replace(FIRST, results=[BlobRef(root=bytes(32), size=1 << 30)] * PARTITIONS),
        holders=[],
        disputed=[],
        timeout_s=1.0,
    ),
    "a commit without a quorum": lambda round_: MergeCommit(
        committed=CommittedRecord(
            record=FIRST,
            ballot=FIRST.ballot,
            acknowledgements=[sign_acknowledgement(CheapSigner(peer_named(1)), FIRST, FIRST.ballot)],
        )
    ),
}


@pytest.mark.parametrize("attack", HOSTILE)
async def test_a_hostile_request_is_refused_counted_and_changes_nothing(attack, autojump_clock):
    async with open_world(2) as world:
        request = HOSTILE[attack](MergeRound.genesis(RUN))
        with pytest.raises(CallRefused):
            await call(world[1].host, peer_named(0), MERGE_PROTOCOL, request, MergeReply, timeout_s=5)
        assert world[0].offences[0][0] == peer_named(1)
        assert world[0].disk.files == {}
        assert world[0].merger.head_height == 0


async def test_nack_with_a_huge_ballot_gets_no_honest_member_reported(
    autojump_clock,
):
    async with open_world(5) as world:
        liar, honest = world[4], [world[n] for n in range(4)]
        answer = liar.merger.member.answer

        async def lie(peer, request):
            if not isinstance(request, MergeCall) or peer == liar.peer:
                return await answer(peer, request)
            higher = replace(request.ballot, attempt=request.ballot.attempt + 1, proposer=liar.peer)
            for member in honest:
                await member.merger.member.answer(liar.peer, replace(request, ballot=higher, absent=[]))
            return Nack(ballot=replace(higher, attempt=2**40))

        liar.merger.member.answer = lie
        liar.merger._rotation.turn_s = lambda *_, **__: math.inf
        world.due(1)
        await trio.sleep(60)
        liar.merger.member.answer = answer
        await world.committed(1, within_s=60)
        assert not any(peer != liar.peer for member in world.up for peer, _ in member.offences)


async def test_prefetch_without_a_promise_is_refused_without_penalty(autojump_clock):
    async with open_world(2) as world:
        ballot = Ballot(attempt=0, proposer=peer_named(1))
        prefetch = PrefetchResults(ballot=ballot, record=replace(FIRST, ballot=ballot), timeout_s=1.0)
        with pytest.raises(CallRefused, match="promised"):
            await call(world[1].host, peer_named(0), MERGE_PROTOCOL, prefetch, MergeReply, timeout_s=5)
        assert not world[0].numbers.fetches
        assert not world[0].offences


async def test_recently_heard_members_cannot_be_declared_absent(autojump_clock):
    async with open_world(3) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        round_ = MergeRound.after(world[0].merger.head_record.record)
        grab = MergeCall(
            parent=round_.parent,
            height=2,
            point=2,
            ballot=Ballot(attempt=0, proposer=peer_named(1)),
            absent=[peer_named(2)],
        )
        with pytest.raises(CallRefused) as refused:
            await call(world[1].host, peer_named(0), MERGE_PROTOCOL, grab, MergeReply, timeout_s=5)
        assert refused.value.code == "present"


@pytest.mark.parametrize("is_routine", [True, False])
async def test_members_that_merely_rest_are_not_warned(autojump_clock, is_routine):
    error = GossamerError("no weights")
    error.is_routine = is_routine
    async with open_world(2) as world:
        mergers = [world[n].merger for n in range(2)]
        for merger in mergers:
            merger.step.contribute = AsyncMock(side_effect=error)
        world.due(1)
        await trio.sleep(20)
        assert any(merger.problem for merger in mergers)
        assert [bool(merger.warning) for merger in mergers] == [not is_routine] * 2


async def test_proposers_that_have_split_the_votes_do_not_both_wait_for_a_hung_member(autojump_clock):
    async with open_world(3) as world:
        world.due(1)
        await world.committed(1, within_s=10)
        stored = trio.Event()
        world[0].numbers.persist_results = lambda _: stored.wait()
        world[2].numbers.persist_results = lambda _: trio.sleep_forever()
        world[0].merger.due(2)
        await trio.sleep(5)
        attempts = world[1].merger.statistics().attempts
        world[1].merger.due(2)
        await trio.sleep(50)
        assert world[1].merger.statistics().attempts > attempts
        stored.set()
        await world.committed(2, within_s=120)
