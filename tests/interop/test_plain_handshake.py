"""A dialler written only from the documentation can join a private swarm, but only with its key."""

import pytest
import trio

from gossamer.p2p.identity.keys import Identity, peer_id_of, public_key_of
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerUp
from tests.interop import plain_handshake as plain

KEY = SwarmKey(b"k" * 32)


async def test_reference_handshake_is_accepted() -> None:
    async with open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"], swarm_key=KEY) as host:
        events = host.peer_events()
        port = int(host.local.addresses[0].rpartition("/")[2])
        dialler = plain.new_identity()

        def connect() -> bytes:
            connection, outward, inward, their_identity = plain.dial(port, KEY.secret, dialler)
            with connection:
                assert their_identity == public_key_of(host.local.peer)
                return plain.select(connection, outward, inward, b"/yamux/1.0.0")

        assert await trio.to_thread.run_sync(connect) == b"\x13/multistream/1.0.0\n\x0d/yamux/1.0.0\n"
        with trio.fail_after(5):
            up = await events.receive()
        assert up == PeerUp(peer_id_of(dialler.public_key().public_bytes_raw()), outbound=False)


async def test_wrong_swarm_key_gets_no_reply() -> None:
    async with open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"], swarm_key=KEY) as host:
        port = int(host.local.addresses[0].rpartition("/")[2])
        with pytest.raises(EOFError, match="0 of 2 bytes"):
            await trio.to_thread.run_sync(plain.dial, port, b"o" * 32, plain.new_identity())
        assert host.traffic().connections_refused == {"swarm-key": 1}
