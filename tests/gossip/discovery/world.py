"""A simulated world of nodes that manage their connections."""

import contextlib
import random

import trio
from blake3 import blake3

from gossamer.common.background import open_service_nursery
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import AddressBook
from gossamer.gossip.discovery.connection_manager import ConnectionManager
from gossamer.gossip.membership.anti_entropy import AntiEntropy
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.network import address_of
from tests.gossip.world import MemoryDisk, heartbeat, swarm_of

SPEC = b"what is trained, and how"
RUN = blake3(SPEC).digest()
LIMITS = Limits()


def bootstrap_address(identity):
    return f"{address_of(identity.peer)}/p2p/{identity.peer}"


class World:
    """A simulated network in which nodes come and go."""

    def __init__(self, network):
        self.network = network
        self.disks = {}

    @contextlib.asynccontextmanager
    async def node(self, identity, *, bootstrap=(), spec=SPEC, limits=LIMITS, allowed=()):
        """Run one node's gossip services, reusing the disk of its earlier incarnations."""
        run = blake3(spec).digest()
        rng = random.Random(identity.peer)
        async with open_service_nursery() as nursery, self.network.open_host(identity.peer) as host:
            node = Node()
            node.peer, node.host, node.reputation = identity.peer, host, PeerReputation(allowed)
            node.book = AddressBook(
                self.disks.setdefault(identity.peer, MemoryDisk()),
                local=identity.peer,
                limits=limits,
                rng=rng,
            )
            await node.book.load()
            node.table = RegisterTable(signer=identity, run=run, incarnation=1, limits=limits)
            node.swarm = swarm_of(host, identity, run=run, reputation=node.reputation, limits=limits, rng=rng)
            sync = AntiEntropy(node.swarm, node.table)
            node.connections = ConnectionManager(
                node.swarm,
                book=node.book,
                registers=node.table,
                spec=spec,
                agent="test/1",
                bootstrap=bootstrap,
            )
            node.table.publish("heartbeat", heartbeat(addresses=list(host.local.addresses)), 0.0)
            nursery.start_soon(node.connections.run)
            nursery.start_soon(sync.run)
            yield node


class Node:
    """A container for one node's components."""


async def wait_for(condition, timeout_s=60.0):
    with trio.fail_after(timeout_s):
        while not condition():
            await trio.sleep(0.1)
