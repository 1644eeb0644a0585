"""Helpers for DHT tests: many small nodes of several runs, newcomers and hostile nodes."""

import contextlib
import random
from collections.abc import AsyncIterator, Callable, Sequence

import msgspec
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.dht.provider_records import RECORD_LIFETIME_S, sign_record
from gossamer.gossip.discovery.dht.routing_table import distance, peer_key
from gossamer.gossip.discovery.messages import DHT_PROTOCOL, DhtContact, Find, FindReply, Provide
from gossamer.gossip.messages import Ack
from gossamer.netsim.world.network import SimNetwork, address_of
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.joining import SpecFetcher
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import Identity, Signer
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerInfo, Transport
from gossamer.training.spec.run_spec import RunSpec, run_id
from tests.gossip.world import MemoryDisk
from tests.netsim.world.text_runs import SPEC


def spec_named(name: str) -> RunSpec:
    """Return the spec of a distinct run."""
    return msgspec.structs.replace(SPEC, name=name)


def rendezvous_in(
    transport: Transport,
    identity: Signer,
    spec: RunSpec,
    *,
    bootstrap: Sequence[str] = (),
    wall_time_s: Callable[[], float] = trio.current_time,
    dht: bool = True,
    advertise: str = "",
) -> Rendezvous:
    """Create a rendezvous, the smallest kind of node."""
    return Rendezvous(
        Contact(
            transport=transport,
            disk=MemoryDisk(),
            signer=identity,
            rng=random.Random(identity.peer),
            options=ContactOptions(
                agent="test/1", bootstrap=bootstrap, limits=DEFAULT_LIMITS, dht=dht, advertise=advertise
            ),
            spec=spec,
            wall_time_s=wall_time_s,
        )
    )


def bootstrap_address(peer: PeerId) -> str:
    """Return the bootstrap address of a simulated peer."""
    return f"{address_of(peer)}/p2p/{peer}"


@contextlib.asynccontextmanager
async def simulated(
    network: SimNetwork,
    identity: Signer,
    spec: RunSpec,
    *,
    bootstrap: Sequence[str] = (),
    dht: bool = True,
    advertise: str = "",
) -> AsyncIterator[Rendezvous]:
    """Run a node for the duration of the block, or until its host is crashed."""
    async with network.open_host(identity.peer) as host, open_service_nursery() as nursery:
        node = rendezvous_in(host, identity, spec, bootstrap=bootstrap, dht=dht, advertise=advertise)
        nursery.start_soon(node.run)
        yield node
        nursery.cancel_scope.cancel()


async def run_node(
    network: SimNetwork,
    identity: Signer,
    spec: RunSpec,
    nodes: dict[PeerId, Rendezvous],
    bootstrap: Sequence[str],
) -> None:
    """Run a node as a task, and list it in ``nodes`` while it is up."""
    async with simulated(network, identity, spec, bootstrap=bootstrap) as node:
        nodes[identity.peer] = node
        try:
            await trio.sleep_forever()
        finally:
            del nodes[identity.peer]


async def time_to_find(
    network: SimNetwork, spec: RunSpec, bootstrap: str, *, timeout_s: float = 120
) -> float:
    """Return how long a newcomer takes to find a run from its id and one address. Raises GossamerError."""
    identity = Identity.generate()
    began_s = trio.current_time()
    async with network.open_host(identity.peer) as host:
        newcomer = SpecFetcher(
            run=run_id(spec),
            transport=host,
            signer=identity,
            limits=DEFAULT_LIMITS,
            wall_time_s=trio.current_time,
        )
        with trio.fail_after(timeout_s):
            await newcomer.fetch_spec([bootstrap], None, dht=True)
    return trio.current_time() - began_s


LIES = ("garbage", "nobody", "forged", "expired", "crowd", "silence")
"""The ways in which a hostile node answers for its target key. It answers other queries with valid, empty replies."""


async def run_liar(network: SimNetwork, identity: Signer, how: str, key: bytes, gate: PeerInfo) -> None:
    """Run a hostile node that gets itself into routing tables and lies about ``key``."""
    rng = random.Random(how)
    crowd = [DhtContact(peer=Identity.generate().peer, addresses=["/ip4/10.9.9.9/tcp/1"]) for _ in range(40)]
    others = [Identity.generate() for _ in range(8)]
    expired = [
        sign_record(other, key, ["/ip4/10.9.9.9/tcp/1"], now_unix_s=-2 * RECORD_LIFETIME_S)
        for other in others
    ]
    valid = [
        sign_record(other, key, ["/ip4/10.9.9.9/tcp/1"], now_unix_s=trio.current_time()) for other in others
    ]
    forged = [msgspec.structs.replace(each, addresses=["/ip4/10.9.9.8/tcp/1"]) for each in valid]

    async def answer(peer: PeerId, stream: FlowStream) -> None:
        request = await receive_message(stream, Find | Provide, bytes_max=1 << 20)
        if isinstance(request, Provide):
            return await send_message(stream, Ack())
        if not isinstance(request, Find) or request.key != key:
            return await send_message(stream, FindReply(records=[], closer=[]))
        nearest = sorted(crowd, key=lambda each: distance(peer_key(PeerId(each.peer)), key))
        match how:
            case "garbage":
                await stream.send_all(rng.randbytes(200))
            case "nobody":
                await send_message(stream, FindReply(records=[], closer=nearest[:8]))
            case "forged":
                await send_message(stream, FindReply(records=forged, closer=[]))
            case "expired":
                await send_message(stream, FindReply(records=expired, closer=[]))
            case "crowd":
                # Return new contacts every time, so that the lookup never converges.
                named = [
                    DhtContact(peer=Identity.generate().peer, addresses=[address_of(identity.peer)])
                    for _ in range(8)
                ]
                await send_message(stream, FindReply(records=valid, closer=named))
            case "silence":
                await trio.sleep_forever()

    async with network.open_host(identity.peer) as host:
        host.serve(DHT_PROTOCOL, answer)
        while True:
            with contextlib.suppress(GossamerError):
                await host.connect(gate)
                await call(
                    host,
                    gate.peer,
                    DHT_PROTOCOL,
                    Find(key=peer_key(identity.peer), addresses=list(host.local.addresses)),
                    FindReply,
                    timeout_s=5,
                )
                await host.disconnect(gate.peer, "done")
            await trio.sleep(20)
