"""Public and relayed addresses for invites."""

from gossamer.p2p.circuits import circuit_address
from tests.gossip.world import IDENTITIES
from tests.node.daemon.network.fake_router import OUTSIDE

PUBLIC = f"/ip4/{OUTSIDE}/tcp/4100"

CIRCUITS = [circuit_address(f"/ip4/46.{k}.0.1/tcp/4001", IDENTITIES[k].peer) for k in (1, 2)]
RSA_CIRCUIT = circuit_address("/ip4/46.3.0.1/tcp/4001", "QmNnooDu7bfjPFoTZYxMNLWUQJyrVwtbZg5gBMjTezGAJN")
