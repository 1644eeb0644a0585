"""What real nodes tell a visitor about their swarm, in virtual time."""

import contextlib
import json
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import CallRefused
from gossamer.gossip.discovery.messages import OVERVIEW_PROTOCOL, Overview, WantOverview
from gossamer.gossip.discovery.visits import VISITS_S, visit_runs
from gossamer.netsim.world.network import address_of
from gossamer.netsim.world.queries import merge_count_of
from gossamer.node.daemon.control.describe import describe
from gossamer.node.daemon.overview import DAY_S, OverviewServer
from gossamer.node.model.requests import ModelFacts
from gossamer.p2p.identity.advert import read_advert
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerInfo
from gossamer.training.spec.run_spec import canonical_bytes, run_id
from tests.netsim.checked_world import SPEC
from tests.netsim.small_world import open_small_world
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import finished
from tests.node.peers.dht_world import bootstrap_address

RUN = run_id(SPEC)
FACTS = ModelFacts(device="cpu", parameters=100, parameters_trained=10, unit="byte")


@contextlib.asynccontextmanager
async def open_swarm():
    """Yield two nodes and a visitor's transport. Only the first node serves overviews."""
    async with (
        open_small_world(SPEC, machines=2, seed=5) as world,
        open_service_nursery() as services,
        world.network.open_host(Identity.generate().peer) as visitor,
    ):
        nodes = await world.start_all()
        services.start_soon(OverviewServer(nodes[0], partial(describe, nodes[0], FACTS, "")).run)
        await until(lambda: merge_count_of(nodes[0]) > 1, seconds=120)
        yield nodes, visitor


async def visit(visitor, nodes):
    return (await visit_runs(visitor, {RUN: [bootstrap_address(node.contact.local) for node in nodes]}))[RUN]


async def test_a_visitor_learns_the_progress_and_the_traffic_without_joining(autojump_clock):
    async with open_swarm() as (nodes, visitor):
        before = nodes[0].step
        found = await visit(visitor, nodes[::-1])
        overview = found.overview
        assert found.spec == canonical_bytes(SPEC)
        assert (overview.state, overview.members, overview.trained) == ("training", 2, 10)
        # The run's progress is extrapolated from heartbeats, so it may include a step that is under way.
        assert before <= overview.step <= max(node.step for node in nodes) + 1
        steps_s = SPEC.exchange.every_steps / nodes[0].steps_per_s
        assert 0 < overview.bytes_per_day <= 1.5 * overview.merge_bytes * DAY_S / steps_s
        assert overview.merge_bytes > sum(nodes[0].mode.shape.updates)
        assert visitor.peers() == set()
        assert [node.contact.book.get(visitor.local.peer) for node in nodes] == [None, None]
        assert [node.contact.refusals() for node in nodes] == [{}, {}]


async def test_a_finished_run_is_marked_in_the_overview_and_in_a_valid_advert(autojump_clock):
    async with open_swarm() as (nodes, visitor):
        contact = nodes[0].contact
        contact._about = "x" * 200
        contact.adverts = contact._build_adverts(lambda: 0)
        assert json.loads(contact.adverts.sample()[0])["claim"]["about"] == "x" * 200
        await until(lambda: finished(nodes), seconds=600)
        assert (await visit(visitor, nodes)).overview.state == "finished"
        assert read_advert(contact.adverts.sample()[0], 0).claim.about.startswith("(finished) x")


async def test_earlier_releases_give_only_the_spec_and_other_runs_nothing(autojump_clock):
    async with open_swarm() as (nodes, visitor):
        old = await visit(visitor, nodes[1:])
        assert (old.spec, old.overview) == (canonical_bytes(SPEC), None)
        peer, other = nodes[0].contact.local, WantOverview(run=run_id(replace(SPEC, seed=99)))
        await visitor.connect(PeerInfo(peer, (address_of(peer),)))
        with pytest.raises(CallRefused):
            await call(visitor, peer, OVERVIEW_PROTOCOL, other, Overview, timeout_s=10)


async def test_many_silent_runs_take_a_bounded_time(autojump_clock):
    class Silent:
        def peers(self):
            return set()

        async def connect(self, info):
            await trio.sleep_forever()

        async def disconnect(self, peer, reason):
            await trio.lowlevel.checkpoint()

    runs = {bytes([n]) * 32: ["nonsense", bootstrap_address(Identity.generate().peer)] for n in range(100)}
    visits = await visit_runs(Silent(), runs)
    assert trio.current_time() <= VISITS_S + 2
    assert [each.spec for each in visits.values()] == [None] * 100
