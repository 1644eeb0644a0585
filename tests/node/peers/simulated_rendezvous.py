"""Runs a rendezvous on a simulated machine."""

import contextlib
import random
from collections.abc import AsyncIterator

import trio

from gossamer.common.background import open_service_nursery
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions


@contextlib.asynccontextmanager
async def rendezvous_on(world: World, machine: SimMachine) -> AsyncIterator[Rendezvous]:
    """Run a rendezvous on ``machine``, outside the world's own process management."""
    async with world.network.open_host(machine.peer) as transport, open_service_nursery() as nursery:
        rendezvous = Rendezvous(
            Contact(
                transport=transport,
                disk=machine.disk,
                signer=machine.identity,
                rng=random.Random(machine.number),
                options=ContactOptions(agent="netsim", limits=world.network.limits),
                spec=world.spec,
                wall_time_s=trio.current_time,
            )
        )
        nursery.start_soon(rendezvous.run)
        yield rendezvous
