"""Cheap ways to wait in virtual time."""

from collections.abc import Callable

import outcome
import trio

from gossamer.netsim.world.determinism import sim_clock

POLL_S = 0.1
FINE_POLL_S = 0.01
"""For moments within a merge, whose messages take 0.02 s."""
IDLE_SLACK_S = 5.0


async def idle(seconds: float) -> None:
    """Sleep while the nodes only wait. Their timers share their wake-ups meanwhile, which saves most of the cost."""
    sim_clock().coalesce_timers(IDLE_SLACK_S, until_s=trio.current_time() + seconds)
    await trio.sleep(seconds)


async def until(condition: Callable[[], object], seconds: float = 30, *, poll_s: float = POLL_S) -> float:
    """Wait for ``condition`` and return the virtual time taken. Fail after ``seconds``."""
    began_s = trio.current_time()
    with trio.fail_after(seconds):
        while not condition():
            await _watch(condition, poll_s)
    return trio.current_time() - began_s


async def _watch(condition: Callable[[], object], poll_s: float) -> None:
    """Return once ``condition`` has held or raised. The clock polls it, because waking a task costs far more."""
    clock, noticed = sim_clock(), trio.Event()

    def poll() -> None:
        if noticed.is_set():
            return
        result = outcome.capture(condition)
        if isinstance(result, outcome.Error) or result.unwrap():
            noticed.set()
        else:
            clock.at(clock.current_time() + poll_s, poll)

    clock.at(clock.current_time() + poll_s, poll)
    try:
        await noticed.wait()
    finally:
        noticed.set()
