"""A local network of public relays."""

import contextlib
from collections.abc import AsyncIterator

from tests.p2p.libp2p.kad_nodes import open_nodes
from tests.p2p.libp2p.public_relays import PublicRelay, open_public_relay


@contextlib.asynccontextmanager
async def open_network(count: int, *, rsa_key: bool = False) -> AsyncIterator[tuple[str, list[PublicRelay]]]:
    """Yield the address of a DHT node that does not relay, and ``count`` nodes that do."""
    async with open_nodes(1) as (bootstrap,), contextlib.AsyncExitStack() as stack:
        relays = [await stack.enter_async_context(open_public_relay(rsa_key=rsa_key)) for _ in range(count)]
        for relay in relays:
            bootstrap._others.append(relay.record)
        yield bootstrap.address, relays
