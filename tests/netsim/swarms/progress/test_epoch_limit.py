"""A run with shared data ends once its epochs are read, however many members it has and whenever they come."""

import random
import statistics
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from gossamer.gossip.reputation import ROUTINE
from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world import adversaries
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.network import HOME_LINK, open_sim_network
from gossamer.netsim.world.queries import have_one_head
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.weights.pacing import epoch_limit
from gossamer.node.weights.status import remaining_s
from gossamer.training.data.sharing import SharedReader
from gossamer.training.inner.optimizers import learning_rate
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.pretraining import pretraining_outer
from gossamer.training.spec.recommended import LINEAR_DECAY
from gossamer.training.spec.run_spec import parse_run_spec, run_id
from gossamer.training.spec.shared_data import EXTRA_READING_POWER
from tests.conftest import deterministic_run

STEPS, BATCH, STEP_S = 600, 4, 0.5
SEQUENCES = STEPS * BATCH


def spec_with(epochs, more=""):
    return parse_run_spec(f"""
name = "shared"
train = {{ steps = {STEPS}, batch = {BATCH} }}
exchange.every_steps = 10
merge.wait_s_max = 10
data.source = "text"
data.shared = {{ epochs = {epochs}, {more} size_bytes = 1, listing = "{"0" * 64}", listing_bytes = 1 }}
""")


class Numbered:
    """Implements ``Sequences``."""

    tokens = SEQUENCES

    def __len__(self):
        return SEQUENCES

    def digest(self):
        return b"data"


class ReadingLearner(Quadratic):
    """Adds the numbers of the sequences that its steps would read to ``seen``."""

    def __init__(self, spec, seen, machine):
        super().__init__(spec, QuadraticProblem(), run=run_id(spec), peer=machine.peer, part=None)
        self.reader, self._seen = SharedReader(Numbered(), run=run_id(spec), peer=machine.peer), seen

    def run_slice(self, steps):
        self._seen += self.reader.take(steps * BATCH).tolist()
        return super().run_slice(steps)


def read_in(spec, speeds, script=World.start_all):
    """Return the sequences that the members read until the run ends, once they all have the final merge."""
    seen = []

    async def main():
        async with (
            open_sim_network(random.Random(1), link=HOME_LINK) as network,
            trio.open_nursery() as nursery,
        ):
            world = World(network, nursery, spec=spec, seed=1, learners=partial(ReadingLearner, spec, seen))
            for speed in speeds:
                world.add_machine(costs=Costs(step_s=STEP_S / speed))
            with trio.fail_after(2 * STEPS * STEP_S):
                nodes = await script(world)
                for node in nodes:
                    await node.mode.wait_finished()
            assert have_one_head(nodes)
            assert all(trainer_of(node).stage[1] >= 0.9 * STEPS for node in nodes)  # The rate has decayed.
            assert {reason for node in nodes for reason in node.contact.refusals()} <= ROUTINE
            nursery.cancel_scope.cancel()

    with deterministic_run(1), fast_sleep():
        trio.run(main, clock=SimClock())
    return seen


def coverage(seen):
    return len({number % SEQUENCES for number in seen}) / SEQUENCES


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("speeds", [[1], [1, 1], [1, 1, 1, 1, 1, 1], [3, 1, 0.3]], ids=str)
def test_one_epoch_is_read_once_by_any_number_of_members(speeds):
    seen = read_in(spec_with(1), speeds)
    assert 0.98 <= len(seen) / SEQUENCES <= 1.1
    assert coverage(seen) >= 0.96


@pytest.mark.parametrize(
    ("speeds", "most", "epochs"),
    [
        ([1], 4, 1),
        ([1] * 4, 4, 4**EXTRA_READING_POWER),
        ([3, 0.5, 0.5], 4, (4 / 3) ** EXTRA_READING_POWER),
        ([1] * 4, 1.2, 1.2),
    ],
    ids=["alone", "equal", "unequal", "limited"],
)
def test_a_swarm_reads_more_in_proportion_to_its_added_speed(speeds, most, epochs):
    seen = read_in(spec_with(1, f"swarm_epochs_max = {most},"), speeds)
    assert 0.97 <= len(seen) / SEQUENCES / epochs <= 1.1


def test_a_stranger_with_six_times_the_speed_counts_as_far_as_it_is_believed():
    seen = read_in(for_strangers(spec_with(1)), [3, 0.5, 0.5])
    assert 0.98 <= len(seen) / SEQUENCES * (4 + 2) / 8 <= 1.1


@pytest.mark.parametrize("fault", ["full disk", "cut off"])
def test_a_member_makes_up_for_the_steps_that_its_friend_cannot_merge(fault):
    async def script(world):
        node, _ = await world.start_all()
        await trio.sleep(20)
        if fault == "full disk":
            world.machines[1].disk.capacity_bytes = 0
        else:
            world.network.split(lambda peer: peer == node.contact.local)
        await node.mode.wait_finished()
        merged = sum(entry.tokens for entry in node.mode.merge_chain().current_round.work)
        assert 0.97 <= merged / SEQUENCES <= 1.05
        return [node]

    read_in(spec_with(1), [1.5, 1.5], script)


def test_false_token_counts_shorten_a_public_run_only_within_limits():
    async def script(world):
        world.machines[3].corrupt = adversaries.boasting
        return (await world.start_all())[:3]

    seen = read_in(for_strangers(spec_with(1)), [1] * 4, script)
    assert len(seen) / SEQUENCES == pytest.approx(4 / 7, rel=0.1)


def test_the_gain_is_what_slow_members_add_to_the_batch_of_a_fast_one():
    gains = []

    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(3)
        for _ in range(6):
            await trio.sleep(1)
            gains.extend(trainer_of(node).swarm_gain for node in nodes)
        return nodes

    read_in(spec_with(1), [12, 2, 2], script)
    assert statistics.median(gains) == pytest.approx((4 / 3) ** 0.5, abs=0.15)


@pytest.mark.parametrize("ends_in_s", [None, 60])
def test_the_decay_completes_in_rotation_although_the_turnout_changes(ends_in_s):
    spec = spec_with(1, "swarm_epochs_max = 4,")
    optimizer = replace(spec.optimizer, **LINEAR_DECAY)
    spec = replace(spec, outer=pretraining_outer(is_sharded=True), optimizer=optimizer)

    async def script(world):
        node, *_ = await world.start_all()
        await trio.sleep(60)
        await world.leave(2)
        if ends_in_s:
            node.mode.request_finish(cancel=False, in_s=ends_in_s)
        await node.mode.wait_finished()
        assert learning_rate(optimizer, STEPS, trainer_of(node).stage[0]) < 0.07 * optimizer.learning_rate
        return [node]

    read_in(spec, [1, 1, 1], script)


def test_members_come_and_go_and_the_founder_leaves():
    async def script(world):
        await world.start(0)
        await trio.sleep(30)
        await world.start(1, bootstrap=0)
        await world.start(2, bootstrap=0)
        await trio.sleep(30)
        await world.leave(0)
        last = await world.start(3, bootstrap=1)
        await trio.sleep(20)
        await world.leave(1)
        await world.leave(2)
        return [last]

    seen = read_in(spec_with(1), [1] * 4, script)
    assert 0.98 <= len(seen) / SEQUENCES <= 1.2  # A newcomer counts from slightly before the last merge.
    assert coverage(seen) >= 0.96


def test_the_reading_of_proven_newcomers_counts_behind_a_single_founder():
    async def script(world):
        founder = await world.start(0)
        await founder.mode.merge_chain().extended.wait()
        return [founder, *[await world.start(number, bootstrap=0) for number in (1, 2, 3)]]

    seen = read_in(for_strangers(spec_with(1)), [1] * 4, script)
    assert (
        0.98 <= len(seen) / SEQUENCES <= 2
    )  # They count only once they are proven. Otherwise it would be 4.


def test_pauses_neither_skip_nor_repeat_data():
    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(20)
        world.pause(0, 100)
        await trio.sleep(30)
        world.pause(1, 100)
        return nodes

    seen = read_in(spec_with(1), [1, 1], script)
    assert 0.98 <= len(seen) / SEQUENCES <= 1.1
    assert coverage(seen) >= 0.96


def test_the_steps_end_a_run_whose_members_are_too_few_to_reach_the_limit():
    assert len(read_in(spec_with(4), [1, 1])) / SEQUENCES == pytest.approx(2, rel=0.02)


def test_a_merge_just_after_a_start_does_not_promise_the_end_for_long(monkeypatch):
    """A member calls no merge while the end seems to be seconds away."""
    limit = epoch_limit.EpochLimit(spec_with(1), SEQUENCES, "us")
    monkeypatch.setattr(limit, "_credit", lambda *_: {"us": 40})
    chain = SimpleNamespace(head=b"0", current_round=SimpleNamespace(parent=b"0"))

    def update(now_s, merges):
        monkeypatch.setattr(epoch_limit, "_merges_since", lambda *_: merges)
        limit.update(chain, head_step=0, steps_per_token=1 / BATCH, now_s=now_s)
        return limit.steps_per_s

    update(0.0, [])
    assert update(0.1, [("record", "round")]) == pytest.approx(100)
    assert update(60.0, []) < 1


def test_the_time_remaining_counts_all_members():
    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(25)
        assert remaining_s(nodes[0].mode, 0) == pytest.approx(STEPS * STEP_S / 4 - 25, rel=0.25)
        return nodes

    read_in(spec_with(1), [1] * 4, script)
