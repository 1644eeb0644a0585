"""Bounded waits for the run's progress."""

import math
from collections.abc import Callable

import trio

from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.weights.pacing.schedule import MemberProgress

POLL_S_MIN = 0.02


def time_until(progress: MemberProgress, point: float) -> float:
    """Return the seconds until ``progress`` reaches ``point``, or infinity if that is unknown."""
    eta_s = progress.eta_s(point)
    return math.inf if eta_s is None else eta_s


async def wait_until(node: Node[Mode], condition: Callable[[], bool], *, timeout_s: float) -> None:
    """Wait until ``condition()`` holds, the node is asked to pause, or the time is up."""
    with trio.move_on_after(timeout_s):
        while not (condition() or node.pause.is_wanted):
            with trio.move_on_after(POLL_S_MIN):
                await node.changed.wait()
