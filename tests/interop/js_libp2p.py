"""What js-libp2p and a node of ours say to each other; to be run where 45.10.0.11 is an address of this machine.

Prints a line of JSON for each of: whom js-libp2p has identified, who provides what js-libp2p provides, as we find, and
who provides what we provide, as js-libp2p finds.
"""

from __future__ import annotations

import base64

import msgspec
import trio

from benchmarks.network.js_nodes import JsNodes
from gossamer.gossip.discovery.public.bootstrap import look_up_entrances
from gossamer.gossip.discovery.public.dht_client import PublicTable
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols.kad_messages import content_key
from gossamer.p2p.libp2p.public_transport import open_abroad
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerRecord

HOST = "45.10.0.11"
OURS, THEIRS = content_key(b"ours"), content_key(b"theirs")


async def main() -> None:
    nodes = JsNodes(HOST, 4)
    identity = Identity.generate()
    try:
        nodes.start([])
        async with open_libp2p(identity, listen=[f"/ip4/{HOST}/tcp/4100"]) as host:
            address = f"{host.local.addresses[0]}/p2p/{host.local.peer}"
            say(await trio.to_thread.run_sync(lambda: nodes.ask(visit=address)))
            await trio.to_thread.run_sync(lambda: nodes.ask(provide=text(THEIRS)))
            found: list[PeerRecord] = []
            table = PublicTable(found.append)
            async with open_abroad(identity) as abroad:
                entrances = await look_up_entrances(nodes.addresses[:1])
                await table.find(abroad, entrances, THEIRS, found.append)
                say([f"{address}/p2p/{record.peer}" for record in found for address in record.addresses])
                holders = await table.find(abroad, entrances, OURS, found.append)
                assert await table.provide(abroad, OURS, holders, host.local.addresses) == 4
            say(await trio.to_thread.run_sync(lambda: nodes.ask(find=text(OURS))))
    finally:
        nodes.kill()


def text(key: bytes) -> str:
    return base64.b64encode(key).decode()


def say(value: object) -> None:
    print(msgspec.json.encode(value).decode(), flush=True)


if __name__ == "__main__":
    trio.run(main)
