"""Members that never meet continue each other's work through a keeper, in virtual time."""

from unittest.mock import patch

import pytest
import trio

from gossamer.cli.views.status import status_text
from gossamer.netsim.world.gathering import starting_together
from gossamer.netsim.world.queries import has_unmerged_steps, head_of, height_of, last_merge_of, voters_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.costs import Costs
from gossamer.node.home.hours import Hours
from gossamer.node.weights.standby import APART, APART_S, CATCH_UP_S_MAX
from tests.netsim.checked_world import with_merge
from tests.netsim.waiting import until
from tests.node.short_runs import FIXED, FRIENDS, RUN_S, STRANGERS, finish, problems_of, run, short, status_of

ANN, BOB, KEEPER = range(3)
LONG = short(FRIENDS, 4000)


class Records:
    """Observes every record that any node adds to its chain."""

    def __init__(self, world):
        self.by_height = {}
        world.observers.append(self)

    def started(self, machine):
        chain = machine.node.mode.merge_chain()
        add_branch = chain.add_branch

        async def add(branch, *args, **kwargs):
            for each in branch:
                assert self.by_height.setdefault(each.record.height, each.record) == each.record, "a branch"
            return await add_branch(branch, *args, **kwargs)

        chain.add_branch = add

    def stopped(self, machine, how):
        pass

    def tokens_of(self, machine):
        entries = [entry for record in self.by_height.values() for entry in record.contributors]
        return sum(entry.weight for entry in entries if entry.peer == machine.peer)


async def start_with_keeper(world):
    records = Records(world)
    world.machines[KEEPER].trains = False
    keeper = await world.start(KEEPER)
    return await world.start(ANN, bootstrap=KEEPER), keeper, records


async def contributes(world, records, number, merges=5):
    for _ in range(merges):
        before = records.tokens_of(world.machines[number])
        await until(lambda before=before: records.tokens_of(world.machines[number]) > before, 150)


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["stop", "kill"])
@pytest.mark.parametrize("spec", [FRIENDS, STRANGERS, FIXED], ids=["friends", "strangers", "fixed"])
def test_members_that_take_turns_extend_one_chain(spec, end):
    async def script(world):
        node, keeper, records = await start_with_keeper(world)
        for number, following in ((ANN, BOB), (BOB, ANN), (ANN, BOB)):
            await contributes(world, records, number, 1 if spec is FIXED else 5)
            getattr(world, end)(number)
            await world.machines[number].ended.wait()
            if end == "stop":
                assert keeper.mode.merges.stored == head_of(node)
                if node.contact.local in voters_of(node):
                    # Only a voter can ask for a closing merge, and FIXED has none.
                    assert node.mode.unshared_work() == ("last steps" if spec is FIXED else "")
            await trio.sleep(10)
            await world.leave(KEEPER)
            keeper = await world.start(KEEPER)
            node = await world.start(following, bootstrap=KEEPER)
        assert records.tokens_of(world.machines[KEEPER]) == keeper.step == 0

    run(script, short(spec, 1200), machines=3)


@pytest.mark.sweep
@pytest.mark.parametrize("spec", [FRIENDS, STRANGERS, FIXED], ids=["friends", "strangers", "fixed"])
def test_a_keeper_delays_nobody_and_serves_the_finished_model_after_a_power_cut(spec):
    async def script(world):
        ann, keeper, _ = await start_with_keeper(world)
        await finish(ann, keeper)
        assert trio.current_time() < 1.1 * RUN_S
        assert problems_of(keeper) == []
        await world.leave(ANN)
        world.power_cut(KEEPER)
        await world.machines[KEEPER].ended.wait()
        keeper = await world.start(KEEPER)
        bob = await world.start(BOB, bootstrap=KEEPER)
        await finish(bob, keeper)
        assert last_merge_of(bob).weights_hash == last_merge_of(ann).weights_hash

    run(script, short(spec, merge_s=10), machines=3)


def test_a_member_that_returns_waits_for_a_keeper_that_is_slow_to_answer():
    async def script(world):
        _, _, records = await start_with_keeper(world)
        await contributes(world, records, ANN)
        await world.leave(ANN)
        await world.start(BOB, bootstrap=KEEPER)
        await contributes(world, records, BOB)
        await world.leave(BOB)
        await world.leave(KEEPER)
        await world.start(ANN)
        await trio.sleep(CATCH_UP_S_MAX - 20)
        await world.start(KEEPER)
        await contributes(world, records, ANN)

    run(script, LONG, machines=3)


def test_a_member_that_stops_knows_that_a_signer_has_its_last_merge():
    async def script(world):
        world.machines[BOB].costs = Costs(step_s=20.0)  # It signs the last merge, but adds no step to it.
        async with starting_together(world):
            ann, _ = await world.start_all()
        await until(lambda: height_of(ann) > 2, 600)
        await trio.sleep(1)
        await world.leave(ANN)
        assert len(ann.mode.merge_chain().head_record.record.contributors) == 1
        assert ann.mode.unshared_work() == ""

    run(script, LONG)


def test_a_member_that_reaches_nobody_says_so_once_and_merges_alone_in_the_end():
    async def script(world):
        ann, _, records = await start_with_keeper(world)
        await contributes(world, records, ANN)
        await world.leave(KEEPER)
        await trio.sleep(APART_S + 5)
        assert APART not in ann.problems(), "it has the latest merge"
        await world.leave(ANN)
        assert ann.mode.unshared_work() == "latest merges"
        with patch("gossamer.node.weights.standby.log") as log:
            ann = await world.start(ANN)
            await contributes(world, records, ANN)
        log.warning.assert_called_once_with("problem", text=APART)
        assert APART in ann.problems()
        await world.start(KEEPER)
        await until(lambda: APART not in ann.problems())

    run(script, LONG, machines=3)


@pytest.mark.sweep
@pytest.mark.parametrize("spec", [FRIENDS, STRANGERS], ids=["friends", "strangers"])
def test_members_with_different_hours_merge_every_step_into_one_chain(spec):
    async def script(world):
        records = Records(world)
        world.machines[ANN].hours = Hours.parse("00:01-00:02,00:04-00:05")
        world.machines[BOB].hours = Hours.parse("00:03-00:04")
        ann, bob = nodes = await world.start_all()
        await trio.sleep_until(50)
        assert [(node.step, trainer_of(node).process.is_closed) for node in nodes] == [(0, True)] * 2
        assert "trains 00:03-00:04" in status_text(status_of(bob))
        assert "outside its hours; training resumes in 2m10s" in status_text(status_of(bob))
        await trio.sleep_until(330)
        assert (ann.step, bob.step) == pytest.approx((240, 120), abs=25)
        for machine, node in zip(world.machines, nodes, strict=True):
            assert (node.phase, problems_of(node)) == ("paused", [])
            assert not has_unmerged_steps(node)
            assert records.tokens_of(machine) == pytest.approx(node.tokens, rel=0.01)

    run(script, short(spec, 4000, merge_s=16))


def test_a_sole_voter_commits_only_what_the_keeper_holds_but_outlives_it():
    async def script(world):
        ann, keeper, records = await start_with_keeper(world)
        chain = ann.mode.merge_chain()
        await until(lambda: chain.current_round.members == {ann.contact.local}, 60)
        await chain.extended.wait()
        assert all(map(keeper.store.holds, chain.head_record.record.results))
        world.power_cut(KEEPER)
        with trio.fail_after(40):
            await contributes(world, records, ANN, 2)

    run(script, with_merge(LONG, robust=False), machines=3)


def test_a_member_that_wakes_up_decides_nothing_until_it_hears_from_the_keeper():
    async def script(world):
        ann, _, records = await start_with_keeper(world)
        await contributes(world, records, ANN)
        world.power_cut(KEEPER)
        object.__setattr__(ann.runtime, "wall_time_s", lambda: trio.current_time() + 8 * 3600)
        height = height_of(ann)
        await trio.sleep(CATCH_UP_S_MAX - 30)
        assert height_of(ann) == height
        await world.start(KEEPER)
        await until(lambda: height_of(ann) > height, 25)

    run(script, LONG, machines=3)


def test_two_members_that_return_together_catch_up_from_the_keeper():
    async def script(world):
        _, _, records = await start_with_keeper(world)
        await world.start(BOB, bootstrap=KEEPER)
        await contributes(world, records, BOB)
        world.kill(ANN)
        world.kill(BOB)
        await world.start(3, bootstrap=KEEPER)
        await contributes(world, records, 3)
        await world.leave(3)
        for number in (ANN, BOB):
            await world.start(number)
        await contributes(world, records, ANN)

    run(script, LONG, machines=4)
