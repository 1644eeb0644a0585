"""Small merges that follow each other back to back: their fixed cost, and members that fall many merges behind."""

import trio

from benchmarks.merge.latency import LATENCY_S, Case, measure
from gossamer.gossip.blobs.manifests import FOLDER
from gossamer.gossip.merge.rounds.adopter import UPDATES_RETAINED, UPDATES_RETAINED_MAX
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.queries import last_merge_of
from gossamer.node.estimates.write_sizes import WRITTEN_EVERY
from gossamer.node.weights.drivers import SLICE_S
from tests.netsim.checked_world import simulate
from tests.netsim.plain_specs import plain_spec
from tests.netsim.waiting import until

SPEC = plain_spec("""
name = "frequent"
init = "shared"
[train]
steps = 4000
[exchange]
every_steps = 2
[schedule]
preset = "adaptive"
[merge]
period_s = 30
[outer]
kind = "nesterov"
wire = "nf2"
momentum = 0.3
rate = 1.0
""")
PROBLEM = QuadraticProblem(dimension=1 << 14, noise=0.0, learning_rate=0.002)
STATE_BYTES = 8 * PROBLEM.dimension


def height(machine):
    last = machine.weights_node and last_merge_of(machine.weights_node)
    return last.height if last else 0


async def contributes(world, machine, *, within_s):
    """Wait until ``machine`` is in a new merge."""
    before = max(map(height, world.machines))
    await until(
        lambda: height(machine) > before and last_merge_of(machine.weights_node).contributed,
        seconds=within_s,
    )


async def start(world, members, *, merges):
    for number in range(members):
        await world.start(number, bootstrap=0 if number else None)
    await until(lambda: min(map(height, world.machines[:members])) >= merges, seconds=60)


def test_pushes_save_three_trips_and_send_nothing_twice():
    # With steps shorter than a slice, the two schedules would also differ in how long a merge waits for training.
    case = Case(members=4, values=50_000, step_s=SLICE_S, merges=4)
    pushed, fetched = measure(case, "adaptive"), measure(case, "every")
    assert pushed.delay_s < fetched.delay_s - 2.5 * LATENCY_S
    assert pushed.sent_bytes < fetched.sent_bytes + pushed.contribution_bytes / 4
    assert pushed.written_bytes < fetched.written_bytes / 4


def test_member_replays_many_merges_after_a_power_cut_without_the_full_state():
    async def script(world):
        await start(world, 3, merges=2 * WRITTEN_EVERY)
        first, _, away = world.machines
        sizes = [len(data) for data in away.disk.files_in(FOLDER).values()]
        assert sizes.count(STATE_BYTES) == 1, "only the first merge is written in full"
        left_at = height(away)
        world.power_cut(2)
        await until(lambda: height(first) > left_at + 2 * UPDATES_RETAINED + 4, seconds=120)
        node = await world.start(2)
        await contributes(world, away, within_s=15)
        assert sum(node.fetcher.bytes_fetched.values()) < STATE_BYTES / 20 * (height(away) - left_at)

    assert simulate(script, machines=3, spec=SPEC, problem=PROBLEM) == []


def test_newcomer_on_a_slow_line_joins_although_merges_continue():
    async def script(world):
        await start(world, 2, merges=UPDATES_RETAINED_MAX + 6)
        first, _, newcomer = world.machines
        before = height(first)
        world.network.set_bandwidth(newcomer.peer, down_bytes_per_s=STATE_BYTES / 3)
        await world.start(2, bootstrap=0)
        await trio.sleep(5)
        assert height(newcomer) == 0, "it is still verifying the records"
        assert height(first) - before >= 15, "it wastes no proposer's turn"
        await contributes(world, newcomer, within_s=15)

    assert simulate(script, machines=3, spec=SPEC, problem=PROBLEM) == []
