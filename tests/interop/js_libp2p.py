"""Runs a Gossamer host against js-libp2p. Requires that 45.10.0.11 is an address of this machine.

Prints three lines of JSON: js-libp2p's identify result for our host, the providers that we find for its key,
and the providers that it finds for ours.
"""

import base64

import msgspec
import trio

from benchmarks.network.js_nodes import JsNodes
from gossamer.gossip.discovery.public.bootstrap import resolve_bootstrap_peers
from gossamer.gossip.discovery.public.dht_client import PublicDhtClient
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols.kad_messages import content_key
from gossamer.p2p.libp2p.transport import open_libp2p, open_public_transport
from gossamer.p2p.transport import PeerInfo

HOST = "45.10.0.11"
OURS, THEIRS = content_key(b"ours"), content_key(b"theirs")


async def main() -> None:
    nodes = JsNodes(HOST, 4)
    identity = Identity.generate()
    try:
        nodes.start([])
        async with open_libp2p(identity, listen=[f"/ip4/{HOST}/tcp/4100"]) as host:
            address = f"{host.local.addresses[0]}/p2p/{host.local.peer}"
            print_json(await trio.to_thread.run_sync(lambda: nodes.ask(visit=address)))
            await trio.to_thread.run_sync(lambda: nodes.ask(provide=text(THEIRS)))
            providers: list[PeerInfo] = []
            table = PublicDhtClient(providers.append)
            async with open_public_transport(identity) as public:
                bootstrap_peers = await resolve_bootstrap_peers(nodes.addresses[:1])
                await table.find(public, bootstrap_peers, THEIRS, providers.append)
                print_json(
                    [f"{address}/p2p/{record.peer}" for record in providers for address in record.addresses]
                )
                holders = await table.find(public, bootstrap_peers, OURS, providers.append)
                assert await table.provide(public, OURS, holders, host.local.addresses) == 4
            print_json(await trio.to_thread.run_sync(lambda: nodes.ask(find=text(OURS))))
    finally:
        nodes.kill()


def text(key: bytes) -> str:
    return base64.b64encode(key).decode()


def print_json(value: object) -> None:
    print(msgspec.json.encode(value).decode(), flush=True)


if __name__ == "__main__":
    trio.run(main)
