"""The simulator refuses unreachable peers and impossible requests with a clear error."""

import random

import msgspec
import pytest

from gossamer.common.errors import PeerUnreachable
from gossamer.netsim.plan.registry import ScenarioError, builtin_names, load_scenario, small_form
from gossamer.netsim.world.network import open_sim_network
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.transport import PeerInfo


async def test_dialling_a_missing_or_wrong_address(autojump_clock: object) -> None:
    peer = Identity.generate().peer
    async with (
        open_sim_network(random.Random(0)) as network,
        network.open_host(Identity.generate().peer) as host,
    ):
        with pytest.raises(PeerUnreachable, match="no address is known"):
            await host.connect(PeerInfo(peer, ()))
        with pytest.raises(PeerUnreachable, match="connection refused"):
            await host.answers_at(peer, "/ip4/192.0.2.1/tcp/1")


def test_an_experiment_without_small_variants_has_no_small_form() -> None:
    scenario = next(each for each in map(load_scenario, builtin_names()) if each.experiment is not None)
    assert scenario.experiment is not None
    variants = tuple(msgspec.structs.replace(each, small=False) for each in scenario.experiment.variants)
    large = msgspec.structs.replace(scenario.experiment, variants=variants)
    with pytest.raises(ScenarioError, match="belongs to its small form"):
        small_form(msgspec.structs.replace(scenario, experiment=large))
