"""A run repairs a loss spike by itself, and only a spike."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.merge.real_size.unstable import UnstableQuadratic
from gossamer.common.size_policy import Scale
from gossamer.gossip.membership.messages import DigestVote, NamedMerge, Votes
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.gossip.messages import REPAIRS_MAX
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.curve.spikes import FAR_NATS
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import run_id
from tests.netsim import checked_world
from tests.netsim.swarms.defense import stewarded_runs
from tests.netsim.swarms.defense.stewarded_runs import (
    found_together,
    head,
    height,
    loss,
    mark_as_faulty,
    merges,
    records,
    report,
    rollbacks,
    stays,
)
from tests.netsim.waiting import idle, until

STEP_S = 0.25
FRIENDS = checked_world.merging_every(
    4, replace(checked_world.SPEC, train=replace(checked_world.SPEC.train, steps=100_000)), step_s=STEP_S
)
PUBLIC = for_strangers(FRIENDS, stewarded_runs.public_run().stewards)
PROBLEM = QuadraticProblem(heterogeneity=0.05, learning_rate=0.02, curvature_spread=1.0)
REPAIR_S = 90
"""Ample time to notice a spike and to repair it."""


@pytest.fixture(autouse=True)
def unstable_learners(monkeypatch):
    monkeypatch.setattr(checked_world, "Quadratic", UnstableQuadratic)


def run(script, machines, spec=FRIENDS, **options):
    async def measuring(world):
        world.measures = ("start", "curve")
        await script(world)

    stewarded_runs.run(measuring, machines, spec, **{"step_s": STEP_S, "problem": PROBLEM} | options)


async def trained(world, count=None):
    nodes = await found_together(world, count)
    await until(lambda: all(node.mode.defense.rollbacks.kept.last_good_height for node in nodes), 120)
    await merges(nodes, 6)
    return nodes


def destabilize(nodes, safe_rate_factor=0.5):
    for node in nodes:
        trainer_of(node).learner.safe_rate_factor = safe_rate_factor


def rate_factors(nodes):
    return {trainer_of(node).learner.rate_factor for node in nodes}


def spike_warnings(node):
    return [problem for problem in node.problems() if "training loss has risen too" in problem]


@pytest.mark.parametrize(
    ("spec", "machines"), [(FRIENDS, 1), (FRIENDS, 3), (PUBLIC, 3)], ids=["alone", "friends", "strangers"]
)
def test_a_spike_is_repaired_once(spec, machines):
    async def script(world):
        nodes = await trained(world)
        before, last_good = loss(nodes[0]), height(nodes[0])
        destabilize(nodes)
        await until(lambda: rate_factors(nodes) == {0.5}, REPAIR_S)
        await merges(nodes, 8)
        (restored,) = rollbacks(nodes[0])
        assert 0.75 * last_good <= restored <= last_good + 1
        assert loss(nodes[0]) < before + 0.1
        assert not any(node.problems() for node in nodes)
        assert nodes[-1].mode.defense.rollbacks.status().rate_factor == 0.5

    run(script, machines, spec)


@pytest.mark.parametrize("spec", [FRIENDS, PUBLIC], ids=["friends", "strangers"])
def test_the_lower_rate_survives_a_restart_and_reaches_absent_and_new_members(spec):
    async def script(world):
        nodes = await trained(world, 3)
        await world.leave(2)
        await merges(nodes[:2], 5)
        destabilize(nodes[:2])
        await until(lambda: rate_factors(nodes[:2]) == {0.5}, REPAIR_S)
        await merges(nodes[:2], 2)
        world.kill(0)
        stored = await StoredRun.read(world.machines[0].disk, PastRun(run_id(spec), spec, 0))
        assert stored.rate_factor == 0.5
        nodes = [nodes[1], *[await world.start(number, bootstrap=1) for number in (0, 2, 3)]]
        await until(lambda: rate_factors(nodes) == {0.5}, 60)
        await merges(nodes, 3)
        assert head(nodes[-1]).review.repairs == 1

    run(script, 4, spec)


def test_repairs_are_bounded_and_the_next_spike_is_reported_with_commands():
    async def script(world):
        (node,) = await trained(world)
        destabilize([node], safe_rate_factor=0.0)
        await until(lambda: rate_factors([node]) == {0.5**REPAIRS_MAX}, REPAIRS_MAX * 2 * REPAIR_S)
        await until(lambda: spike_warnings(node), 2 * REPAIR_S)
        last = head(node).review.rollback_height
        await stays(lambda: head(node).review.rollback_height == last, REPAIR_S)
        (warning,) = node.problems()
        assert f"gossamer merge rollback {last}" in warning

    run(script, 1)


def test_a_spike_that_stops_the_merges_is_reported_with_a_way_back():
    async def script(world):
        (node,) = await trained(world)
        destabilize([node])
        await until(lambda: node.mode.recorder.curve.spikes.diverged_points, REPAIR_S)
        override(node.mode.recorder.offer, lambda honest, merge: None)
        trainer_of(node).learner._drift *= 3
        await until(node.problems, REPAIR_S)
        assert (
            f"gossamer merge rollback {node.mode.defense.rollbacks.kept.last_good_height}"
            in node.problems()[0]
        )

    run(script, 1)


@pytest.mark.parametrize(
    ("spec", "bad"), [(FRIENDS, 1), (PUBLIC, 1), (PUBLIC, 0)], ids=["friend", "stranger", "steward"]
)
def test_one_members_bad_data_causes_no_rollback(spec, bad):
    async def script(world):
        nodes = await trained(world)
        mark_as_faulty(world, [nodes[bad]])
        healthy = nodes[bad].losses.loss
        destabilize([nodes[bad]], safe_rate_factor=0.0)
        learner = trainer_of(nodes[bad]).learner
        learner._drift *= 5
        await until(lambda: nodes[bad].losses.loss > healthy + FAR_NATS, 30)
        await stays(lambda: not any(head(node).review.rollback_height for node in nodes), REPAIR_S)

    run(script, 3, spec)


@pytest.mark.parametrize(("spec", "liars"), [(FRIENDS, 1), (PUBLIC, 2)], ids=["one friend", "most strangers"])
def test_false_votes_cause_no_repair(spec, liars):
    async def script(world):
        nodes = await trained(world)
        kept = next(each for each in records(nodes[0]) if each.height == 8)
        merge = NamedMerge(height=kept.height, results=results_digest(kept.results))
        votes = Votes(blocked=[], rollback=None, repair=DigestVote(merges=(merge,), after=0))
        for node in nodes[-liars:]:
            report(node, votes=votes)
            node.mode.defense.votes.own_repair = votes.repair
        await merges(nodes, 8)
        assert not rollbacks(nodes[0])
        assert head(nodes[0]).review.repairs is UNSET

    run(script, 3, spec)


def test_a_paused_friend_does_not_hold_up_a_repair():
    async def script(world):
        nodes = await trained(world)
        world.pause(1)
        destabilize(nodes[:1])
        await until(lambda: all(rollbacks(node) for node in nodes), 2 * REPAIR_S)
        assert head(nodes[1]).review.repairs == 1

    run(script, 2)


def test_volunteers_report_a_spike_until_a_steward_returns_and_repairs_it():
    async def script(world):
        _, *volunteers = await trained(world)
        await world.leave(0)
        destabilize(volunteers)
        await until(lambda: all(map(spike_warnings, volunteers)), REPAIR_S)
        assert "steward" in spike_warnings(volunteers[0])[0]
        await stays(lambda: not rollbacks(volunteers[0]), 20)
        steward = await world.start(0, bootstrap=1)
        destabilize([steward])
        await until(lambda: rate_factors([steward, *volunteers]) == {0.5}, 2 * REPAIR_S)

    run(script, 3, PUBLIC)


def test_a_model_with_room_for_one_merge_keeps_the_good_one():
    problem = QuadraticProblem(dimension=1 << 16, learning_rate=0.02, curvature_spread=1.0)

    def kept(node):
        return sorted(int(owner.split("/")[1]) for owner in node.store.owners() if owner.startswith("kept/"))

    async def merge_until(node, last):
        while height(node) < last:
            await idle(100)
            await node.mode.merge_now(600)
        await idle(100)

    async def script(world):
        node = await world.start(0)
        await merge_until(node, 9)
        destabilize([node], safe_rate_factor=0.0)
        await merge_until(node, 24)
        assert kept(node) == [8, 24]
        await merge_until(node, 25)
        assert rollbacks(node) == [8]

    scale = Scale(1_700_000_000, problem.dimension)
    run(script, 1, checked_world.SPEC, problem=problem, scale=scale, step_s=10)
