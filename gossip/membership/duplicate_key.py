"""Detect that another running node uses this node's key, which happens when a home is copied.

A false alarm is worse than a late one, so only two signs count: a connection on which another process
authenticates with our key, and repeated newer registers that carry our signature. An earlier incarnation
causes only a few of those, because we supersede them. A restart, a restored backup, a clock jump or a second
address raises no alarm.
"""

import math
from collections import deque
from collections.abc import Sequence

import structlog
import trio

from gossamer.common.errors import TransportError
from gossamer.p2p.transport import Transport

CONFLICTS_MIN = 4
CONFLICTS_APART_S = 2.0
"""Conflicts closer together count as one, since several neighbours may hold leftovers of an earlier incarnation."""
CONFLICTS_WITHIN_S = 300.0
CLEAR_AFTER_S = 150.0
"""The warning clears after this long without new evidence. It exceeds the heartbeat interval of the largest swarm."""
PROBE_INTERVAL_S = 60.0
OWN_KEY = "own-key"
"""The transport's refusal reason for a connection on which another process authenticates with our key."""

log = structlog.get_logger()


class DuplicateKeyDetector:
    """``named`` lists addresses that are attributed to our key. They may be this node's own."""

    def __init__(self, transport: Transport, named: Sequence[str] = ()) -> None:
        self.named = named
        self._transport = transport
        self._conflicts_s: deque[float] = deque(maxlen=CONFLICTS_MIN)
        self._duplicate_reached_s = -math.inf
        self._logged = False

    def record_conflict(self, now_s: float) -> None:
        """Record the arrival of a register with our key that we did not write and that is newer than ours."""
        if not self._conflicts_s or now_s - self._conflicts_s[-1] >= CONFLICTS_APART_S:
            self._conflicts_s.append(now_s)
            self._log_once()

    @property
    def problem(self) -> str:
        """The warning for the user, or empty if there is no evidence of a duplicate."""
        conflicts, now_s = self._conflicts_s, trio.current_time()
        evidence_s = [self._duplicate_reached_s, self._transport.traffic().refused_s.get(OWN_KEY, -math.inf)]
        if len(conflicts) == CONFLICTS_MIN and conflicts[-1] - conflicts[0] <= CONFLICTS_WITHIN_S:
            evidence_s.append(conflicts[-1])
        if now_s - max(evidence_s) > CLEAR_AFTER_S:
            return ""
        return (
            "this node's key is in use twice: another node runs with a copy of this home, and the two count as one"
            " member. Give one of them a new key, which keeps its training progress: gossamer stop, then"
            " gossamer keys renew, then gossamer run"
        )

    def _log_once(self) -> None:
        if self.problem and not self._logged:
            self._logged = True
            log.warning("problem", text=self.problem)

    async def probe_addresses(self) -> None:
        """Periodically dial the addresses attributed to our key, until cancelled."""
        while True:
            for address in self.named:
                try:
                    await self._transport.answers_at(self._transport.local.peer, address)
                except TransportError:
                    continue  # The address is unreachable, or it leads to this process.
                self._duplicate_reached_s = trio.current_time()
                self._log_once()
            await trio.sleep(PROBE_INTERVAL_S)
