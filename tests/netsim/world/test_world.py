"""Production nodes in virtual time: training, mixing, merging, crashing, restarting and converging."""

from collections.abc import Sequence

import msgspec
import pytest
import trio
from trio.testing import MockClock

from gossamer.gossip.blobs.messages import CHUNK_BYTES
from gossamer.gossip.membership.members import SUSPECT_S_MIN
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.queries import (
    global_weights_of,
    head_record_of,
    height_of,
    last_merge_of,
    live_weights_of,
    merge_count_of,
)
from gossamer.netsim.world.world import open_world
from gossamer.node.daemon.control.describe import describe
from gossamer.node.model.requests import ModelFacts
from gossamer.node.state.checkpoints import FOLDER as CHECKPOINTS
from gossamer.node.weights.branches.host import LOADING_S_MAX
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.p2p.transport import PeerId
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.sections import ScheduleSpec
from tests.netsim.small_world import open_small_world
from tests.netsim.waiting import idle, until
from tests.netsim.world.text_runs import SPEC, finished, global_weights_by_node, live, small_corpus


@pytest.fixture(scope="module")
def corpus() -> Corpus:
    return small_corpus()


async def test_four_nodes_train_mix_and_end_with_equal_global_weights(
    autojump_clock: MockClock, corpus: Corpus
) -> None:
    async with open_world(SPEC, corpus, machines=4, seed=1) as world:
        nodes = await world.start_all()
        await until(lambda: finished(nodes), seconds=60)
        assert all(merge_count_of(node) == 2 for node in nodes)
        assert len(global_weights_by_node(nodes)) == 1
        assert all(exchanges_of(node).exchanger.mixes > 5 for node in nodes)
        assert all(
            last_merge_of(node) is not None and len(last_merge_of(node).contributors) == 4 for node in nodes
        )
        assert all(node.contact.reputation.refusals.total() == 0 for node in nodes)


async def test_chunks_of_an_abandoned_download_expire(
    autojump_clock: MockClock,
) -> None:
    blob = BlobRef(root=bytes(32), size=2 * CHUNK_BYTES)
    async with open_small_world(SPEC, machines=1, seed=1) as world:
        (node,) = await world.start_all()
        node.fetcher.partial_downloads.put(blob, [bytes(32)] * 2, [bytes(CHUNK_BYTES), b""], {})
        await trio.sleep(2.5 * node.contact.limits.kept_chunks_s)
        assert not node.fetcher.partial_downloads.size_of(blob)


@pytest.mark.parametrize(
    "victim", [0, 1, *(pytest.param(number, marks=pytest.mark.slow) for number in (2, 3))]
)
async def test_any_node_can_die_and_the_rest_merge_without_it(autojump_clock: MockClock, victim: int) -> None:
    async with open_small_world(SPEC, machines=4, seed=2) as world:
        nodes = await world.start_all()
        await until(lambda: nodes[victim].step >= 50, seconds=60)
        world.kill(victim)
        rest = live(world)
        await until(lambda: finished(rest), seconds=90)
        assert len(global_weights_by_node(rest)) == 1
        assert all(
            last_merge_of(node) is not None and len(last_merge_of(node).contributors) == 3 for node in rest
        )


async def test_killed_node_resumes_with_its_id_and_joins_the_next_merge(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=4, seed=3) as world:
        nodes = await world.start_all()
        name = nodes[0].contact.local
        await until(lambda: nodes[0].checkpoints.step >= 100, seconds=60)
        world.kill(0)
        await trio.sleep(1.0)
        again = await world.start(0)
        assert again.contact.local == name
        await until(lambda: again.step >= 100, seconds=0.5)
        nodes = live(world)
        await until(lambda: finished(nodes), seconds=120)
        assert len(global_weights_by_node(nodes)) == 1
        assert last_merge_of(again) is not None
        assert name in last_merge_of(again).contributors


async def test_node_killed_between_commit_and_checkpoint_adopts_the_merge_again(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=3, seed=6) as world:
        nodes = await world.start_all()
        await until(lambda: height_of(nodes[1]) == 1, seconds=60)
        world.kill(1)
        again = await world.start(1, bootstrap=0)
        await until(lambda: all(merge_count_of(node) == 1 for node in (again, nodes[0], nodes[2])), seconds=5)
        assert global_weights_of(again) is not None
        assert global_weights_by_node([again, nodes[0], nodes[2]]) == global_weights_by_node([nodes[0]])
        assert last_merge_of(again) is not None
        assert again.contact.local in last_merge_of(again).contributors
        assert last_merge_of(again).contributed


async def test_restarted_node_reports_its_last_merge_in_full(
    autojump_clock: MockClock,
) -> None:
    """This includes the loss before the merge, which cannot be measured again."""
    facts = ModelFacts(device="cpu", parameters=0, unit="byte")
    async with open_small_world(SPEC, machines=3, seed=7) as world:
        nodes = await world.start_all()
        await until(lambda: all(merge_count_of(node) == 2 for node in nodes), seconds=60)
        before = describe(nodes[1], facts, name="").last_merge
        assert before is not None
        assert before.contributed
        assert before.loss_before is not None
        world.kill(1)
        again = await world.start(1, bootstrap=0)
        await until(lambda: global_weights_of(again) is not None, seconds=1)
        assert describe(again, facts, name="").last_merge == before
        assert weights_hash(live_weights_of(again)) == weights_hash(live_weights_of(nodes[0]))


@pytest.mark.parametrize(("lost", "rotten"), [(1, True), (1, False), (2, True)])
async def test_node_that_lost_checkpoints_resumes_from_the_last_merge(
    autojump_clock: MockClock, lost: int, rotten: bool
) -> None:
    """It loses all checkpoints, or only the newest, which is the only one taken after the last merge."""
    async with open_small_world(SPEC, machines=3, seed=7) as world:
        nodes = await world.start_all()
        await until(lambda: all(merge_count_of(node) == 2 for node in nodes), seconds=60)
        global_weights, disk = global_weights_of(nodes[1]), world.machines[1].disk
        world.kill(1)
        for path in sorted(disk.files_in(CHECKPOINTS), reverse=True)[:lost]:
            if rotten:
                disk.flip_bit(path, 100)
            else:
                await disk.delete(path)
        again = await world.start(1, bootstrap=0)
        apart = (live_weights_of(again) - global_weights).norm()
        await until(lambda: global_weights_of(again) is not None, seconds=1)
        assert (live_weights_of(again) - global_weights).norm() < 0.1 * apart


async def test_full_disk_is_reported_until_a_checkpoint_fits(autojump_clock: MockClock) -> None:
    async with open_small_world(SPEC, machines=1, seed=8) as world:
        machine = world.machines[0]
        node = await world.start(0)
        machine.disk.capacity_bytes = 0
        await until(lambda: "free disk space" in node.mode.checkpointer.problem, seconds=30)
        assert node.current_problem()
        machine.disk.capacity_bytes = 1 << 30
        await until(lambda: node.checkpoints.step > 0 and not node.current_problem(), seconds=60)


async def test_heads_of_dead_members_do_not_mislead_a_newcomer(
    autojump_clock: MockClock,
) -> None:
    """While they are few, dead members are still gossiped, along with the head that they had when they died."""
    async with open_small_world(SPEC, machines=4, seed=5) as world:
        nodes = [await world.start(number, bootstrap=0 if number else None) for number in range(3)]
        await until(lambda: len(nodes[0].contact.members) == 2, seconds=10)
        world.kill(1)
        world.kill(2)
        late = await world.start(3, bootstrap=0)
        await until(lambda: len(late.contact.swarm.heads()) == 3, seconds=5)
        await until(
            lambda: list(late.contact.swarm.heads()) == [nodes[0].contact.local], seconds=SUSPECT_S_MIN + 2.0
        )


async def test_late_node_adopts_the_global_weights_and_joins_the_next_merge(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=4, seed=4) as world:
        nodes = [await world.start(number, bootstrap=0 if number else None) for number in range(3)]
        await until(lambda: all(merge_count_of(node) == 1 for node in nodes), seconds=60)
        late = await world.start(3, bootstrap=1)
        await until(lambda: merge_count_of(late) == 1, seconds=10)
        assert last_merge_of(late) is not None
        assert not last_merge_of(late).contributed
        assert global_weights_by_node([late]) == global_weights_by_node(nodes)
        await until(lambda: finished([*nodes, late]), seconds=120)
        assert len(global_weights_by_node([*nodes, late])) == 1


async def test_newcomer_mixes_one_way_while_it_is_warming_up(autojump_clock: MockClock) -> None:
    spec = msgspec.structs.replace(
        SPEC,
        train=msgspec.structs.replace(SPEC.train, steps=2000),
        schedule=ScheduleSpec(),
    )
    async with open_small_world(spec, machines=2, seed=5) as world:
        ahead = await world.start(0)
        await until(lambda: ahead.step >= 1000, seconds=90)
        newcomer = await world.start(1, bootstrap=0)
        await until(lambda: exchanges_of(newcomer).exchanger.mixes > 0, seconds=20)
        assert newcomer.step < 0.1 * ahead.step
        assert exchanges_of(ahead).exchanger.mixes == 0
        await until(lambda: exchanges_of(ahead).exchanger.mixes > 0, seconds=60)
        assert newcomer.step >= 0.1 * ahead.step


async def test_merge_with_a_newcomer_includes_both_members(autojump_clock: MockClock) -> None:
    """Each member sums one partition. The newcomer must not judge the other's weights by its own."""
    spec = msgspec.structs.replace(
        SPEC,
        train=msgspec.structs.replace(SPEC.train, steps=2000),
        schedule=ScheduleSpec(preset="final-only"),
    )
    async with open_small_world(spec, machines=2, seed=6) as world:
        ahead = await world.start(0)
        await until(lambda: ahead.step >= 400, seconds=90)
        newcomer = await world.start(1, bootstrap=0)
        await until(lambda: len(ahead.contact.members.alive(trio.current_time())) == 1, seconds=20)
        report = await ahead.mode.merge_now(30)
        assert len(report.contributors) == 2
        assert ahead.contact.reputation.refusals.total() == newcomer.contact.reputation.refusals.total() == 0


async def test_slow_recovery_of_old_global_weights_does_not_replace_newer_ones(
    autojump_clock: MockClock,
) -> None:
    """A restarted node catches up with a new merge before it has fetched the results of its old one."""
    async with open_small_world(SPEC, machines=4, seed=11) as world:
        nodes = await world.start_all()
        await until(lambda: all(merge_count_of(node) == 1 for node in nodes), seconds=120)
        results_before = set(head_record_of(nodes[0]).results)
        world.kill(3)
        await nodes[0].mode.merge_now(120)
        late = await world.start(3, bootstrap=0)
        fetch, slowed = late.mode.merge_host.blobs.fetch, []

        async def slow_fetch(
            ref: BlobRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
        ) -> None:
            if ref in results_before:
                slowed.append(ref)
                await trio.sleep(LOADING_S_MAX + 20)
            await fetch(ref, holders, timeout_s, volatile=volatile)

        late.mode.merge_host.blobs.fetch = slow_fetch
        await until(lambda: height_of(late) >= 2, seconds=LOADING_S_MAX + 15)
        assert slowed
        await idle(len(results_before) * (LOADING_S_MAX + 20))
        assert last_merge_of(late) is not None
        assert last_merge_of(late).height == height_of(late)
        assert global_weights_by_node([late]) == global_weights_by_node([nodes[0]])
