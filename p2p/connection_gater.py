"""The allow-list, and counts of refused connections. Any stranger can trigger a refusal, so logging is throttled."""

import logging
import math
from collections import Counter
from collections.abc import Collection
from typing import Literal

import trio

from gossamer.p2p.transport import PeerId

LOG_PAUSE_S = 60.0
DETAIL_CHARS_MAX = 300

RefusalReason = Literal["swarm-key", "not-allowed", "own-key"]
"""Why a connection was refused: the dialler did not prove the swarm key (``swarm-key``), is not on the
allow-list (``not-allowed``), or is another process with this node's key (``own-key``).
"""

_log = logging.getLogger(__name__)


class ConnectionGater:
    """An empty ``allowed`` admits every peer. The transport closes refused connections itself."""

    def __init__(self, allowed: Collection[PeerId] = ()) -> None:
        self._allowed = frozenset(allowed)
        self._logged_s: dict[str, float] = {}
        self._suppressed: Counter[str] = Counter()
        self.refusals: Counter[str] = Counter()
        self.refused_s: dict[str, float] = {}  # The time of the latest refusal, by reason.

    def allows(self, peer: PeerId) -> bool:
        return not self._allowed or peer in self._allowed

    def refuse(self, reason: RefusalReason, detail: str) -> None:
        self.refusals[reason] += 1
        self.refused_s[reason] = trio.current_time()
        self.log_throttled(logging.WARNING, reason, detail)

    def log_throttled(self, level: int, topic: str, detail: str) -> None:
        """Log ``detail`` unless ``topic`` was logged within the last LOG_PAUSE_S. Topics must come from a small set."""
        now_s = trio.current_time()
        if now_s - self._logged_s.get(topic, -math.inf) < LOG_PAUSE_S:
            self._suppressed[topic] += 1
            return
        self._logged_s[topic] = now_s
        suppressed = self._suppressed.pop(topic, 0)
        suffix = f" ({suppressed} similar messages suppressed)" if suppressed else ""
        _log.log(level, "%s: %s%s", topic, detail[:DETAIL_CHARS_MAX], suffix)
