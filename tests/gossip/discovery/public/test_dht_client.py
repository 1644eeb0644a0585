"""The public DHT client finds providers, and validates and bounds what other nodes return."""

import random

import pytest
import trio
from libp2p.kad_dht.pb.kademlia_pb2 import Message

from gossamer.common.errors import AddressError, GossamerError, StreamBroken
from gossamer.gossip.discovery.public.bootstrap import (
    LIBP2P_BOOTSTRAP,
    PEERS_PER_NAME_MAX,
    bootstrap_peers_or_default,
    check_bootstrap_peer,
    resolve_bootstrap_peers,
)
from gossamer.gossip.discovery.public.dht_client import (
    PublicDhtClient,
    is_global_address,
    usable_members,
    usable_nodes,
)
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols import kad_messages
from gossamer.p2p.libp2p.protocols.kad_messages import KAD_PROTOCOL, content_key, get_providers
from gossamer.p2p.libp2p.tcp.dnsaddr import LOOKUP_TIMEOUT_S
from gossamer.p2p.libp2p.transport import open_libp2p, open_public_transport
from gossamer.p2p.streams.frames import varint
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.p2p.garbage import mangled
from tests.p2p.libp2p.kad_nodes import make_unresponsive, open_nodes

KEY = content_key(b"anything")
RSA_PEER = PeerId("QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ")
PLACE = "/ip4/127.0.0.1/tcp/4100"


async def test_provider_is_found_through_any_node_after_a_third_have_died(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(kad_messages, "CALL_TIMEOUT_S", 2.0)
    async with open_nodes(9) as table:
        provider, non_dht_peers = Identity.generate(), list[PeerInfo]()
        async with open_public_transport(provider) as public_transport:
            first = await resolve_bootstrap_peers([table[0].address])
            public = PublicDhtClient(non_dht_peers.append)
            holders = await public.find(public_transport, first, KEY, non_dht_peers.append)
            assert len(holders) == 9
            assert await public.provide(public_transport, KEY, holders, [PLACE]) == 9
        await make_unresponsive(table[:3])
        async with open_public_transport(Identity.generate()) as public_transport:
            found: list[PeerInfo] = []
            known = await resolve_bootstrap_peers([table[0].address, table[8].address])
            assert (
                len(
                    await PublicDhtClient(non_dht_peers.append).find(
                        public_transport, known, KEY, found.append
                    )
                )
                == 6
            )
        assert found == [PeerInfo(provider.peer, (PLACE,))]
        assert non_dht_peers == []


async def test_bootstrap_peer_without_the_dht_protocol_is_reported() -> None:
    async with (
        open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as ours,
        open_public_transport(Identity.generate()) as public_transport,
    ):
        heard: list[PeerInfo] = []
        assert (
            await PublicDhtClient(heard.append).find(public_transport, [ours.local], KEY, heard.append) == []
        )
        assert heard == [ours.local]


async def test_replies_are_validated() -> None:
    """Any reply yields either peer records or a GossamerError."""
    honest = Message(type=Message.GET_PROVIDERS, key=KEY)
    honest.providerPeers.add(
        id=kad_messages.id_bytes(RSA_PEER), addrs=[kad_messages.pack_address(PLACE), b"\xff"]
    )
    honest.closerPeers.add(id=b"nobody", addrs=[b""])
    for _ in range(100):
        honest.closerPeers.add(id=kad_messages.id_bytes(RSA_PEER))
    data, rng = honest.SerializeToString(), random.Random(3)
    answers = [data, *(mangled(data, rng) for _ in range(150))]
    async with (
        open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as liar,
        open_public_transport(Identity.generate()) as public_transport,
    ):

        async def answer(peer: PeerId, stream: FlowStream) -> None:
            reply = answers.pop(0)
            await stream.send_all(varint(len(reply)) + reply)

        liar.serve(KAD_PROTOCOL, answer)
        await public_transport.connect(liar.local)
        named = await get_providers(public_transport, liar.local.peer, KEY)
        assert named.providers == [PeerInfo(RSA_PEER, (PLACE,))]
        assert named.closer == [PeerInfo(RSA_PEER, ())] * 19
        while answers:
            try:
                await get_providers(public_transport, liar.local.peer, KEY)
            except GossamerError:
                continue


async def test_provide_fails_if_the_node_resets_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hangs_up(stream: FlowStream) -> None:
        await trio.lowlevel.checkpoint()
        raise trio.BrokenResourceError("the peer reset the stream")

    monkeypatch.setattr(kad_messages, "_wait_closed", hangs_up)
    async with open_nodes(1) as (node,), open_public_transport(Identity.generate()) as public_transport:
        await public_transport.connect(node.transport.local)
        with pytest.raises(StreamBroken, match="reset the stream"):
            await kad_messages.add_provider(
                public_transport, node.transport.local.peer, KEY, public_transport.local
            )


def test_public_node_cannot_refer_us_to_local_addresses() -> None:
    ours, addresses = (
        Identity.generate().peer,
        (
            "/ip4/10.0.0.1/tcp/22",
            "/ip4/45.1.2.3/tcp/4001",
            "/ip4/45.1.2.3/udp/4001/quic-v1",
            "/dns4/example.org/tcp/1",
        ),
    )
    named = [
        PeerInfo(ours, addresses),
        PeerInfo(RSA_PEER, (*addresses, f"{addresses[1]}/p2p/{RSA_PEER}")),
    ]
    assert usable_nodes(named, routed=True) == [
        PeerInfo(ours, addresses[1:2]),
        PeerInfo(RSA_PEER, (addresses[1], addresses[1])),
    ]
    assert usable_nodes(named[:1], routed=False) == [PeerInfo(ours, addresses[:2])]
    # A member may announce a DNS name, and must have an Ed25519 key.
    assert usable_members(named, routed=True) == [PeerInfo(ours, (addresses[1], addresses[3]))]


def test_global_addresses_are_distinguished_from_local_ones() -> None:
    relay = f"p2p/{Identity.generate().peer}/p2p-circuit"
    assert [
        is_global_address(address)
        for address in (
            "/ip4/45.1.2.3/tcp/1",
            f"/ip4/45.1.2.3/tcp/1/{relay}",
            "/dns/example.org/tcp/1",
            "/ip4/192.168.1.2/tcp/1",
            f"/ip4/10.0.0.1/tcp/1/{relay}",
            "/ip6/::1/tcp/1",
        )
    ] == [True, True, True, False, False, False]


def test_bootstrap_peers_default_to_those_of_libp2p() -> None:
    assert bootstrap_peers_or_default([]) == LIBP2P_BOOTSTRAP
    assert [check_bootstrap_peer(each) for each in LIBP2P_BOOTSTRAP] == list(LIBP2P_BOOTSTRAP)
    given = f"/ip4/45.1.2.3/tcp/4001/p2p/{RSA_PEER}"
    assert bootstrap_peers_or_default([given]) == (given,)
    # A peer id in the newer CID encoding.
    assert bootstrap_peers_or_default(
        ["/ip4/45.1.2.3/tcp/4001/p2p/bafzbeifsiduvfmh4a5xxxt3rr5aekxp3ssxwoyqakiyizzrbmv6lwmj5tu"]
    )
    for wrong in (
        "",
        "example.org",
        "/ip4/45.1.2.3/udp/1/p2p/" + RSA_PEER,
        "/ip4/45.1.2.3/tcp/1",
        "/dnsaddr/a/p2p/b",
        "/dnsaddr/",
        "/dnsaddr/a/tcp/1",
    ):
        with pytest.raises(AddressError, match="public DHT"):
            bootstrap_peers_or_default([wrong])


async def test_dnsaddr_names_resolve_to_the_addresses_of_their_peers() -> None:
    records = {
        "_dnsaddr.a.example": [
            f"dnsaddr=/dnsaddr/b.example/p2p/{RSA_PEER}",
            "dnsaddr=/dnsaddr/c.example/p2p/other",
            "x",
        ],
        "_dnsaddr.b.example": [
            f"dnsaddr=/ip4/45.1.2.3/tcp/4001/p2p/{RSA_PEER}",
            f"dnsaddr=/ip4/45.1.2.3/udp/4001/quic-v1/p2p/{RSA_PEER}",
            f"dnsaddr=/dnsaddr/a.example/p2p/{RSA_PEER}",
        ],
    }
    lookups = []

    async def look_up(name: str) -> list[str]:
        lookups.append(name)
        await trio.lowlevel.checkpoint()
        return records[name]

    found = await resolve_bootstrap_peers([f"/dnsaddr/a.example/p2p/{RSA_PEER}"], look_up)
    assert found == [PeerInfo(RSA_PEER, ("/ip4/45.1.2.3/tcp/4001",))]
    assert lookups == list(records)


async def test_a_name_without_an_id_stands_for_a_bounded_number_of_its_peers(autojump_clock) -> None:
    peers = [Identity.generate().peer for _ in range(2 * PEERS_PER_NAME_MAX)]
    records = {
        "_dnsaddr.a.example": [
            *(f"dnsaddr=/dnsaddr/dead-{number}.example/p2p/{RSA_PEER}" for number in range(3)),
            "dnsaddr=/dnsaddr/b.example",
            "dnsaddr=/ip4/45.1.2.3/tcp/1",
            "dnsaddr=/ip4/45.1.2.3/tcp/1/p2p/not an id",
        ],
        "_dnsaddr.b.example": [
            f"dnsaddr=/dns4/b.example/tcp/{port}/p2p/{peer}" for peer in peers for port in (1, 2)
        ],
    }

    async def look_up(name: str) -> list[str]:
        await trio.sleep(0 if name in records else LOOKUP_TIMEOUT_S)
        return records.get(name, [])

    found = await resolve_bootstrap_peers(["/dnsaddr/a.example"], look_up)
    addresses = ("/dns4/b.example/tcp/1", "/dns4/b.example/tcp/2")
    assert found == [PeerInfo(peer, addresses) for peer in sorted(peers)[:PEERS_PER_NAME_MAX]]
