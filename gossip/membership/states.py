"""What the ``state`` of a heartbeat says, unless it is the hash of a one-byte run's weights."""

from gossamer.gossip.membership.messages import Heartbeat

PAUSED, STALE, STUCK = b"paused", b"stale", b"stuck"
"""The ``state`` of a member that is paused, may lack the latest merges, or cannot merge. Only one-byte mode has a hash
there, so nodes ignore the states that they do not know.
"""
BEHIND = b"behind"
"""The ``state`` of a member that takes no part in merges until it has downloaded the swarm's weights."""
SEATLESS = b"seatless"
"""The ``state`` of a member that waits for a seat. Until then it counts as paused."""
UNWRITABLE = b"unwritable"
"""The ``state`` of a member whose disk has refused a part of the current merge."""
KEEPING = b"keeping"
"""The ``state`` of a keeper in one-byte mode, where the ``vector`` is in use."""


def has_failed(beat: Heartbeat) -> bool:
    """Return whether a fault on the member's own machine keeps its steps out of the merges."""
    return beat.state in (STUCK, UNWRITABLE)


def is_paused(beat: Heartbeat) -> bool:
    """In the other states, the ``vector`` of a standby member shows it."""
    return beat.state in (PAUSED, SEATLESS, KEEPING) or (beat.state in (STALE, STUCK) and bool(beat.vector))
