"""A live node that receives 27 kinds of garbage keeps training, keeps its peer and counts the refusals."""

from pathlib import Path

import pytest

from gossamer.node.daemon.monitoring.logs import short_peer
from gossamer.node.status import NodeStatus
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.p2p.garbage import GOSSAMER_PROTOCOLS, KINDS, Garbage, throw
from tests.process.swarm import EXCHANGING, small_swarm, until

HANG_UP_TIMEOUT_S = 5.0
"""The victim closes the connection itself, much sooner unless it is starved of CPU."""
COUNTED = {"empty stream": 0, "frame cut off": 1}
"""Exceptions to the rule of one refusal per protocol that is open to strangers. A stream that ends early does
not count, unless the frame length that it announced is too large for the protocol.
"""


def refusals_due(garbage: Garbage) -> int:
    """Return how many times a node should count this kind as malformed."""
    # Membership sync is open only to peers that have declared the same run.
    return 0 if garbage.raw else COUNTED.get(garbage.name, len(GOSSAMER_PROTOCOLS) - 1)


async def throw_as_a_stranger(garbage: Garbage, victim: PeerInfo) -> None:
    """Send one kind of garbage with a new identity, because a banned peer would be ignored."""
    async with open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as attacker:
        await throw(garbage, victim, attacker, timeout_s=HANG_UP_TIMEOUT_S)


def has_a_peer(status: NodeStatus) -> bool:
    return any(peer.connected for peer in status.peers)


@pytest.mark.system
async def test_a_live_node_survives_all_kinds_of_garbage(tmp_path: Path) -> None:
    async with small_swarm(tmp_path, nodes=2, spec=EXCHANGING) as (victim, friend):
        before, friends = await until(
            [victim, friend],
            lambda statuses: all(s.mixes > 0 and has_a_peer(s) for s in statuses),
        )
        target = PeerInfo(PeerId(before.peer), (before.addresses[0].partition("/p2p/")[0],))
        log_offset = len(victim.log_file.read_text())
        for garbage in KINDS:
            await throw_as_a_stranger(garbage, target)
            (now,) = await until([victim], lambda s, step=before.step: s[0].step > step)
            assert has_a_peer(now), garbage.name
            refused = now.refusals.get("malformed", 0) - before.refusals.get("malformed", 0)
            assert refused == refusals_due(garbage), garbage.name
            before = now
        (after,) = await until([victim], lambda s: s[0].mixes > before.mixes)

        assert set(after.refusals) == {"malformed"}
        assert after.problem == ""
        log = victim.log_file.read_text()[log_offset:]
        assert "Traceback" not in log
        assert "[error" not in log
        assert not [
            line for line in log.splitlines() if "disconnected" in line and short_peer(friends.peer) in line
        ]
