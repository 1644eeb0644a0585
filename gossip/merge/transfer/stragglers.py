"""Runs the transfers of one phase of a merge, and gives up on those that take much longer than most."""

import math
from collections.abc import Awaitable, Callable, Collection

import trio

from gossamer.common.errors import GossamerError


class TooLate(GossamerError):
    """A transfer was abandoned, because most others had long finished."""


async def run_transfers[K](
    keys: Collection[K],
    transfer: Callable[[K], Awaitable[None]],
    grace_s: Callable[[K, float], float] = lambda key, taken_s: math.inf,
    *,
    done: int = 0,
) -> dict[K, GossamerError]:
    """Run ``transfer`` for all ``keys`` at once, and return the error of each that failed or was too late.

    Once more than half have succeeded, each of the others gets ``grace_s(key, seconds_so_far)``. Failed transfers
    count for neither side. ``done`` is the number that need no transfer, such as this node's own input.
    """
    began_s, has_majority = trio.current_time(), False
    running = {key: trio.CancelScope() for key in keys}
    errors: dict[K, GossamerError] = {}

    async def run_one(key: K) -> None:
        nonlocal done, has_majority
        try:
            with running[key] as scope:
                await transfer(key)
            if scope.cancelled_caught:
                raise TooLate(f"a transfer was not done after {trio.current_time() - began_s:.0f} s")
            done += 1
        except GossamerError as error:
            errors[key] = error
        del running[key]
        if key not in errors and not has_majority and (has_majority := done > len(running)):
            now_s = trio.current_time()
            for other, late in running.items():
                late.deadline = now_s + grace_s(other, now_s - began_s)

    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(run_one, key)
    return errors
