"""The member table and its heartbeat-based failure detector. No I/O: heartbeats and the time are passed in.

A member becomes suspect when it has been silent for longer than its mean heartbeat interval plus
``DEVIATIONS`` mean deviations, both smoothed like TCP's round-trip estimates (RFC 6298, section 2). A slow
link therefore extends only its own member's deadline. The bytes of a blob are a sign of life too. About one in
500 pairs in a healthy swarm of 16 has a false suspicion at any moment; a longer deadline would reduce that, but
would detect failures later.

Forwarded heartbeats are delayed by seconds. The fastest recent one gives an estimate of the author's clock
offset, and from that the age of the others.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.p2p.transport import PeerId

MemberState = Literal["alive", "suspect", "gone", "left"]

HEARTBEAT_S_MIN = 2.0
HEARTBEAT_S_MAX = 30.0
HEARTBEATS_PER_S = 4.0
"""The target rate of heartbeats from all members together, until the interval reaches HEARTBEAT_S_MAX."""
MEAN_WEIGHT = 1 / 8
DEVIATION_WEIGHT = 1 / 4
DEVIATIONS = 4.0
SUSPECT_S_MIN = 8.0
SUSPECT_INTERVALS_MIN = 3.0
"""A member never becomes suspect in fewer than this many nominal heartbeat intervals."""
SUSPECT_S_MAX = 120.0
LAG_SAMPLES = 16
"""The number of recent heartbeats from which a member's clock offset is estimated."""
GONE_FACTOR = 3.0
"""A member is gone after this multiple of the silence that makes it suspect."""


def heartbeat_interval_s(members: int, pace: float = 1.0) -> float:
    """Return the heartbeat interval for a swarm of this size, multiplied by ``pace`` and capped at HEARTBEAT_S_MAX."""
    return min(max(members / HEARTBEATS_PER_S, HEARTBEAT_S_MIN) * pace, HEARTBEAT_S_MAX)


class Member(Struct, frozen=True):
    """This node's view of a member. ``unheard_s`` is the time since its latest heartbeat arrived."""

    peer: PeerId
    state: MemberState
    heartbeat: Heartbeat
    unheard_s: float
    overdue: bool


@dataclass(slots=True)
class _Entry:
    heartbeat: Heartbeat
    heard_s: float
    received_s: float = -math.inf
    confirmed: bool = False
    disconnected: bool = False
    interval_mean_s: float = HEARTBEAT_S_MIN
    interval_deviation_s: float = HEARTBEAT_S_MIN / 2
    suspect_after_s: float = 0.0
    lags_s: list[float] = field(default_factory=list)
    """For recent heartbeats, the arrival time on our clock minus the creation time on the author's."""
    late_s: float = 0.0
    """How much longer the newest heartbeat was in transit than the fastest recent one."""

    def update_deadline(self, interval_s: float) -> None:
        """Recompute the suspicion deadline, given the swarm's nominal heartbeat interval."""
        mean_s = max(self.interval_mean_s, interval_s)
        expected_s = mean_s + DEVIATIONS * self.interval_deviation_s
        floor_s = max(SUSPECT_S_MIN, SUSPECT_INTERVALS_MIN * interval_s)
        self.suspect_after_s = min(max(expected_s, floor_s), SUSPECT_S_MAX)

    def record_lag(self, lag_s: float) -> None:
        # Not a deque: even an empty one is larger than the rest of the entry, and a simulation has millions.
        del self.lags_s[: 1 - LAG_SAMPLES]
        self.lags_s.append(lag_s)
        self.late_s = lag_s - min(self.lags_s)
        if self.late_s > self.suspect_after_s:
            # No heartbeat is delayed this much: the author's clock was suspended, or its process restarted.
            self.lags_s.clear()
            self.lags_s.append(lag_s)
            self.late_s = 0.0


class MemberTable:
    """Tracks the state of every member except this node (``local``). ``pace`` multiplies the heartbeat interval."""

    def __init__(self, *, local: PeerId, pace: float = 1.0) -> None:
        self._local = local
        self._pace = pace
        self.is_established: Callable[[PeerId], bool] = lambda peer: True
        """Selects the members whose reports of their progress count."""
        self._entries: dict[PeerId, _Entry] = {}
        self._absent = 0
        """The cached number of members that are gone or have left. Counting them scans the whole table."""
        self._recount_at_s = -math.inf

    def record_heartbeat(self, peer: PeerId, heartbeat: Heartbeat, now_s: float, *, sent_s: float) -> None:
        """Record a member's newest heartbeat. ``sent_s`` is its creation time on that member's clock."""
        if peer == self._local:
            return
        entry = self._entries.get(peer)
        nominal_s = heartbeat_interval_s(self._count_active(now_s) + 1, self._pace)
        if entry is None:
            entry = self._entries[peer] = _Entry(heartbeat, now_s, interval_mean_s=nominal_s)
            entry.update_deadline(nominal_s)
            entry.record_lag(now_s - sent_s)
            return
        # A gap beyond the deadline was an outage, so cap its effect on the estimate.
        interval_s = min(now_s - entry.heard_s, entry.suspect_after_s)
        deviation_s = abs(interval_s - entry.interval_mean_s)
        entry.interval_deviation_s += DEVIATION_WEIGHT * (deviation_s - entry.interval_deviation_s)
        entry.interval_mean_s += MEAN_WEIGHT * (interval_s - entry.interval_mean_s)
        entry.update_deadline(nominal_s)
        entry.record_lag(now_s - sent_s)
        entry.heartbeat, entry.heard_s = heartbeat, now_s
        entry.confirmed, entry.disconnected = True, False

    def connected(self, peer: PeerId) -> None:
        """Record a connection to ``peer``, which is direct evidence that it is alive."""
        if (entry := self._entries.get(peer)) is not None:
            entry.confirmed, entry.disconnected = True, False

    def received_from(self, peer: PeerId, now_s: float) -> None:
        """Record that bytes have arrived from ``peer``. On a busy link, its heartbeats may be late."""
        if (entry := self._entries.get(peer)) is not None:
            entry.received_s = now_s

    def disconnected(self, peer: PeerId) -> None:
        """Record that the last connection to ``peer`` broke. It is suspect until it is heard from again."""
        if (entry := self._entries.get(peer)) is not None:
            entry.disconnected = True

    def forget(self, peer: PeerId) -> None:
        """Remove a member whose heartbeat was dropped from the register table."""
        self._entries.pop(peer, None)
        self._recount_at_s = -math.inf

    def _count_active(self, now_s: float) -> int:
        if now_s >= self._recount_at_s:
            counts = self.statistics(now_s)
            self._absent = counts["gone"] + counts["left"]
            self._recount_at_s = now_s + HEARTBEAT_S_MAX
        return len(self._entries) - self._absent

    def state(self, peer: PeerId, now_s: float) -> MemberState:
        entry = self._entries.get(peer)
        return "gone" if entry is None else _state(entry, now_s)

    def unheard_s(self, peer: PeerId, now_s: float) -> float:
        """Return the time since the peer's latest heartbeat arrived, or infinity for an unknown peer."""
        entry = self._entries.get(peer)
        return float("inf") if entry is None else now_s - entry.heard_s

    def peers(self) -> list[PeerId]:
        return list(self._entries)

    def alive(self, now_s: float) -> list[PeerId]:
        return sorted([peer for peer, entry in self._entries.items() if _state(entry, now_s) == "alive"])

    def latest_heartbeats(self, now_s: float) -> list[tuple[PeerId, Heartbeat, float]]:
        """Return each live, established member with its latest heartbeat and its age in seconds, in any order."""
        return [
            (peer, entry.heartbeat, now_s - entry.heard_s + entry.late_s)
            for peer, entry in self._entries.items()
            if _state(entry, now_s) == "alive" and self.is_established(peer)
        ]

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, peer: PeerId, now_s: float) -> Member | None:
        entry = self._entries.get(peer)
        if entry is None:
            return None
        unheard_s = now_s - entry.heard_s
        overdue = unheard_s > entry.suspect_after_s
        return Member(peer, _state(entry, now_s), entry.heartbeat, unheard_s, overdue)

    def members(self, now_s: float) -> list[Member]:
        return [member for peer in sorted(self._entries) if (member := self.get(peer, now_s)) is not None]

    def statistics(self, now_s: float) -> dict[MemberState, int]:
        counts: dict[MemberState, int] = {"alive": 0, "suspect": 0, "gone": 0, "left": 0}
        for entry in self._entries.values():
            counts[_state(entry, now_s)] += 1
        return counts


def _state(entry: _Entry, now_s: float) -> MemberState:
    if entry.heartbeat.leaving:
        return "left"
    silence_s = now_s - max(entry.heard_s, entry.received_s)
    if silence_s > GONE_FACTOR * entry.suspect_after_s:
        return "gone"
    # A single heartbeat may be the last one of a long-dead member, so only a second one confirms liveness.
    if silence_s > entry.suspect_after_s or entry.disconnected or not entry.confirmed:
        return "suspect"
    return "alive"
