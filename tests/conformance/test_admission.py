"""Private swarms and allow-lists, on both transports."""

from typing import TYPE_CHECKING

import pytest
import trio

from gossamer.common.errors import NotAllowed, PeerUnreachable, SwarmKeyMismatch
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey

if TYPE_CHECKING:
    from tests.conformance.conftest import World

OURS, THEIRS = SwarmKey(b"o" * 32), SwarmKey(b"t" * 32)
Clock = trio.abc.Clock | None


@pytest.mark.parametrize("key", [OURS, None])
async def test_peers_with_same_or_no_swarm_key_connect(
    clock: Clock, world: World, key: SwarmKey | None
) -> None:
    near, far = await world.host(swarm_key=key), await world.host(swarm_key=key)
    await near.connect(far.local)
    assert near.peers() == {far.local.peer}
    assert near.traffic().connections_refused == far.traffic().connections_refused == {}


@pytest.mark.parametrize(
    ("dialler", "listener"),
    [(OURS, THEIRS), (OURS, None), (None, OURS)],
    ids=["other", "to none", "from none"],
)
async def test_swarm_key_mismatch_is_refused(
    clock: Clock, world: World, dialler: SwarmKey | None, listener: SwarmKey | None
) -> None:
    near, far = await world.host(swarm_key=dialler), await world.host(swarm_key=listener)
    with trio.fail_after(world.limits.dial_timeout_s), pytest.raises(SwarmKeyMismatch, match="swarm"):
        await near.connect(far.local)
    assert near.peers() == far.peers() == frozenset()
    assert far.traffic().connections_refused == ({} if listener is None else {"swarm-key": 1})


async def test_peer_not_on_allow_list_is_refused(clock: Clock, world: World) -> None:
    friend, stranger = Identity.generate(), Identity.generate()
    host = await world.host(allowed=[friend.peer])
    admitted, excluded = await world.host(identity=friend), await world.host(identity=stranger)
    await admitted.connect(host.local)
    with pytest.raises(NotAllowed, match=host.local.peer):
        await excluded.connect(host.local)
    assert host.peers() == {friend.peer}
    assert host.traffic().connections_refused == {"not-allowed": 1}
    with pytest.raises(PeerUnreachable, match="not on this node's allow-list"):
        await host.connect(excluded.local)
    assert host.peers() == {friend.peer}
