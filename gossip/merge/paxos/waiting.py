"""Texts for the status, log and dashboard that explain why a merge is waiting and for how long."""

import math
from collections.abc import Collection, Mapping

from gossamer.p2p.transport import PeerId

NAMED_MAX = 3
GO_ON_ALONE = "    If they will not return: gossamer merge now"
REPORTED_AFTER_S = 5.0
"""Shorter waits are normal: a restarted node needs a few heartbeats to see which members are alive."""


def seconds_until_quorum(present: int, remaining_s: Collection[float]) -> float:
    """Return the time until ``present`` voters are a majority, as missing ones drop out after ``remaining_s``."""
    to_drop = len(remaining_s) - present + 1
    return sorted(remaining_s)[min(to_drop, len(remaining_s)) - 1] if to_drop > 0 and remaining_s else 0.0


def quorum_wait_text(height: int, present: int, silent_s: Mapping[PeerId, float], timeout_s: float) -> str:
    """Explain why merge ``height`` waits for the voters in ``silent_s``. Empty if there is no wait or it just began."""
    # A member on a rival branch counts as silent forever, and no merge waits for it.
    silent_s = {peer: seconds for peer, seconds in silent_s.items() if seconds < math.inf}
    left_s = seconds_until_quorum(present, [timeout_s - seconds for seconds in silent_s.values()])
    if left_s <= 0 or (longest_s := max(silent_s.values())) < REPORTED_AFTER_S:
        return ""
    return (
        f"merge {height} is waiting for {names_of(silent_s)} (no heartbeat for {_duration(longest_s)}): a quorum needs"
        f" more than half of {present + len(silent_s)} members. No step is lost, and merges resume within"
        f" {_duration(left_s)}. List the members: gossamer peers"
    )


def rejoin_wait_text(awaited: Collection[PeerId], *, waited_s: float, left_s: float) -> str:
    """Explain why a restarted node does not take part in merges yet. Empty if the wait just began."""
    if not awaited or waited_s < REPORTED_AFTER_S:
        return ""
    return (
        f"this node is waiting for {names_of(awaited)} to confirm its return, because merges may have continued without"
        f" it. No step is lost, and it takes part in merges again within {_duration(left_s)}. List the members:"
        " gossamer peers"
    )


def alone_wait_text(left_s: float) -> str:
    """Explain why a node that has taken its last step does not merge alone yet."""
    return (
        f"all steps are taken and no other member is alive. The merge waits {_duration(left_s)} more for one to come"
        " back, then proceeds alone. List the members: gossamer peers"
    )


def names_of(peers: Collection[PeerId]) -> str:
    named = ", ".join(peer[-8:] for peer in sorted(peers)[:NAMED_MAX])
    return named if len(peers) <= NAMED_MAX else f"{named} and {len(peers) - NAMED_MAX} more"


def _duration(seconds: float) -> str:
    return f"{math.ceil(max(seconds, 1))} s" if seconds <= 120 else f"{math.ceil(seconds / 60)} min"
