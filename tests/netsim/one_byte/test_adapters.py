"""One-byte mode with adapters in virtual time, on a tiny model."""

import contextlib
import random
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.trainer import SimLauncher, SimLink
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.daemon.control.describe import describe
from gossamer.node.daemon.dashboard.local_node import actions_offered
from gossamer.node.home.hours import Hours
from gossamer.node.model.service import facts_of
from gossamer.training.one_byte.coordinates import values_of
from gossamer.training.spec.defaults import for_shared_data
from gossamer.training.spec.shared_data import SharedDataSpec
from tests.netsim.one_byte.swarms import all_finish, nodes
from tests.training.one_byte.adapters import TinyRun

SLOW_BYTES_PER_S = 2500


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    tiny = TinyRun.create(tmp_path_factory.mktemp("gpt2"))
    assert tiny.packed
    return tiny


@contextlib.asynccontextmanager
async def world(tiny, spec, machines, *, step_s, forward_only=(), measures=()):
    def learner(machine):
        model = tiny.model(seed=machine.peer.encode())
        return tiny.learner(spec, model=model, forward_only=machine.number in forward_only)

    async with open_sim_network(random.Random(1)) as network, trio.open_nursery() as nursery:
        sim = World(network, nursery, spec=spec, seed=1, learners=learner)
        sim.measures = measures
        for _ in range(machines):
            peer = sim.add_machine(costs=Costs(step_s=step_s)).peer
            network.set_bandwidth(peer, up_bytes_per_s=SLOW_BYTES_PER_S, down_bytes_per_s=SLOW_BYTES_PER_S)
        yield sim
        nursery.cancel_scope.cancel()


class Launcher(SimLauncher):
    """Each trainer is new, and so has neither the subspace nor a place in the data."""

    def __init__(self, tiny, node):
        super().__init__(node.mode.trainer, b"")
        self._build = partial(tiny.model, seed=node.contact.local.encode())

    async def relaunch(self):
        await trio.sleep(1)
        self._trainer.process = SimLink(self._build(), lambda: True)
        return self._trainer.process


@contextlib.asynccontextmanager
async def supervised(tiny, node):
    async with open_service_nursery() as services:
        services.start_soon(node.mode.supervise, Launcher(tiny, node))
        yield


def status_of(node):
    return describe(node, facts_of(node.mode.trainer.learner.task), "")


async def test_both_kinds_of_members_end_with_one_model_after_a_crash(tiny, autojump_clock):
    async with world(
        tiny, tiny.changed(), 3, step_s=2.0, forward_only={2}, measures=("curve", "merged")
    ) as sim:
        await sim.start_all()
        await trio.sleep(45)
        sim.kill(1)
        await trio.sleep(10)
        await sim.start(1)
        assert len(await all_finish(sim, within_s=600)) == 1
        first, _, light = nodes(sim)
        assert first.mode.applied.probes_of(light.contact.local) == 40
        assert 40 * 100 < first.mode.applied.probes_of(first.contact.local) <= 41 * 960
        assert (await first.mode.verify_logs()).comes_back
        status = status_of(light)
        assert (status.records.forward_only, status.records.per_step, status.problems) == (True, 1, [])
        assert (status.parameters_trained, status.remaining_s) == (6 * 8 * 8, 0.0)
        assert [status.curve.points[index].step for index in (0, -1)] == [0, 40]
        assert status.curve.points[-1].loss < status.curve.points[0].loss - 0.05


async def test_a_member_that_trained_offline_is_averaged_in_after_the_end(tiny, autojump_clock):
    """Its backlog takes several replies, and it is restarted before it returns."""
    async with world(tiny, tiny.changed(steps=90), 2, step_s=8.0) as sim:
        await sim.start_all()
        await trio.sleep(20)
        sim.network.cut([sim.machines[0].peer], [sim.machines[1].peer])
        await trio.sleep(760)
        apart = [values_of(node.mode.learner.state) for node in nodes(sim)]
        assert all(node.phase == "finished" and node.mode.logs.probes > 10_000 for node in nodes(sim))
        await sim.leave(1)
        sim.network.heal()
        await sim.start(1)
        await trio.sleep(120)
        assert len(await all_finish(sim, within_s=600)) == 1
        average = sum(apart) / 2
        assert (values_of(nodes(sim)[0].mode.learner.state) - average).norm() < 0.1 * average.norm()


async def test_a_stop_sends_the_residual_and_a_newcomer_starts_from_a_snapshot(tiny, autojump_clock):
    async with world(tiny, tiny.changed(probes=100, snapshot_records=1500), 3, step_s=3.0) as sim:
        first, second = await sim.start(0), await sim.start(1, bootstrap=0)
        await trio.sleep(100)
        await sim.leave(1)
        assert not second.mode.learner.pending_probes
        await trio.sleep(20)
        assert first.mode.applied.probes_of(second.contact.local) == second.mode.author.next
        late = await sim.start(2, bootstrap=0)
        assert len(await all_finish(sim, within_s=600)) == 1
        assert late.mode.keeper.archive.base is not None


async def test_a_run_that_makes_the_model_worse_says_what_to_do(tiny, autojump_clock):
    async with world(tiny, tiny.changed(steps=4), 1, step_s=1.0, measures=("start",)) as sim:
        (node,) = await sim.start_all()
        await all_finish(sim, within_s=60)
        before = status_of(node).loss_at_start
        await node.mode.record_loss(await node.mode.weights("anchor"), 2 * before, before)
        assert "worse than the initial model" in node.current_problem()
        assert "lower step_size under [one_byte]" in node.current_problem()


async def test_the_result_is_measured_once_and_again_after_a_late_member(tiny, autojump_clock):
    async with world(tiny, tiny.changed(steps=6), 2, step_s=1.0, measures=("curve", "merged")) as sim:
        first, losses = await sim.start(0), []
        for late in (None, 1):
            if late:
                await sim.start(late, bootstrap=0)
            await all_finish(sim, within_s=120)
            await trio.sleep(60)
            result = first.mode.provenance("anchor")
            losses.append(first.mode.trainer.learner.scorer.losses(first.mode.learner.weights()).mean)
            assert len({point.loss for point in result.curve.points}) == len(result.curve.points)
            assert result.curve.points[-1].loss == pytest.approx(losses[-1], rel=0.01)
        assert losses[0] != losses[1]


async def test_no_peer_waits_for_a_paused_member_which_stays_up_to_date(tiny, autojump_clock):
    async with world(tiny, tiny.changed(steps=10), 2, step_s=3.0) as sim:
        first, second = await sim.start_all()
        async with supervised(tiny, second):
            await trio.sleep(12)
            assert "pause" in actions_offered(status_of(second))
            second.pause.request(None)
            with trio.fail_after(60):
                await first.mode.wait_finished()
            assert (second.phase, status_of(second).pause.stage) == ("paused", "paused")
            assert 0 < second.step == second.checkpoints.step < 10
            assert second.mode.learner.digest() == first.mode.learner.digest()
            assert (status_of(first).peers[0].phase, first.problems()) == ("paused", [])
            second.pause.cancel()
            await second.mode.wait_finished()
            assert (second.step, len(await all_finish(sim, within_s=60))) == (10, 1)


async def test_hours_and_a_restart_of_the_trainer_lose_no_step(tiny, autojump_clock):
    async with world(tiny, tiny.changed(steps=8), 1, step_s=3.0) as sim:
        sim.machines[0].hours = Hours.parse("00:02-01:00")
        node = await sim.start(0)
        async with supervised(tiny, node):
            await trio.sleep_until(115)
            assert (node.step, status_of(node).pause.cause) == (0, "hours")
            await trio.sleep(20)
            node.mode.trainer.kill()
            await trio.sleep(0.5)
            assert 0 < node.step < 8
            assert "restarting the trainer" in node.current_problem()
            interrupted = await all_finish(sim, within_s=60)
    async with world(tiny, tiny.changed(steps=8), 1, step_s=3.0) as sim:
        await sim.start(0)
        assert await all_finish(sim, within_s=60) == interrupted


async def test_a_keeper_passes_on_the_probes_and_the_end_of_the_run(tiny, autojump_clock):
    async with world(tiny, tiny.changed(), 3, step_s=4.0) as sim:
        sim.machines[1].trains = False
        first = await sim.start(0)
        keeper = await sim.start(1, bootstrap=0)
        await trio.sleep(20)
        assert status_of(first).peers[0].is_keeper
        assert first.mode.request_finish(cancel=False).votes_needed == 1
        final = await all_finish(sim, within_s=60)
        await sim.leave(0)
        late = await sim.start(2, bootstrap=1)
        assert await all_finish(sim, within_s=60) == final
        assert keeper.step == late.step == 0 < first.step < 10
        assert "asked to finish" in status_of(late).stop_reason
        with pytest.raises(GossamerError, match="already finished"):
            late.mode.request_finish(cancel=False)


async def test_a_plain_finish_sets_a_short_deadline(tiny, autojump_clock):
    async with world(tiny, tiny.changed(steps=1000), 1, step_s=10.0) as sim:
        node = await sim.start(0)
        await trio.sleep(65)
        assert node.mode.request_finish(cancel=False, in_s=None).ends_in_s == pytest.approx(60, rel=0.2)
        await trio.sleep(45)
        assert 300 < node.mode.learner.position < 1000
        await all_finish(sim, within_s=60)


async def test_a_deadline_needs_half_of_the_members_and_outlasts_a_restart(tiny, autojump_clock):
    async with world(tiny, tiny.changed(steps=1000), 3, step_s=10.0) as sim:
        first, second, third = await sim.start_all()
        await trio.sleep(15)
        assert first.mode.request_finish(cancel=False, in_s=70).ends_in_s is None
        await trio.sleep(10)
        second.mode.request_finish(cancel=False, in_s=60)
        await trio.sleep(45)
        assert 300 < third.mode.learner.position < 1000
        assert len(await all_finish(sim, within_s=60)) == 1
        for number in range(3):
            sim.kill(number)
        again = await sim.start(2)
        await all_finish(sim, within_s=60)
        assert again.step == third.step < 12


async def test_members_that_share_data_read_one_epoch_together(tiny, autojump_clock):
    dividing = TinyRun(tiny.folder, for_shared_data(tiny.spec))
    steps = dividing.model().reader.count // tiny.spec.train.batch
    spec = dividing.changed(steps=steps)
    shared = SharedDataSpec(size_bytes=1, listing="ab" * 32, listing_bytes=1, epochs=1.0)
    async with world(dividing, replace(spec, data=replace(spec.data, shared=shared)), 2, step_s=10.0) as sim:
        await sim.start(0)
        await trio.sleep(5 * steps)
        late = await sim.start(1, bootstrap=0)
        await trio.sleep(20)
        assert late.step < 3 < steps / 2 <= status_of(late).run_step
        assert len(await all_finish(sim, within_s=10 * steps)) == 1
        assert sum(node.step for node in nodes(sim)) == pytest.approx(steps, abs=4)
        assert status_of(late).reading.epochs == pytest.approx(1, abs=0.15)
