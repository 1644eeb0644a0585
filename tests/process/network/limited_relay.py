"""Run our own relay with js-libp2p's default limits. Prints its address and serves until it is killed."""

import trio

from gossamer.common.limits import Limits
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.relay.server import RelayConfig
from gossamer.p2p.libp2p.transport import open_libp2p

LIMITS = Limits(relay_circuit_bytes_max=128 << 10, relay_circuit_s_max=120.0)
TERMS = RelayConfig(bytes_per_s_max=1e9, wall_time_s=lambda: 0.0)


async def serve() -> None:
    async with open_libp2p(
        Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"], limits=LIMITS, relay_config=TERMS
    ) as transport:
        transport.offer_relay(True)
        print(f"{transport.local.addresses[0]}/p2p/{transport.local.peer}", flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(serve)
