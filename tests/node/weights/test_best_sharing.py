"""Members with the same held-out data end with the same best merge, whichever merges they have measured."""

import pytest
import trio
from msgspec.structs import replace

from gossamer.netsim.learners.quadratic import Quadratic
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.curve.choice import chosen_best
from gossamer.node.mode import chosen_best_of
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.weights.evaluation import best_sharing
from gossamer.training.inner.learner import HeldOutSample
from gossamer.training.spec.run_spec import parse_run_spec
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import finished
from tests.node.weights.overfitting_runs import SPEC_TEXT, measuring_world

BEST_HEIGHT, LAST_HEIGHT = 5, 13
SPEC = parse_run_spec(SPEC_TEXT.replace("steps = 800", f"steps = {40 * LAST_HEIGHT}"))


class Swarm:
    """A merge's loss depends on its weights alone, and is lowest at ``BEST_HEIGHT``."""

    def __init__(self, monkeypatch):
        self.heights, self.measures, self.offsets = {}, {}, {}
        self.sample = b"same"
        offer, measure = CurveRecorder.offer, CurveRecorder._measure

        def offer_some(recorder, merge):
            if self.measures.get(recorder._disk, bool)(merge.report.height):
                offer(recorder, merge)

        async def measure_by_weights(recorder, weights, *, step, height):
            measured, _ = await measure(recorder, weights, step=step, height=height)
            true_height = 0 if weights is None else self.heights.setdefault(weights.numpy().tobytes(), height)
            loss = (
                1
                + abs(true_height - BEST_HEIGHT) / 10
                + self.offsets.get(recorder._disk, lambda _: 0)(height)
            )
            return replace(measured, point=replace(measured.point, loss=loss), blocks=[loss]), 0.0

        async def loss_on_all_data(_evaluator, weights=None):
            """Weights that have no point yet are those of the final merge."""
            height = 0 if weights is None else self.heights.get(weights.numpy().tobytes(), 20)
            return 1 + abs(height - BEST_HEIGHT) / 10

        def sample(learner, original=Quadratic.held_out_sample):
            own = original(learner)
            return HeldOutSample(self.sample, own.size, own.pieces)

        monkeypatch.setattr(CurveRecorder, "offer", offer_some)
        monkeypatch.setattr(CurveRecorder, "_measure", measure_by_weights)
        monkeypatch.setattr(Evaluator, "loss", loss_on_all_data)
        monkeypatch.setattr(Quadratic, "held_out_sample", sample)


@pytest.fixture
def swarm(monkeypatch):
    return Swarm(monkeypatch)


def disk_of(node):
    return node.mode.recorder._disk


async def choices(nodes):
    """Wait for the end of the run as a daemon does, and return each node's chosen height and weights."""
    await until(lambda: finished(nodes), seconds=300)
    for node in nodes:
        await node.mode.wait_finished()
    return [
        (chosen_best_of(node.mode).point.height, (await node.mode.weights("best")).hash) for node in nodes
    ]


def height_of(node):
    return node.mode.merges.last.height if node.mode.merges.last else 0


async def test_members_that_measured_different_merges_choose_the_lowest_of_all(autojump_clock, swarm):
    async with measuring_world(SPEC, machines=3) as world:
        nodes = await world.start_all()
        for rest, node in enumerate(nodes):
            swarm.measures[disk_of(node)] = lambda height, rest=rest: height % 3 == rest
        ((height, _),) = set(await choices(nodes))
        assert height == BEST_HEIGHT
        for node in nodes:
            steps = [point.step for point in node.mode.recorder.curve.points]
            assert steps == sorted(steps)


@pytest.mark.parametrize("joins_after", [9, LAST_HEIGHT])
async def test_a_late_member_gets_a_best_merge_that_it_never_saw(autojump_clock, swarm, joins_after):
    async with measuring_world(SPEC, machines=2) as world:
        first = await world.start(0)
        await until(lambda: height_of(first) >= joins_after, seconds=300)
        ((height, _),) = set(await choices([first, await world.start(1, bootstrap=0)]))
        assert height == BEST_HEIGHT


async def test_a_member_that_was_down_during_the_best_merge_chooses_it_too(autojump_clock, swarm):
    async with measuring_world(machines=3) as world:
        *others, node = await world.start_all()
        await until(lambda: height_of(node) >= 2, seconds=300)
        world.power_cut(2)
        await until(lambda: height_of(others[0]) >= 10, seconds=300)
        ((height, _),) = set(await choices([*others, await world.start(2, bootstrap=0)]))
        assert height == BEST_HEIGHT


async def test_rounding_does_not_split_the_members(autojump_clock, swarm):
    """Each member finds its own of two equally good merges slightly better."""
    async with measuring_world(SPEC, machines=2) as world:
        nodes = await world.start_all()
        for own, node in zip((4, 6), nodes, strict=True):
            swarm.measures[disk_of(node)] = lambda height, own=own: height == own or height > 9
            swarm.offsets[disk_of(node)] = lambda height, own=own: -1e-5 * own * (height == own)
        assert len(set(await choices(nodes))) == 1


async def test_a_member_with_other_data_keeps_its_own_choice(autojump_clock, swarm):
    async with measuring_world(SPEC, machines=2) as world:
        same = await world.start(0)
        await until(lambda: same.mode.recorder.curve.sample, seconds=60)
        swarm.sample = b"other"
        other = await world.start(1, bootstrap=0)
        swarm.measures[disk_of(other)] = lambda height: height >= 8
        (first, _), (second, _) = await choices([same, other])
        assert first == BEST_HEIGHT < second


@pytest.mark.parametrize("lie", ["weights", "loss"])
async def test_a_false_offer_is_not_taken(autojump_clock, swarm, monkeypatch, lie):
    """The liar passes off merge 9 as the best one, or claims a loss that it does not have."""
    as_offer = best_sharing._as_offer

    def lying(best, curve):
        offer = as_offer(best, curve)
        if best.point.height != 9:
            return offer
        return replace(offer, loss=0.0, height=BEST_HEIGHT - 1 if lie == "weights" else 9)

    monkeypatch.setattr(best_sharing, "_as_offer", lying)
    async with measuring_world(SPEC, machines=2) as world:
        honest, liar = await world.start_all()
        swarm.measures[disk_of(liar)] = lambda height: height >= 9
        monkeypatch.setattr(liar.mode.best_sharing, "_consider", lambda *_: trio.lowlevel.checkpoint())
        assert [height for height, _ in await choices([honest, liar])] == [BEST_HEIGHT, 9]
        assert bool(honest.mode.best_sharing._fetched) == (lie == "loss")


async def test_members_agree_although_precision_shifts_their_losses(autojump_clock, swarm):
    async with measuring_world(SPEC, machines=2) as world:
        exact, rounded = await world.start_all()
        trainer_of(rounded).base_precision = "nf4"
        swarm.offsets[disk_of(rounded)] = lambda _: 0.6
        swarm.measures[disk_of(exact)] = lambda height: height >= 9
        ((height, _),) = set(await choices([exact, rounded]))
        assert height == BEST_HEIGHT


async def test_a_stranger_cannot_vouch_for_its_own_offer(autojump_clock, swarm, monkeypatch):
    monkeypatch.setattr(best_sharing, "is_for_strangers", lambda _: True)
    async with measuring_world(SPEC, machines=2) as world:
        first = await world.start(0)
        await until(lambda: height_of(first) >= 9, seconds=300)
        (own, _), (late, _) = await choices([first, await world.start(1, bootstrap=0)])
        assert own == BEST_HEIGHT < late


async def test_a_merge_that_was_rolled_back_is_never_chosen(autojump_clock, swarm):
    async with measuring_world(parse_run_spec(SPEC_TEXT + "[merge]\nrobust = true")) as world:
        node = await world.start(0)
        await until(lambda: node.mode.recorder.curve.is_rising, seconds=300)
        before = node.mode.recorder.curve
        assert chosen_best_of(node.mode).point.height == BEST_HEIGHT
        await node.mode.vote_rollback(BEST_HEIGHT - 1)
        await until(lambda: finished([node]), seconds=300)
        assert chosen_best(before, node.mode.merge_chain()) is None
        assert node.mode.recorder.curve.best.point.height > 8


async def test_a_brief_rise_long_ago_does_not_outweigh_the_last_merge(autojump_clock, swarm):
    async with measuring_world() as world:
        node = await world.start(0)
        swarm.measures[disk_of(node)] = lambda height: height <= BEST_HEIGHT + 1
        await until(lambda: node.mode.recorder.curve.better_merge(), seconds=300)
        assert chosen_best_of(node.mode).point.height == BEST_HEIGHT
        await until(lambda: height_of(node) >= 12, seconds=300)
        assert chosen_best_of(node.mode) is None


async def test_members_that_trained_apart_agree_after_they_have_met(autojump_clock, swarm):
    async with measuring_world(machines=2) as world:
        first, apart = await world.start(0), await world.start(1)
        swarm.offsets[disk_of(apart)] = lambda height: -0.001 * (height_of(apart) < 8)
        await until(lambda: height_of(apart) >= 7, seconds=300)
        await world.leave(1)
        await until(lambda: height_of(first) >= 12, seconds=300)
        assert len(set(await choices([first, await world.start(1, bootstrap=0)]))) == 1
