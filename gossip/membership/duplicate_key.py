"""Whether this node's key is in use elsewhere: a home was copied, key and all, and both copies run.

Two nodes with one key are one member to all others, who hear now the one and now the other. Owns the evidence, and what
a person is told. A false alarm is worse than a late one, so only what another living process can have said counts:

* Notices of ours that we did not write and that are newer than our own. What an earlier life has left behind comes once
  or a few times after a start, since we go above it; only who lives goes above us in turn, again and again.
* A connection at whose other end our key is proved by another process than this one.

A restart, a restored backup, a clock that jumps and a second address of this node give neither.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

import structlog
import trio

from gossamer.common.errors import TransportError
from gossamer.p2p.transport import Transport

ANSWERS_MIN = 4
ANSWERS_APART_S = 2.0
"""Notices that come closer together count once: several neighbours may have kept something of an earlier life."""
ANSWERS_WITHIN_S = 300.0
OVER_AFTER_S = 150.0
"""Without any more evidence the other one is taken to be gone. Longer than between heartbeats in the largest swarm."""
VISIT_AGAIN_S = 60.0
OWN_KEY = "own-key"
"""Why a transport refuses a connection whose other end proves our own key and is another process."""

log = structlog.get_logger()


class KeyUse:
    """What speaks for another node with our key."""

    def __init__(self, transport: Transport, named: Sequence[str] = ()) -> None:
        """``named``: addresses at which somebody with our key is said to be, which may be our own."""
        self.named = named
        self._transport = transport
        self._answered_s: deque[float] = deque(maxlen=ANSWERS_MIN)
        self._met_s = -math.inf
        self._logged = False

    def answered(self, now_s: float) -> None:
        """A notice of ours has come that we did not write, and that is newer than what we wrote."""
        if not self._answered_s or now_s - self._answered_s[-1] >= ANSWERS_APART_S:
            self._answered_s.append(now_s)
            self._log_once()

    @property
    def problem(self) -> str:
        """That the key is in use elsewhere, for people; empty while nothing proves it."""
        answers, now_s = self._answered_s, trio.current_time()
        proofs_s = [self._met_s, self._transport.traffic().refused_s.get(OWN_KEY, -math.inf)]
        if len(answers) == ANSWERS_MIN and answers[-1] - answers[0] <= ANSWERS_WITHIN_S:
            proofs_s.append(answers[-1])
        if now_s - max(proofs_s) > OVER_AFTER_S:
            return ""
        return (
            "this node's key is in use twice: another node runs with a copy of this home, and both together count as"
            " one member. Give one of the two a key of its own, which keeps what it has trained: gossamer stop, then"
            " gossamer keys renew, then gossamer run"
        )

    def _log_once(self) -> None:
        """Have the log say it too, once."""
        if self.problem and not self._logged:
            self._logged = True
            log.warning("problem", text=self.problem)

    async def visit_named(self) -> None:
        """See now and then who answers at the named addresses, until cancelled."""
        while True:
            for address in self.named:
                try:
                    await self._transport.answers_at(self._transport.local.peer, address)
                except TransportError:
                    continue  # Nobody, or this very node.
                self._met_s = trio.current_time()
                self._log_once()
            await trio.sleep(VISIT_AGAIN_S)
