"""Starts members together, as ``--wait-for`` does, so that all of them vote on the first merge."""

import contextlib
from collections.abc import AsyncIterator, Sequence

import trio

from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.mode import Mode
from gossamer.node.node import Node


class _Holder:
    """An observer that keeps new nodes from training."""

    def __init__(self) -> None:
        self.nodes: list[Node[Mode]] = []

    def started(self, machine: SimMachine) -> None:
        assert machine.node is not None
        machine.node.hold_training()
        self.nodes.append(machine.node)

    def stopped(self, machine: SimMachine, how: str) -> None:
        """Do nothing."""


@contextlib.asynccontextmanager
async def starting_together(
    world: World, *, timeout_s: float = 60.0, poll_s: float = 0.1
) -> AsyncIterator[None]:
    """Hold back the nodes that start within the block. Leaving it releases them once they know each other.

    After ``timeout_s``, they train anyway.
    """
    holder = _Holder()
    world.observers.append(holder)
    try:
        yield
    finally:
        world.observers.remove(holder)
    with trio.move_on_after(timeout_s):
        while not know_each_other(holder.nodes):  # noqa: ASYNC110 - the condition spans several nodes
            await trio.sleep(poll_s)
    for node in holder.nodes:
        node.release_training()


def know_each_other(nodes: Sequence[Node[Mode]]) -> bool:
    return all(len(node.contact.swarm.alive()) >= len(nodes) for node in nodes)
