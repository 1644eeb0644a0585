"""Honest nodes with real models reject bad data from Byzantine or faulty members and are unaffected by it.

``test_attackers`` runs every registered attacker against cheaper models.
"""

import math
from dataclasses import replace

import msgspec
import pytest
import torch
from trio.testing import MockClock

from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.queries import head_record_of, last_merge_of, live_weights_of, merge_count_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import SimMachine, World, open_world
from gossamer.node.costs import Costs
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.merging.values import MergeValues
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.learner import SliceReport
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.partition_sums import InputFault
from gossamer.training.spec.sections import NesterovSpec, PhaseSpec, ScheduleSpec
from tests.netsim.waiting import until
from tests.netsim.world import text_runs
from tests.netsim.world.text_runs import finished, global_weights_by_node, small_corpus

SPEC = msgspec.structs.replace(
    text_runs.SPEC,
    train=msgspec.structs.replace(text_runs.SPEC.train, steps=64),
    exchange=msgspec.structs.replace(text_runs.SPEC.exchange, every_steps=4),
)
COSTS = Costs(step_s=0.08)
EARLY_MERGE_SPEC = msgspec.structs.replace(
    SPEC,
    train=msgspec.structs.replace(SPEC.train, steps=128),
    schedule=ScheduleSpec(
        preset="custom", phases=(PhaseSpec(until=0.25, merges=1), PhaseSpec(until=1.0, merges=1))
    ),
)


async def start_all(world: World):
    for machine in world.machines:
        machine.costs = COSTS
    return await world.start_all()


async def add_attacker(world: World, name: str) -> SimMachine:
    """Start an additional member that behaves like the attacker ``name``."""
    mallory = world.add_machine(costs=COSTS)
    mallory.corrupt = ATTACKERS[name].corrupt
    await world.start(mallory.number, bootstrap=0)
    return mallory


@pytest.fixture(scope="module")
def corpus() -> Corpus:
    return small_corpus()


@pytest.mark.parametrize(
    "name", ["huge-fragments", pytest.param("lopsided-fragments", marks=pytest.mark.slow)]
)
async def test_oversized_weights_are_not_mixed_in(
    autojump_clock: MockClock, corpus: Corpus, name: str
) -> None:
    reason = ATTACKERS[name].offence
    async with open_world(EARLY_MERGE_SPEC, corpus, machines=2, seed=11) as world:
        nodes = await start_all(world)
        await until(lambda: all(merge_count_of(node) for node in nodes), seconds=60)
        await add_attacker(world, name)
        await until(lambda: all(node.contact.reputation.refusals[reason] for node in nodes), seconds=60)
        assert max(node.step for node in nodes) < EARLY_MERGE_SPEC.train.steps
        await until(lambda: finished(nodes), seconds=180)
        for node in nodes:
            assert exchanges_of(node).exchanger.mixes_failed <= node.contact.reputation.refusals[reason], (
                "a banned peer must not be asked again"
            )
            assert bool(torch.isfinite(live_weights_of(node)).all())
        assert len(global_weights_by_node(nodes)) == 1


async def test_repeatedly_excluded_member_resets_to_the_global_weights(
    autojump_clock: MockClock, corpus: Corpus, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = msgspec.structs.replace(
        SPEC,
        init="shared",
        outer=NesterovSpec(),
        schedule=ScheduleSpec(preset="custom", phases=(PhaseSpec(until=1.0, probability=0.0, merges=8),)),
    )
    async with open_world(spec, corpus, machines=4, seed=17) as world:
        nodes = await start_all(world)
        slow, made = nodes[-1], MergeValues._compute_sum

        def reject_slow_member(values, base, inputs, arrived):
            peers = [peer for peer, _, _ in inputs.blobs]
            if slow.contact.local in peers:
                return InputFault(
                    peers.index(slow.contact.local), RejectedValues("late", "too much at a time")
                )
            return made(values, base, inputs, arrived)

        monkeypatch.setattr(MergeValues, "_compute_sum", reject_slow_member)
        progress_retained: list[bool] = []
        rebase = slow.mode.merge_host.live.rebase

        def observe_rebase(move, change):
            progress_retained.append(not any(shard.is_replaced for shard in move.shards))
            rebase(move, change)

        slow.mode.merge_host.live.rebase = observe_rebase
        await until(lambda: len(progress_retained) >= 6, seconds=60)
        assert progress_retained[:6] == [True, True, True, False, True, True]
        assert not any(node.contact.reputation.is_banned(slow.contact.local) for node in nodes)


@pytest.mark.parametrize(
    "name",
    ["nan-inputs", *(pytest.param(name, marks=pytest.mark.slow) for name in ("short-inputs", "huge-inputs"))],
)
async def test_invalid_weights_are_excluded_from_merges(
    autojump_clock: MockClock, corpus: Corpus, name: str
) -> None:
    reason = ATTACKERS[name].offence
    async with open_world(SPEC, corpus, machines=3, seed=13) as world:
        nodes = await start_all(world)
        mallory = await add_attacker(world, name)
        await until(lambda: all(merge_count_of(node) == 2 for node in nodes), seconds=120)
        assert len(global_weights_by_node(nodes)) == 1
        for node in nodes:
            assert last_merge_of(node).contributors == sorted(node.contact.local for node in nodes)
            assert set(node.contact.reputation.refusals) <= {reason, "not-held"}
            assert bool(torch.isfinite(live_weights_of(node)).all())
        # If the attacker proposed every merge and omitted its own weights, no peer ever saw them.
        proposers = {head_record_of(node).ballot.proposer for node in nodes}
        assert any(node.contact.reputation.refusals[reason] for node in nodes) or proposers == {mallory.peer}


@pytest.mark.parametrize("loss", [math.nan, 1e30])
async def test_single_loss_overflow_does_not_hurt_reputation(
    autojump_clock: MockClock, corpus: Corpus, loss: float
) -> None:
    async with open_world(SPEC, corpus, machines=2, seed=14) as world:
        nodes = await start_all(world)
        train = trainer_of(nodes[0]).learner.run_slice
        losses = iter([loss])

        def overflow_once(steps: int) -> SliceReport:
            report = train(steps)
            return replace(report, loss=next(losses, report.loss))

        await until(lambda: nodes[0].step >= 32, seconds=60)
        trainer_of(nodes[0]).learner.run_slice = overflow_once
        await until(lambda: all(merge_count_of(node) == 2 for node in nodes), seconds=60)
        assert all(
            last_merge_of(node).contributors == sorted(node.contact.local for node in nodes) for node in nodes
        )
        assert all(node.contact.reputation.refusals.total() == 0 for node in nodes)
