"""Whole merges in virtual time, with crashes, network partitions and late joiners. All must end on one chain."""

import random
from collections import Counter

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import CallRefused
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.gossip.merge.messages import RosterEntry
from gossamer.gossip.merge.paxos.effects import AttemptFailed
from gossamer.gossip.merge.rounds import member as merge_member
from gossamer.gossip.merge.rules.record import MergeRound, record_hash
from gossamer.gossip.merge.rules.validation import check_record
from tests.gossip.merge.waiting import wait_adopted
from tests.gossip.merge.world import LIMITS, PARTITIONS, PERIOD_S, World, open_world, peer_named, proposer_of


def crash_at(world: World, victim: int, event: int) -> list[str]:
    """Crash ``victim`` at its ``event``-th merge event. Return the list that collects its events."""
    events: list[str] = []

    def hook(peer, name):
        if peer == peer_named(victim):
            events.append(name)
            if len(events) == event:
                world.crash(victim)

    world.hook = hook
    return events


async def events_of_a_quiet_merge(count: int, replicas: int) -> Counter:
    """Count each member's events in a merge without faults."""
    async with open_world(count, replicas=replicas) as world:
        events = Counter()
        world.hook = lambda peer, name: events.update([world.members[peer].number])
        world.due(1)
        await world.committed(1, within_s=5)
        await trio.sleep(1)
        return events


@pytest.mark.parametrize("count", range(1, 8))
@pytest.mark.parametrize("replicas", [1, 2])
async def test_all_members_adopt_the_weighted_sum(count, replicas, autojump_clock):
    async with open_world(count, replicas=replicas) as world:
        world.due(1)
        took_s = await world.committed(1, within_s=5)
        assert took_s < 0.5  # Three round trips, two transfers of 0.04 s, and no polling.
        world.check_agreement()
        record = world[0].merger.head_record.record
        assert [c.peer for c in record.contributors] == [peer_named(number) for number in range(count)]
        weights = [min(1 + number, 1 + count) for number in range(count)]
        expected = [
            sum(weight * (number * 1000 + partition) for number, weight in enumerate(weights))
            for partition in range(PARTITIONS)
        ]
        assert all(member.numbers.adoptions == [(world[0].merger.head, expected)] for member in world.up)
        assert all(member.numbers.contributed == [True] for member in world.up)
        assert sum(member.merger.statistics().attempts for member in world.up) == 1
        assert not any(member.offences for member in world.up)


@pytest.mark.parametrize(("adoption_s", "contributors"), [(2.5, 5), (3600.0, 4)])
async def test_slow_adopter_is_waited_for_briefly(adoption_s, contributors, autojump_clock):
    async with open_world(5) as world:
        world[4].numbers.adoption_s = adoption_s
        counts = []
        for point in range(1, 9):
            world.due(point)
            with trio.fail_after(5):
                await wait_adopted(world[0].merger, point)
            counts.append(len(world[0].merger.head_record.record.contributors))
        assert counts[1:] == [contributors] * 7


async def test_consecutive_merges_form_a_chain(autojump_clock):
    async with open_world(3) as world:
        for point in range(1, 6):
            world.due(point)
            await world.committed(point, within_s=5)
        world[1].merger.merge_now()
        await world.committed(6, within_s=5)
        world.check_agreement()
        assert world[0].merger.head_participants == 18
        assert world[0].merger.head_record.record.point == 5
        world.due(5)
        await trio.sleep(10)
        assert world[0].merger.head_height == 6


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("count", [3, 4])
@pytest.mark.parametrize("replicas", [1, 2])
async def test_survivors_commit_after_a_crash_at_any_message(count, replicas, autojump_clock):
    quiet = await events_of_a_quiet_merge(count, replicas)
    for victim, events in quiet.items():
        for event in range(1, events + 1):
            async with open_world(count, replicas=replicas) as world:
                crash_at(world, victim, event)
                world.due(1)
                with trio.fail_after(10):
                    while world[victim].up:
                        await trio.sleep(0.01)
                took_s = await world.committed(1, within_s=30)
                world.check_agreement()
                assert took_s < 2, (victim, event, took_s)


@pytest.mark.sweep
@pytest.mark.parametrize("replicas", [1, 2])
async def test_restarted_member_ends_on_the_same_chain(replicas, autojump_clock):
    quiet = await events_of_a_quiet_merge(3, replicas)
    for victim, events in quiet.items():
        for event in range(1, events + 1):
            async with open_world(3, replicas=replicas) as world:
                crash_at(world, victim, event)
                world.due(1)
                with trio.fail_after(10):
                    while world[victim].up:
                        await trio.sleep(0.01)
                world.hook = lambda peer, name: None
                await trio.sleep(0.3)
                await world.start(victim)
                world.due(1)
                await world.committed(1, within_s=30)
                world.due(2)
                await world.committed(2, within_s=30)
                world.check_agreement()
                contributors = world[0].merger.head_record.record.contributors
                assert len(contributors) == 3


async def test_all_members_can_crash_at_any_moment(autojump_clock):
    """Promises survive on disk, and so does a decision that only the proposer knew of."""
    for moment in range(1, 45):
        async with open_world(3) as world:
            world.due(1)
            await trio.sleep(0.01 * moment)
            heads = {member.merger.head for member in world.up if member.merger.head_height}
            for number in range(3):
                world.crash(number)
            await trio.sleep(1)
            await world.start(0, 1, 2)
            world.due(1)
            await world.committed(1, within_s=30)
            world.check_agreement()
            assert heads <= {world[0].merger.head}, "a decided round was decided again"


async def test_silent_failure_costs_one_call_timeout(autojump_clock):
    """As after a power loss, no connection breaks but the member stops answering."""
    async with open_world(4) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        silent = proposer_of(world)
        rest = {peer_named(number) for number in range(4)} - {peer_named(silent)}
        world.network.cut([peer_named(silent)], rest)
        for member in world.up:
            if member.number != silent:
                member.merger.due(2)
        began_s = trio.current_time()
        with trio.fail_after(30):
            while not all(member.merger.head_height == 2 for member in world.up if member.number != silent):
                await trio.sleep(0.01)
        # The next proposer starts after a second. It waits for the silent member's promise, and again for its sums.
        assert trio.current_time() - began_s < 5
        world.network.heal()
        await world.committed(2, within_s=40)
        world.check_agreement()


@pytest.mark.system
async def test_dueling_proposers_decide_one_record(autojump_clock):
    for seed in range(10):
        async with open_world(4, seed=seed) as world:
            world.due(1)
            await trio.sleep(0.02 * seed)
            for member in world.up:
                member.merger._nursery.start_soon(member.merger._turns._propose)
            await world.committed(1, within_s=30)
            world.check_agreement()


@pytest.mark.system
async def test_attempt_that_fails_as_its_round_is_decided_leaves_no_problem(autojump_clock):
    async with open_world(3) as world:
        merger = world[0].merger

        async def fail_after_the_commit(proposal):
            with trio.CancelScope(shield=True):
                await world.committed(1, within_s=30)
            return AttemptFailed("too few members answered", None, False)

        merger._runner.run = fail_after_the_commit
        world.due(1)
        await merger._turns._propose()
        assert (merger.head_height, merger.problem) == (1, "")


async def test_minority_waits_and_reports_while_the_majority_continues(autojump_clock):
    async with open_world(5) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        world.network.cut([peer_named(0), peer_named(1)], [peer_named(n) for n in (2, 3, 4)])
        await trio.sleep(15)
        world.due(2)
        await trio.sleep(20)
        assert [world[n].merger.head_height for n in range(5)] == [1, 1, 2, 2, 2]
        (problem,) = {world[n].merger.problem for n in (0, 1)} - {""}  # Only a proposer reports it.
        assert all(fact in problem for fact in ("merge 2", "3 of 5", "2 answered", "gossamer peers"))
        assert world[2].merger.problem == ""
        world.network.heal()
        await world.committed(2, within_s=10)
        world.check_agreement()
        assert {world[n].merger.problem for n in (0, 1)} == {""}


async def test_the_majority_combines_the_branches_after_a_long_network_split(autojump_clock):
    async with open_world(5) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        world.network.cut([peer_named(0), peer_named(1)], [peer_named(n) for n in (2, 3, 4)])
        await trio.sleep(3.5 * PERIOD_S)
        world.due(2)
        await world.committed(2, within_s=10)
        minority, majority = world[0].merger.head_record, world[2].merger.head_record
        assert minority.record.absent == [peer_named(n) for n in (2, 3, 4)]
        assert majority.record.absent == [peer_named(n) for n in (0, 1)]
        world.network.heal()
        with trio.fail_after(10):
            while len({member.merger.head for member in world.up}) > 1:
                await trio.sleep(0.1)
        combination = world[0].merger.head_record.record
        assert combination.parent == record_hash(majority.record)
        assert combination.combines.branch.record == record_hash(minority.record)
        world.due(3)
        await world.committed(4, within_s=10)
        world.check_agreement()
        record = world[0].merger.head_record.record
        assert len(record.contributors) == 5
        assert record.participants_total == 5 + 3 + 1 + 5
        assert not any(member.offences for member in world.up)


async def test_last_of_two_continues_alone_after_three_periods(autojump_clock):
    async with open_world(2) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        world.crash(1)
        world.due(2)
        await trio.sleep(2 * PERIOD_S)
        assert world[0].merger.head_height == 1
        await world.committed(2, within_s=2 * PERIOD_S)


@pytest.mark.system
async def test_swarm_outlives_its_last_contributors(autojump_clock):
    async with open_world(5) as world:
        for number in (2, 3, 4):
            world.crash(number)
        await trio.sleep(1)
        world.due(1)
        await world.committed(1, within_s=5)
        assert {entry.peer for entry in world[0].merger.head_record.record.roster} == {
            peer_named(0),
            peer_named(1),
        }
        await world.start(2, 3, 4)
        await world.committed(1, within_s=5)
        world.crash(0)
        world.crash(1)
        world.due(2)
        await trio.sleep(2 * PERIOD_S)
        assert world[2].merger.head_height == 1, "they may still come back"
        await world.committed(2, within_s=2 * PERIOD_S)
        record = world[2].merger.head_record.record
        assert record.absent == [peer_named(0), peer_named(1)]
        assert {peer_named(number) for number in (2, 3, 4)} <= {entry.peer for entry in record.roster}
        await world.start(0, 1)
        await world.committed(2, within_s=10)
        world.due(3)
        await world.committed(3, within_s=10)
        world.check_agreement()
        assert len(world[0].merger.head_record.record.contributors) == 5


async def test_one_member_cannot_declare_itself_the_electorate(autojump_clock):
    """A record that names its own electorate must include most of the members that its acceptors see alive."""
    async with open_world(5) as world:
        for number in (1, 2, 3, 4):
            world.crash(number)
        await trio.sleep(1)
        world.due(1)
        await world.committed(1, within_s=5)
        await world.start(1, 2, 3, 4)
        await world.committed(1, within_s=5)
        world.crash(0)
        await trio.sleep(3.5 * PERIOD_S)
        round_ = MergeRound.after(world[1].merger.head_record.record)
        member = world[1].merger.member
        record = replace(
            world[1].merger.head_record.record,
            parent=round_.parent,
            height=round_.height,
            absent=[peer_named(0)],
            roster=[
                RosterEntry(peer=peer_named(0), last_height=1),
                RosterEntry(peer=peer_named(1), last_height=1),
            ],
        )
        with pytest.raises(CallRefused) as refused:
            member._check_founders(round_, record)
        assert refused.value.code == "minority"


async def test_own_downtime_does_not_count_as_the_silence_of_others(autojump_clock):
    async with open_world(3) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        for number in range(3):
            world.crash(number)
        await trio.sleep(10 * PERIOD_S)
        await world.start(0)
        world.due(2)
        await trio.sleep(2 * PERIOD_S)
        assert world[0].merger.head_height == 1


async def test_late_joiner_catches_up_and_contributes_to_the_next_merge(autojump_clock):
    async with open_world(4) as world:
        world.crash(3)
        await trio.sleep(1)
        for point in (1, 2, 3):
            world.due(point)
            await world.committed(point, within_s=5)
        world[3].disk.files.clear()
        await world.start(3)
        await world.committed(3, within_s=5)
        assert world[3].numbers.contributed == [False]
        world.due(4)
        await world.committed(4, within_s=5)
        world.check_agreement()
        assert peer_named(3) in [c.peer for c in world[0].merger.head_record.record.contributors]


async def test_newcomer_adopts_a_chain_longer_than_the_retention_limit(autojump_clock):
    async with open_world(3) as world:
        world.crash(2)
        await trio.sleep(1)
        kept = LIMITS.merge_records_kept
        for point in range(1, kept + 6):
            world.due(point)
            await world.committed(point, within_s=5)
        assert len(world[0].disk.files) == kept + 1
        await world.start(2)
        await world.committed(kept + 5, within_s=10)
        world.due(kept + 6)
        await world.committed(kept + 6, within_s=5)
        world.check_agreement()
        assert not any(member.offences for member in world.up)


async def test_member_that_missed_a_commit_catches_up_before_the_next(autojump_clock):
    async with open_world(3) as world:
        world.due(1)
        await world.committed(1, within_s=5)
        world.crash(2)
        world.due(2)
        await world.committed(2, within_s=10)
        await world.start(2)
        world.due(3)  # The restarted member is one round behind when the call arrives.
        await world.committed(3, within_s=10)
        world.check_agreement()


async def test_members_prefetch_results_while_the_proposer_validates_them(autojump_clock):
    async with open_world(4) as world:
        for member in world.up:
            member.numbers.transfer_s = 1.0
        world.due(1)
        took_s = await world.committed(1, within_s=10)
        # Two transfers, each made once: inputs to the owners, then results to all members.
        assert 2.0 < took_s < 2.5
        for member in world.up:
            assert set(member.numbers.fetches.values()) == {1}
        world.check_agreement()


async def test_each_member_validates_a_record_once(monkeypatch, autojump_clock):
    validators = []

    def check(record, round_, shape, signer):
        validators.append(signer.peer)
        check_record(record, round_, shape, signer)

    monkeypatch.setattr(merge_member, "check_record", check)
    async with open_world(4) as world:
        for point in (1, 2):
            world.due(point)
            await world.committed(point, within_s=5)
            proposer = world[0].merger.head_record.record.ballot.proposer
            others = {member.peer for member in world.up} - {proposer}
            assert sorted(peer for peer in validators if peer != proposer) == sorted(others)
            validators.clear()


async def test_accept_waits_for_a_running_prefetch(autojump_clock):
    async with open_world(4) as world:
        slow = world[(proposer_of(world) + 1) % 4]
        slow.numbers.transfer_s = 1.5
        world.due(1)
        await world.committed(1, within_s=10)
        assert set(slow.numbers.fetches.values()) == {1}
        world.check_agreement()


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("seed", range(12))
async def test_random_faults_leave_one_chain(seed, autojump_clock):
    """With crashes, restarts and network partitions shorter than three periods, no height ever has two records."""
    rng = random.Random(seed)
    async with open_world(5, replicas=1 + seed % 2, seed=seed) as world:
        for point in range(1, 6):
            world.due(point)
            for _ in range(4):
                await trio.sleep(rng.random())
                match rng.randrange(4):
                    case 0:
                        world.crash(rng.randrange(5))
                    case 1:
                        left = set(rng.sample(range(5), rng.randint(1, 2)))
                        world.network.cut(
                            [peer_named(n) for n in left], [peer_named(n) for n in set(range(5)) - left]
                        )
                    case _:
                        world.network.heal()
                        await world.start(*(n for n in range(5) if not world[n].up))
                        world.due(point)
        world.network.heal()
        await world.start(*(n for n in range(5) if not world[n].up))
        world.due(6)
        with trio.fail_after(120):
            while not all(
                member.merger.head_record and member.merger.head_record.record.point == 6
                for member in world.up
            ):
                await trio.sleep(0.1)
        await world.committed(world[0].merger.head_height, within_s=10)
        world.check_agreement()
        names = {}
        for member in world.members.values():
            for path in member.disk.files:
                if path.startswith(RECORDS):
                    name = path.removeprefix(f"{RECORDS}/")
                    record = member.merger.chain.get(bytes.fromhex(name)).record
                    assert names.setdefault(record.height, name) == name
