"""The daemon's own node in virtual time: it trains, mixes, merges, dies, comes back, and agrees."""

import random
from collections.abc import Callable, Sequence

import msgspec
import pytest
import trio
from trio.testing import MockClock

from gossamer.gossip.blobs.messages import CHUNK_BYTES
from gossamer.gossip.membership.members import SUSPECT_S_MIN
from gossamer.gossip.messages import ShardRef
from gossamer.netsim.world.world import World, open_world
from gossamer.node.checkpoints import FOLDER as CHECKPOINTS
from gossamer.node.daemon.control.describe import describe
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.p2p.transport import PeerId
from gossamer.training.data.corpus import Corpus
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.spec.sections import ScheduleSpec
from tests.netsim.small_world import open_small_world

SPEC = parse_run_spec("""
name = "small-world"
[model]
layers = 2
width = 16
heads = 2
context = 16
[data]
held_out_bytes = 4096
[train]
steps = 200
batch = 2
[exchange]
every_steps = 10
fragments = 2
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 2 }]
[merge]
wait_s_max = 20
""")


@pytest.fixture(scope="module")
def corpus() -> Corpus:
    return small_corpus()


def small_corpus(letters: bytes = b"abcdefgh ") -> Corpus:
    rng = random.Random(0)
    words = [bytes(rng.choices(letters, k=6)) for _ in range(200)]
    return Corpus.of([b" ".join(rng.choices(words, k=400)) for _ in range(60)])


async def until(condition: Callable[[], bool], *, seconds: float) -> float:
    """Wait for ``condition`` in virtual time; returns how long it took, and fails when it takes longer."""
    began_s = trio.current_time()
    with trio.fail_after(seconds):
        while not condition():
            await trio.sleep(0.1)
    return trio.current_time() - began_s


def finished(nodes: list[GossipNode]) -> bool:
    return all(node.phase == "finished" and node.merges.last is not None for node in nodes)


def anchors(nodes: list[GossipNode]) -> set[str]:
    return {node.merges.last.weights_hash for node in nodes if node.merges.last is not None}


def live(world: World) -> list[GossipNode]:
    return [machine.node for machine in world.machines if machine.node is not None]


async def test_four_nodes_train_mix_and_end_with_equal_anchors(
    autojump_clock: MockClock, corpus: Corpus
) -> None:
    async with open_world(SPEC, corpus, machines=4, seed=1) as world:
        nodes = await world.start_all()
        await until(lambda: finished(nodes), seconds=60)
        assert all(node.merges.count == 2 for node in nodes)
        assert len(anchors(nodes)) == 1
        assert all(node.exchanger.mixes > 5 for node in nodes)
        assert all(node.merges.last is not None and len(node.merges.last.contributors) == 4 for node in nodes)
        assert all(node.ledger.refusals.total() == 0 for node in nodes)


async def test_a_node_lets_go_of_parts_of_a_shard_that_is_never_asked_for_again(
    autojump_clock: MockClock,
) -> None:
    shard = ShardRef(root=bytes(32), size=2 * CHUNK_BYTES)
    async with open_small_world(SPEC, machines=1, seed=1) as world:
        (node,) = await world.start_all()
        node.fetcher.kept.keep(shard, [bytes(32)] * 2, [bytes(CHUNK_BYTES), b""], {})
        await trio.sleep(2.5 * node.limits.kept_chunks_s)
        assert not node.fetcher.kept.size_of(shard)


@pytest.mark.parametrize(
    "victim", [0, 1, *(pytest.param(number, marks=pytest.mark.slow) for number in (2, 3))]
)
async def test_any_node_can_die_and_the_rest_merge_without_it(autojump_clock: MockClock, victim: int) -> None:
    async with open_small_world(SPEC, machines=4, seed=2) as world:
        nodes = await world.start_all()
        await until(lambda: nodes[victim].trainer.step >= 50, seconds=60)
        world.kill(victim)
        rest = live(world)
        await until(lambda: finished(rest), seconds=90)
        assert len(anchors(rest)) == 1
        assert all(node.merges.last is not None and len(node.merges.last.contributors) == 3 for node in rest)


async def test_a_killed_node_resumes_under_its_name_and_joins_the_next_merge(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=4, seed=3) as world:
        nodes = await world.start_all()
        name = nodes[0].local
        await until(lambda: nodes[0].checkpoints.step >= 100, seconds=60)
        world.kill(0)
        await trio.sleep(1.0)
        again = await world.start(0)
        assert again.local == name
        await until(lambda: again.trainer.step >= 100, seconds=0.5)
        nodes = live(world)
        await until(lambda: finished(nodes), seconds=120)
        assert len(anchors(nodes)) == 1
        assert again.merges.last is not None
        assert name in again.merges.last.contributors


async def test_a_node_killed_between_commit_and_checkpoint_takes_the_anchor_again(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=3, seed=6) as world:
        nodes = await world.start_all()
        await until(lambda: nodes[1].merger.head_height == 1, seconds=60)
        world.kill(1)
        again = await world.start(1, bootstrap=0)
        await until(lambda: all(node.merges.count == 1 for node in (again, nodes[0], nodes[2])), seconds=5)
        assert again.merge_host.anchor is not None
        assert anchors([again, nodes[0], nodes[2]]) == anchors([nodes[0]])
        assert again.merges.last is not None
        assert again.local in again.merges.last.contributors
        assert again.merges.last.contributed


async def test_the_status_of_a_restarted_node_still_tells_all_of_its_last_merge(
    autojump_clock: MockClock,
) -> None:
    """All of it: how good its own weights were before the merge cannot be measured a second time."""
    async with open_small_world(SPEC, machines=3, seed=7) as world:
        nodes = await world.start_all()
        await until(lambda: all(node.merges.count == 2 for node in nodes), seconds=60)
        before = describe(nodes[1], device="cpu", parameters=0, unit="byte", name="").last_merge
        assert before is not None
        assert before.contributed
        assert before.loss_before is not None
        world.kill(1)
        again = await world.start(1, bootstrap=0)
        await until(lambda: again.merge_host.anchor is not None, seconds=1)
        assert describe(again, device="cpu", parameters=0, unit="byte", name="").last_merge == before
        assert weights_hash(again.trainer.read()) == weights_hash(nodes[0].trainer.read())


@pytest.mark.parametrize(("lost", "rotten"), [(1, True), (1, False), (2, True)])
async def test_who_has_lost_its_newest_weights_goes_on_from_the_last_merge(
    autojump_clock: MockClock, lost: int, rotten: bool
) -> None:
    """All of its checkpoints, or the newest alone, which is on the last merge while the one before is not."""
    async with open_small_world(SPEC, machines=3, seed=7) as world:
        nodes = await world.start_all()
        await until(lambda: all(node.merges.count == 2 for node in nodes), seconds=60)
        anchor, disk = nodes[1].merge_host.anchor, world.machines[1].disk
        world.kill(1)
        for path in sorted(disk.files_in(CHECKPOINTS), reverse=True)[:lost]:
            if rotten:
                disk.flip_bit(path, 100)
            else:
                await disk.delete(path)
        again = await world.start(1, bootstrap=0)
        apart = (again.trainer.read() - anchor).norm()
        await until(lambda: again.merge_host.anchor is not None, seconds=1)
        assert (again.trainer.read() - anchor).norm() < 0.1 * apart


async def test_a_full_disk_is_told_until_a_checkpoint_fits_again(autojump_clock: MockClock) -> None:
    async with open_small_world(SPEC, machines=1, seed=8) as world:
        machine = world.machines[0]
        node = await world.start(0)
        machine.disk.capacity_bytes = 0
        await until(lambda: "free disk space" in node.checkpointer.problem, seconds=30)
        assert node.current_problem()
        machine.disk.capacity_bytes = 1 << 30
        await until(lambda: node.checkpoints.step > 0 and not node.current_problem(), seconds=60)


async def test_the_dead_do_not_outvote_the_living_on_what_a_newcomer_follows(
    autojump_clock: MockClock,
) -> None:
    """They are told of for as long as there are few of them, with the merge that they died at."""
    async with open_small_world(SPEC, machines=4, seed=5) as world:
        nodes = [await world.start(number, bootstrap=0 if number else None) for number in range(3)]
        await until(lambda: len(nodes[0].members) == 2, seconds=10)
        world.kill(1)
        world.kill(2)
        late = await world.start(3, bootstrap=0)
        await until(lambda: len(late.swarm.heads()) == 3, seconds=5)
        await until(lambda: list(late.swarm.heads()) == [nodes[0].local], seconds=SUSPECT_S_MIN + 2.0)


async def test_a_late_node_takes_the_anchor_and_contributes_to_the_next_merge(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=4, seed=4) as world:
        nodes = [await world.start(number, bootstrap=0 if number else None) for number in range(3)]
        await until(lambda: all(node.merges.count == 1 for node in nodes), seconds=60)
        late = await world.start(3, bootstrap=1)
        await until(lambda: late.merges.count == 1, seconds=10)
        assert late.merges.last is not None
        assert not late.merges.last.contributed
        assert anchors([late]) == anchors(nodes)
        await until(lambda: finished([*nodes, late]), seconds=120)
        assert len(anchors([*nodes, late])) == 1


async def test_a_beginner_learns_from_its_elders_and_not_they_from_it(autojump_clock: MockClock) -> None:
    spec = msgspec.structs.replace(
        SPEC,
        train=msgspec.structs.replace(SPEC.train, steps=2000),
        schedule=ScheduleSpec(),
    )
    async with open_small_world(spec, machines=2, seed=5) as world:
        elder = await world.start(0)
        await until(lambda: elder.trainer.step >= 1000, seconds=90)
        beginner = await world.start(1, bootstrap=0)
        await until(lambda: beginner.exchanger.mixes > 0, seconds=20)
        assert beginner.trainer.step < 0.1 * elder.trainer.step
        assert elder.exchanger.mixes == 0
        await until(lambda: elder.exchanger.mixes > 0, seconds=60)
        assert beginner.trainer.step >= 0.1 * elder.trainer.step


async def test_a_merge_with_a_beginner_leaves_nobody_out(autojump_clock: MockClock) -> None:
    """Each sums one of the two fragments, and the beginner's own weights are no measure for the elder's."""
    spec = msgspec.structs.replace(
        SPEC,
        train=msgspec.structs.replace(SPEC.train, steps=2000),
        schedule=ScheduleSpec(preset="final-only"),
    )
    async with open_small_world(spec, machines=2, seed=6) as world:
        elder = await world.start(0)
        await until(lambda: elder.trainer.step >= 400, seconds=90)
        beginner = await world.start(1, bootstrap=0)
        await until(lambda: len(elder.members.alive(trio.current_time())) == 1, seconds=20)
        report = await elder.merges.merge_now(30)
        assert len(report.contributors) == 2
        assert elder.ledger.refusals.total() == beginner.ledger.refusals.total() == 0


async def test_an_anchor_found_again_late_does_not_replace_a_later_one(autojump_clock: MockClock) -> None:
    """A restarted node has caught up with a merge before it has found the results of the one it had."""
    async with open_small_world(SPEC, machines=4, seed=11) as world:
        nodes = await world.start_all()
        await until(lambda: all(node.merges.count == 1 for node in nodes), seconds=120)
        results_before = set(nodes[0].merger.head_record.record.results)
        world.kill(3)
        await nodes[0].merges.merge_now(120)
        late = await world.start(3, bootstrap=0)
        fetch, slowed = late.merge_host.fetch, []

        async def slow_fetch(
            ref: ShardRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
        ) -> None:
            if ref in results_before:
                slowed.append(ref)
                await trio.sleep(20)
            await fetch(ref, holders, timeout_s, volatile=volatile)

        late.merge_host.fetch = slow_fetch
        await until(lambda: late.merger.head_height >= 2, seconds=15)
        assert slowed
        await trio.sleep(60)
        assert late.merges.last is not None
        assert late.merges.last.height == late.merger.head_height
        assert anchors([late]) == anchors([nodes[0]])
