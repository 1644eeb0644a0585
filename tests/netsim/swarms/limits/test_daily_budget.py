"""A node that exhausts its daily data budget leaves cleanly, trains alone, and rejoins after midnight."""

import trio

from gossamer.gossip.discovery.connection_manager import PAUSED_HELLO_WAIT_S
from gossamer.netsim.world.queries import have_one_head, height_of
from gossamer.netsim.world.world import World
from gossamer.node.daemon.control.describe import describe
from gossamer.node.daemon.network.budget_keeper import BudgetKeeper
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.traffic_count import DAY_S
from gossamer.node.model.requests import ModelFacts
from tests.netsim.checked_world import simulate
from tests.netsim.waiting import until

MIDNIGHT_S = 200.0
"""Virtual time at which the simulated day ends."""
BUDGET_BYTES = 25_000


def test_node_over_budget_trains_alone_and_rejoins_after_midnight() -> None:
    async def script(world: World) -> None:
        world.fault_free_since_s = None  # A paused node is unreachable, as after a fault.
        nodes = await world.start_all()
        others, limited = nodes[:2], nodes[2]
        keeper = BudgetKeeper(
            limited.contact,
            config=lambda: NodeConfig(upload_bytes_per_day_max=BUDGET_BYTES),
            disk=world.machines[2].disk,
            wall_time_s=lambda: 20_000 * DAY_S - MIDNIGHT_S + trio.current_time(),
        )
        await keeper.load()
        async with trio.open_nursery() as nursery:
            await nursery.start(keeper.run)
            await until(lambda: bool(limited.contact.reputation.pause_reason), seconds=MIDNIGHT_S / 2)
            await trio.sleep(2 * PAUSED_HELLO_WAIT_S)
            before, step, start_s = limited.contact.transport.traffic(), limited.step, trio.current_time()
            assert BUDGET_BYTES <= before.bytes_sent < 1.5 * BUDGET_BYTES
            while trio.current_time() < MIDNIGHT_S - 12:
                await trio.sleep(10)
                assert limited.contact.connections.neighbours == []
                for node in others:
                    assert node.contact.members.state(limited.contact.local, trio.current_time()) == "left"
            paused_s = trio.current_time() - start_s
            traffic = limited.contact.transport.traffic()
            assert paused_s > 120
            # Peers that probe the paused node are refused and back off.
            assert traffic.bytes_sent - before.bytes_sent < 1000
            assert traffic.bytes_received - before.bytes_received < 1000
            assert limited.step - step > 9 * paused_s
            assert height_of(limited) >= 1
            status = describe(limited, ModelFacts(device="cpu", parameters=1, unit="byte"), name="sparing")
            assert status.problem == limited.contact.reputation.pause_reason
            assert status.problem.startswith("today's data budget is spent: ")
            assert status.bytes_sent_today == traffic.bytes_sent

            await until(lambda: len(limited.contact.connections.neighbours) == 2, seconds=30)
            assert trio.current_time() > MIDNIGHT_S
            await until(
                lambda: all(
                    node.contact.members.state(limited.contact.local, trio.current_time()) == "alive"
                    for node in others
                ),
                seconds=20,
            )
            assert keeper.count.today.bytes_sent < BUDGET_BYTES / 2
            nursery.cancel_scope.cancel()
        limited.contact.allowances = ()  # With so small a budget, it would sit out most merges.
        # The node adopts the others' branch of the chain and contributes to their next merge.
        await until(lambda: have_one_head(nodes), seconds=30)
        height = height_of(others[0])
        await until(lambda: all(height_of(node) > height for node in nodes), seconds=90)
        last = others[0].mode.merger.head_record
        assert last is not None
        assert limited.contact.local in {entry.peer for entry in last.record.contributors}
        for node in others:
            assert node.contact.reputation.refusals["resting"] > 0
            assert node.contact.reputation.score(limited.contact.local) > 98
            assert limited.contact.reputation.score(node.contact.local) > 98

    assert simulate(script, machines=3) == []
