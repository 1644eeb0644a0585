"""Runs with ``merge.robust`` withstand faulty members, and let honest ones block a member and roll back."""

import msgspec
import pytest
import torch
import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.gossip.merge.defense.auditor import SumAuditor
from gossamer.gossip.merge.messages import Ballot, MergeAccept
from gossamer.gossip.merge.rules.record import owners_in, restored_height
from gossamer.gossip.merge.rules.standings import ACCEPTED_TO_VOTE, ADMISSION_ROUNDS
from gossamer.netsim.world import adversaries
from gossamer.netsim.world.attackers import ROBUST_RUN_ATTACKERS
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import global_weights_of, height_of, live_weights_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.history.run_history import RunHistory
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import merging_every, with_merge
from tests.netsim.swarms.robust_runs import PRIVATE, head, merges, records, run, start, status
from tests.netsim.waiting import until

PUBLIC = for_strangers(PRIVATE)
CONVERGED = 0.35
"""The distance starts between 1.3 and 2.2. A model that neglects some members' data stays about 0.25 away."""


def peers_in(entries):
    return {entry.peer for entry in entries}


def distance(node):
    return (global_weights_of(node) - trainer_of(node).learner.optimum).square().mean()


@pytest.mark.parametrize("name", ROBUST_RUN_ATTACKERS)
def test_a_public_run_converges_despite_an_attacker(name):
    async def script(world):
        nodes = await start(world, ROBUST_RUN_ATTACKERS[name].corrupt)
        await merges(nodes, 12)
        assert all(distance(node) < CONVERGED for node in nodes)
        assert peers_in(head(nodes[0]).roster) >= {node.contact.local for node in nodes}
        assert not any(map(restored_height, records(nodes[0])))

    run(script, spec=PUBLIC)


def test_a_member_that_sends_noise_is_left_out_and_told_but_not_banned():
    async def script(world):
        nodes = await start(world, adversaries.sending_noise(4.0))
        faulty = world.machines[-1].node
        await until(lambda: any("left out this node's training" in text for text in faulty.problems()), 300)
        await merges(nodes, 8)
        (described,) = [peer for peer in status(nodes[0]).peers if peer.peer == faulty.contact.local]
        assert described.in_merges.rejected >= 6
        assert described.state == "alive"

    run(script, machines=3)


def test_a_wrong_sum_convicts_its_owner_before_every_member():
    async def script(world):
        nodes = await start(world, adversaries.lying_owner())
        liar = world.machines[-1].peer
        # Proposing its own wrong sum would get it banned before any member had evidence to pass on.
        world.machines[-1].node.mode.merger._turns._may_propose = lambda: False
        await until(lambda: all(node.contact.reputation.is_expelled(liar) for node in nodes), 120)
        assert all("signed a wrong sum" in node.contact.reputation.block_list[liar] for node in nodes)
        await merges(nodes, 5)
        assert liar not in peers_in(head(nodes[0]).roster)

    run(script, spec=PUBLIC)


def test_owners_that_collude_are_caught_before_their_sum_is_committed():
    async def script(world):
        liars = {machine.peer for machine in world.machines[-2:]}
        nodes = await start(world, adversaries.lying_owner(liars), faulty=2)
        await until(lambda: all(map(nodes[0].contact.reputation.is_expelled, liars)), 300)
        await merges(nodes, 2)
        assert distance(nodes[0]) < CONVERGED

    run(script, spec=PUBLIC, machines=5)


def test_a_sum_is_doubted_if_it_is_longer_than_the_members_input_but_not_if_shorter():
    async def script(world):
        node, *_ = await start(world)
        host = node.mode.merge_host
        values = torch.linspace(-1, 1, host.values.partitions.size(0))
        codec = host.values.rules.outer.optimizer.codec
        short, own, long = [await node.store.put(codec.encode(scale * values)) for scale in (0.3, 1, 3)]
        assert await host.judge.is_plausible(0, short, own)
        assert not await host.judge.is_plausible(0, long, own)

    run(script, spec=PUBLIC, machines=2, checked=False)


def test_false_evidence_counts_against_the_accuser():
    async def script(world):
        nodes = await start(world, adversaries.accusing_falsely)
        await until(lambda: any(node.contact.reputation.refusals["false-evidence"] for node in nodes), 60)
        assert not any(node.contact.reputation.block_list for node in nodes)

    run(script, spec=PUBLIC)


def test_proposers_cannot_drop_contributions_or_shrink_the_electorate():
    async def script(world):
        allies = {machine.peer for machine in world.machines[-2:]}
        nodes = await start(world, adversaries.dropping_proposer(allies), faulty=2)
        await merges(nodes, 8)
        honest = {node.contact.local for node in nodes}
        # The allies may impose the first merge, and so be half of the second one's electorate.
        assert all(peers_in(record.contributors) >= honest for record in records(nodes[0])[2:])
        assert len(head(nodes[0]).roster) == 5

    run(script, machines=5)


def test_proposers_that_invent_results_do_not_hold_up_the_merges():
    async def script(world):
        nodes = await start(world, adversaries.inventing_proposer, faulty=2)
        await merges(nodes, 2)
        began_s = trio.current_time()
        await merges(nodes, 14)
        assert trio.current_time() - began_s < 16 * 2  # Simulated seconds.

    run(script, machines=5, spec=PUBLIC)


def test_a_forged_record_earns_a_vote_to_block_and_no_local_ban():
    async def script(world):
        nodes, forger = await start(world, adversaries.inventing_proposer), world.machines[-1].peer
        await until(lambda: all(node.contact.reputation.is_expelled(forger) for node in nodes), 120)
        assert not any(node.contact.reputation.refusals["signature"] for node in nodes)
        await merges(nodes, 3)
        assert peers_in(head(nodes[0]).contributors) == {node.contact.local for node in nodes}

    run(script, machines=5, spec=PUBLIC)


def test_a_live_member_keeps_its_vote_without_contributing_and_a_dead_one_loses_it():
    async def nothing(parent, moved, precision):
        return None

    async def script(world):
        nodes = await start(world)
        await merges(nodes, 2)
        nodes[3].mode.merge_host.contributions.contribute = nothing
        await merges(nodes, 6)
        assert (len(head(nodes[0]).contributors), len(head(nodes[0]).roster)) == (3, 4)
        world.kill(3)
        await until(lambda: len(head(nodes[0]).roster) == 3, 70)

    run(script, spec=merging_every(5, PRIVATE), checked=False)


def test_newcomers_earn_their_votes_one_at_a_time_and_cannot_outvote_the_founders():
    async def script(world):
        founders = [await world.start(0), await world.start(1, bootstrap=0)]
        await merges(founders, 2)
        for machine in world.machines[2:]:
            machine.corrupt = adversaries.voting_falsely
            await world.start(machine.number, bootstrap=0)
        await merges(founders, ACCEPTED_TO_VOTE - 2)
        assert (len(head(founders[0]).contributors), len(head(founders[0]).roster)) == (5, 2)
        assert not any(map(restored_height, records(founders[0])))
        assert sum(peer.in_merges.accepted_to_vote is not None for peer in status(founders[0]).peers) == 3
        await until(lambda: len(head(founders[0]).roster) > 2, 200)
        assert len(head(founders[0]).roster) == 3
        assert head(founders[0]).height % ADMISSION_ROUNDS == 0

    run(script, spec=msgspec.structs.replace(PUBLIC, outliers="keep"), machines=5, checked=False)


def test_the_halves_of_a_public_run_reunite_after_each_has_removed_the_other():
    async def script(world):
        nodes = await start(world)
        await merges(nodes, 2)
        peers = [machine.peer for machine in world.machines]
        world.network.cut(peers[:2], peers[2:])
        await until(lambda: all(len(head(node).roster) == 2 for node in nodes), 120)
        world.network.heal()
        await until(lambda: all(len(head(node).contributors) == 4 for node in nodes), 300)

    run(script, spec=merging_every(8, PUBLIC), checked=False)


def has_accepted(node):
    merger = node.mode.merger
    return merger.member._acceptor(merger.chain.current_round).accepted is not None


async def cut_power_during_a_merge(world, acceptors):
    """Restart all machines once that many have accepted a record. Return its height, and the new nodes."""
    nodes = await start(world)
    await merges(nodes, 2)
    await until(lambda: sum(map(has_accepted, nodes)) == acceptors, 60, poll_s=0.001)
    height = max(height_of(node) for node in nodes) + 1
    for machine in world.machines:
        world.power_cut(machine.number)
    await trio.sleep(5)
    return height, await world.start_all()


def test_members_that_lost_their_inputs_in_a_power_cut_finish_the_interrupted_merge():
    async def script(world):
        height, nodes = await cut_power_during_a_merge(world, acceptors=2)
        await until(lambda: all(height_of(node) > height for node in nodes), 30)

    run(script, spec=PUBLIC)


def test_members_that_were_away_are_not_missed_in_an_interrupted_merge(log_entries):
    async def script(world):
        nodes = await start(world)
        await merges(nodes, 2)
        world.kill(3)
        await merges(nodes[:3], 1)
        await until(lambda: sum(map(has_accepted, nodes[:3])) == 2, 60, poll_s=0.001)
        height = height_of(nodes[0])
        for number in range(3):
            world.power_cut(number)
        nodes = await world.start_all()
        await until(lambda: height_of(nodes[0]) > height, 60)
        assert len(head(nodes[0]).contributors) == 3
        assert not [entry for entry in log_entries if entry["event"] == "objected to a merge"]

    run(script, seed=2)  # With some seeds, the interrupted merge is replaced by one of all four.


def test_member_with_a_full_disk_is_not_missed(log_entries):
    async def script(world):
        nodes = await start(world)
        await merges(nodes, 2)
        world.machines[3].disk.capacity_bytes = 0
        await merges(nodes[:3], 2)
        assert not [entry for entry in log_entries if entry["event"] == "objected to a merge"]

    run(script)


def test_members_do_not_object_to_a_record_that_they_have_accepted(monkeypatch):
    objectors = set()

    async def doubts(auditor, record, round_):
        objectors.add(auditor._swarm.local)
        return True

    async def script(world):
        height, nodes = await cut_power_during_a_merge(world, acceptors=2)
        monkeypatch.setattr(SumAuditor, "doubts", doubts)
        await until(lambda: any(height_of(node) >= height for node in nodes), 300)
        assert 1 <= len(objectors) <= 2, "only the two members that have not accepted the record"

    run(script, spec=PUBLIC)


def test_a_proposer_drops_its_objection_to_a_record_that_enough_others_have_accepted(monkeypatch):
    async def doubts(*_):
        return True

    async def script(world):
        nodes = await start(world)
        await merges(nodes, 2)
        merger, record = nodes[0].mode.merger, head(nodes[0])
        peers = [node.contact.local for node in nodes]

        async def propose_again(proposer):
            ballot = Ballot(attempt=9, proposer=proposer)
            request = MergeAccept(ballot=ballot, record=record, holders=peers[2:], disputed=[], timeout_s=1.0)
            async with merger.guard.check_proposal(merger.chain.current_round, request, lists_present=False):
                pass

        monkeypatch.setattr(SumAuditor, "doubts", doubts)
        with pytest.raises(CallRefused, match="is refused"):
            await propose_again(peers[2])  # Another proposer's word on the acceptors counts for nothing.
        await propose_again(peers[0])

    run(script)


def test_an_objection_to_dropped_contributions_ends_once_any_majority_has_proposed_the_record():
    async def script(world):
        nodes = await start(world)
        await merges(nodes, 2)
        merger, peers = nodes[0].mode.merger, [node.contact.local for node in nodes]
        own = [entry for entry in head(nodes[0]).contributors if entry.peer == peers[0]]
        record = msgspec.structs.replace(head(nodes[0]), contributors=own, updates=[], absent=[peers[3]])

        async def all_offered(_, round_, expected):
            return expected

        async def is_refused(proposer):
            ballot = Ballot(attempt=9, proposer=proposer)
            request = MergeAccept(ballot=ballot, record=record, holders=[], disputed=[], timeout_s=1.0)
            try:
                async with merger.guard.check_proposal(round_, request, lists_present=True):
                    return False
            except CallRefused:
                return True

        round_ = merger.chain.round_after(record.parent)
        override(merger.guard._offered, all_offered)
        assert [await is_refused(peer) for peer in (peers[3], peers[1], peers[2])] == [True, True, False]

    run(script, spec=PUBLIC)


def test_a_majority_of_blocks_expels_a_member_until_they_are_withdrawn():
    async def script(world):
        *nodes, target = await start(world)
        peer = target.contact.local
        await merges(nodes, 2)
        await nodes[0].block_list.block(peer)
        await merges(nodes, 4)
        assert peer in peers_in(head(nodes[0]).contributors), "one of three is no majority"
        await nodes[1].block_list.block(peer)
        await until(lambda: peer not in peers_in(head(nodes[2]).roster), 30)
        assert nodes[2].contact.reputation.is_expelled(peer)
        world.kill(1)
        nodes[1] = await world.start(1, bootstrap=0)
        await merges(nodes, 4)
        assert peer not in peers_in(head(nodes[1]).contributors)
        await nodes[1].block_list.unblock(peer)
        await until(lambda: peer in peers_in(head(nodes[0]).contributors), 300)

    run(script, checked=False)


def test_without_the_robust_rules_a_block_is_a_lasting_local_ban():
    async def script(world):
        first, second = await start(world)
        await merges([first, second], 1)
        await first.block_list.block(second.contact.local)
        world.kill(0)
        first = await world.start(0, bootstrap=1)
        await trio.sleep(20)
        assert not first.runtime.transport.peers()
        assert any("blocked by" in problem for problem in second.problems()), second.problems()
        with pytest.raises(GossamerError, match="keeps no earlier merges"):
            await first.mode.vote_rollback(1)

    run(script, spec=with_merge(PRIVATE, robust=msgspec.UNSET), machines=2, checked=False)


def test_a_majority_returns_everyone_to_a_kept_merge_once():
    async def script(world):
        nodes = await start(world)
        await merges(nodes, 3)
        target = head(nodes[0])
        await merges(nodes, 2)
        await nodes[0].mode.vote_rollback(target.height)
        world.kill(0)
        nodes[0] = await world.start(0, bootstrap=1)
        await merges(nodes, 4)
        assert not any(map(restored_height, records(nodes[0]))), "one of three is no majority"
        await nodes[1].mode.vote_rollback(target.height)
        await merges(nodes, 8)
        (rollback,) = filter(restored_height, records(nodes[2]))
        assert rollback.results == target.results
        assert not any(merge.voters for node in nodes for merge in status(node).rollback.merges)
        with pytest.raises(GossamerError, match="has not kept merge 9"):
            await nodes[0].mode.vote_rollback(9)

    run(script, machines=3)


def test_a_member_may_be_far_ahead_in_the_merge_after_a_rollback():
    async def script(world):
        nodes = await start(world)
        await merges(nodes, 4)
        for node in nodes:
            await node.mode.vote_rollback(1)
        await until(lambda: restored_height(head(nodes[0])), 60)
        await merges(nodes, 0)
        learner = trainer_of(nodes[1]).learner
        for node in nodes:
            node.hold_training()
        learner.write(5 * learner.read())
        await nodes[0].mode.merge_now(60)
        assert len(head(nodes[0]).contributors) == 2

    run(script, machines=2, checked=False)


def ruining_sums(node):
    """Replace every sum after the twelfth merge by a large one, which passes the checks of magnitude."""
    host = node.mode.merge_host
    honest = host.sums.sum_partition

    async def sum_partition(parent, partition, inputs, trust):
        result = await honest(parent, partition, inputs, trust)
        if height_of(node) < 12:
            return result
        data = host.values.rules.outer.optimizer.codec.encode(
            torch.ones(host.values.partitions.size(partition))
        )
        update = await node.store.put(data, volatile=True)
        return msgspec.structs.replace(
            result, update=update, blob=await host.sums.apply_update(parent, partition, update)
        )

    host.sums.sum_partition = sum_partition


async def start_with_a_ruining_owner(world):
    """Return the honest nodes. The model has one partition, whose owner follows from the run's id."""
    world.measures = ["curve"]
    nodes = await start(world)
    await merges(nodes, 3)
    round_, shape = nodes[0].mode.merger.chain.current_round, nodes[0].mode.shape
    ((owner,),) = owners_in(round_, head(nodes[0]).contributors, shape).values()
    (machine,) = [each for each in world.machines if each.peer == owner]
    machine.corrupt = ruining_sums
    ruining_sums(machine.node)
    return [node for node in nodes if node is not machine.node]


def test_members_vote_down_a_merge_that_worsens_their_loss():
    async def script(world):
        nodes = await start_with_a_ruining_owner(world)
        await until(lambda: any(restored_height(record) for record in records(nodes[0])), 120)
        assert any("voted against it" in problem for node in nodes for problem in node.problems())
        for _ in range(8):
            await merges(nodes, 1)
            assert distance(nodes[0]) < 0.3

    run(script)


def test_one_of_two_members_keeps_its_own_copy_and_says_so():
    async def script(world):
        (node,) = await start_with_a_ruining_owner(world)
        await until(lambda: any("keeps training its own copy" in problem for problem in node.problems()), 120)
        for _ in range(6):
            await merges([node], 1)
            assert (live_weights_of(node) - trainer_of(node).learner.optimum).square().mean() < 0.3

    run(script, machines=2)


def test_an_honest_swarm_that_evaluates_its_merges_rejects_none():
    async def script(world):
        world.measures = ["curve"]
        nodes = await start(world)
        await merges(nodes, 15)
        assert not any(map(restored_height, records(nodes[0])))
        assert not any(node.problems() for node in nodes)

    run(script, spec=PUBLIC)


def test_rejected_contributions_are_not_credited():
    async def script(world):
        nodes = await start(world, adversaries.sending_noise(5.0))
        await merges(nodes, 10)
        history = RunHistory()
        history.count_merges(nodes[0].mode.merge_chain(), world.spec)
        for standing in head(nodes[0]).review.standings:
            assert history.contribution_of(standing.peer).merges == standing.accepted
        assert history.contribution_of(world.machines[-1].peer).share < 0.15

    run(script, machines=3)
