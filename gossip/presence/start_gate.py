"""Decide when a node may take its first training step. No I/O: peers' replies and elapsed time are passed in.

A node waits for the number of members that its user chose, or else for the number that its peers wait for.
Once any member has started, all members start and never wait again.
"""

import msgspec
from msgspec.structs import replace

from gossamer.gossip.presence.messages import Presence

ANSWER_WAIT_S = 10.0
"""How long a joining node that is ready waits to learn whether the swarm is waiting."""


class GateState(msgspec.Struct, frozen=True):
    """The part of a StartGate that survives a restart."""

    wait_for: int = 0
    inherited: bool = False
    started: bool = False


class StartGate:
    """The start barrier. ``wait_for`` is the user's setting (0 for none); ``joining`` means peers are asked first."""

    def __init__(self, stored: GateState, *, wait_for: int, joining: bool) -> None:
        self.state = replace(stored, wait_for=wait_for, inherited=False) if wait_for else stored
        self._informed = not joining

    @property
    def wait_for(self) -> int | None:
        """The number of members to wait for: 0 for none, or None until a peer has reported whether the swarm waits."""
        return self.state.wait_for or (0 if self._informed else None)

    @property
    def waiting(self) -> bool:
        return bool(self.state.wait_for) and not self.state.started

    def record_presence(self, presence: Presence) -> None:
        if presence.started:
            self.open()
        elif presence.wait_for is not None:
            self._informed = True
            # A number chosen by a user replaces an inherited one, which may be out of date.
            replaces = self.state.inherited and not presence.inherited
            if presence.wait_for and not self.state.started and (replaces or not self.state.wait_for):
                self.state = GateState(wait_for=presence.wait_for, inherited=True)

    def may_open(self, *, ready: int, ready_for_s: float) -> bool:
        """Return whether training may start. ``ready`` includes this node, which has been ready for ``ready_for_s``."""
        if self.wait_for is None:
            return ready_for_s >= ANSWER_WAIT_S
        return ready >= self.wait_for

    def open(self) -> None:
        self.state = replace(self.state, started=True)
