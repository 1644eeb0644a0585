"""Idle timeouts that are cheap to reset.

Moving a deadline costs trio a heap push and a later pop, about as much as sending a small frame. A transfer
makes progress thousands of times a second, so the deadline only moves when the change is significant.
"""

import math

import trio

SLACK = 0.1
"""The fraction by which a timeout may expire early."""


def renew(scope: trio.CancelScope, timeout_s: float, *, latest_s: float = math.inf) -> None:
    """Reset ``scope`` to expire in ``timeout_s`` (or up to SLACK earlier), but no later than trio time ``latest_s``."""
    deadline_s = min(latest_s, trio.current_time() + timeout_s)
    if deadline_s - scope.deadline > SLACK * timeout_s:
        scope.deadline = deadline_s
