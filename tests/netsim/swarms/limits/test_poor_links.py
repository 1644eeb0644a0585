"""Every member's steps reach the model: over slow uplinks, without a direct path, and after a late start."""

import dataclasses

import pytest
import trio
from msgspec.structs import replace

from gossamer.cli.views.status import status_text
from gossamer.netsim.world.adversaries import sending_noise
from gossamer.netsim.world.circuits import Route
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import (
    discarded_tokens_of,
    have_one_model,
    head_of,
    head_record_of,
    height_of,
    merged_share_of,
)
from gossamer.netsim.world.world import World
from gossamer.node.status import EMPTY_STATUS
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import merging_every
from tests.netsim.swarms.poor_links import PROBLEM, STEP_S, lost_tokens, merges_during, run, tuning

LARGER = dataclasses.replace(PROBLEM, dimension=1 << 18)
"""With 70 kB, a contribution outweighs the messages of a merge."""
UPLINK = 100_000


def set_uplinks(world, *rates):
    for machine, rate in zip(world.machines, rates, strict=True):
        world.network.set_bandwidth(machine.peer, up_bytes_per_s=rate)


def contributions_of(machine, records):
    return [each for record in records for each in record.contributors if each.peer == machine.peer]


@pytest.mark.parametrize("route", [Route.BLOCKED, Route.PUBLIC_RELAY])
def test_pair_without_a_good_path_merges_through_a_common_neighbour(route):
    async def script(world: World) -> None:
        hub, one, other = world.machines
        world.network.set_route(one.peer, other.peer, route)
        nodes = await world.start_all()
        await trio.sleep(8)
        records = await merges_during(nodes[0], 8, count_max=5)
        assert len(records) >= 5
        assert all(len(record.contributors) == 3 for record in records)
        assert nodes[1].runtime.transport.relay_of(other.peer) == hub.peer
        assert lost_tokens(nodes) == 0

    run(script, for_strangers(tuning()), machines=3)


def test_equally_slow_links_make_merges_longer_and_lose_nothing():
    async def script(world: World) -> None:
        set_uplinks(world, *[UPLINK / 2] * 3)
        nodes = await world.start_all()
        records = await merges_during(nodes[0], 45)
        assert 4 <= len(records) < 15, (
            "sending the inputs alone takes as long as a phase would get on a fast link"
        )
        complete = [len(record.contributors) == 3 for record in records]
        # A member may sit out the second merge, while the others have yet to report their equally slow uplinks.
        assert all(complete[2:])
        assert lost_tokens(nodes) == 0

    run(script, for_strangers(tuning()), machines=3, problem=LARGER, checked=False)


def test_slow_uplink_hands_its_steps_over_and_does_not_set_the_pace():
    async def script(world: World) -> None:
        slow = world.machines[3]
        set_uplinks(world, *[3 * UPLINK] * 3, UPLINK / 4)
        nodes = await world.start_all()
        await trio.sleep(20)
        records = await merges_during(nodes[0], 20)
        contributions = contributions_of(slow, records)
        assert len(records) >= 8, "the slow member needs 6 s to send its inputs to their owners"
        assert len(contributions) >= 3
        assert all(each.holder and each.owns is False for each in contributions)
        assert not any(owner.peer == slow.peer for record in records for owner in record.review.signatures)
        with trio.fail_after(60):
            for node in nodes:
                await node.mode.wait_finished()
        assert have_one_model(nodes)
        assert merged_share_of(nodes[3]) >= 0.95
        assert lost_tokens(nodes) == 0, [discarded_tokens_of(node) for node in nodes]

    # With this run id, the slow member also misses all heartbeats during the first merge.
    spec = tuning(steps=100)
    run(script, replace(for_strangers(spec), optimizer=spec.optimizer), problem=LARGER)


def test_member_that_trickles_its_inputs_does_not_hold_up_the_others_and_keeps_its_steps():
    async def trickle(honest, peer, stream, data):
        for index in range(len(data)):
            await honest(peer, stream, data[index : index + 1])
            await trio.sleep(2)

    async def script(world: World) -> None:
        nodes = await world.start_all()
        await trio.sleep(4)
        is_trickling = True
        override(
            nodes[3].blob_server.send,
            lambda honest, *args: trickle(honest, *args) if is_trickling else honest(*args),
        )
        records = await merges_during(nodes[0], 40)
        assert len(records) >= 6
        assert not contributions_of(world.machines[3], records[1:])
        is_trickling = False
        world.network.break_all(world.machines[3].peer)
        records = await merges_during(nodes[0], 12)
        assert sum(each.weight for each in contributions_of(world.machines[3], records)) > nodes[3].tokens / 2
        assert lost_tokens(nodes) < 0.05 * nodes[3].tokens, "the defenses may reject a contribution"

    run(script, merging_every(2.5, tuning(), step_s=STEP_S))


def test_newcomer_downloads_only_weights_takes_no_steps_meanwhile_and_contributes_at_once():
    async def script(world: World) -> None:
        nodes = [await world.start(0), await world.start(1, bootstrap=0)]
        while height_of(nodes[0]) < 70:
            await trio.sleep(1)
        set_uplinks(world, *[UPLINK / 5] * 3)
        await trio.sleep(10)
        newcomer = await world.start(2, bootstrap=0)
        with trio.fail_after(60):
            while not newcomer.mode.merger.is_catching_up:
                await trio.sleep(0.1)
            step = newcomer.step
            while newcomer.mode.merge_host.head == newcomer.mode.merge_host.genesis:
                assert newcomer.step <= step + 1
                await trio.sleep(0.1)
            while newcomer.mode.merge_host.head != head_of(nodes[0]):  # It replays the later updates.
                await trio.sleep(0.1)
        assert sum(ref.size for ref in head_record_of(newcomer).results) == 4 * PROBLEM.dimension
        assert contributions_of(world.machines[2], await merges_during(nodes[0], 20, count_max=3))
        assert all(newcomer.contact.reputation.score(node.contact.local) == 100 for node in nodes)

    run(script, for_strangers(tuning()), machines=3, checked=False)


def test_status_says_how_much_was_discarded_and_why():
    async def script(world: World) -> None:
        nodes = await world.start_all()
        sending_noise(5.0)(nodes[3])
        await trio.sleep(10)
        status = nodes[3].mode.status(EMPTY_STATUS, [])
        assert status.discarded["rejected"] > nodes[3].tokens / 2
        assert f"{status.discarded['rejected']:,} bytes rejected as outliers" in status_text(status)
        assert nodes[0].mode.status(EMPTY_STATUS, []).discarded == {}

    run(script, checked=False)
