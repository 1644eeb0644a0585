"""Estimates this node's upload bandwidth from the uploads that it makes anyway. It does no I/O.

The bytes that peers have confirmed within any period are a lower bound on the bandwidth. A slow reader or an
idle gap only lowers that bound, so the estimate is the highest recent one. Short uploads are timed from start to
end. Long ones overlap with uploads that end much earlier or later, so all streams are also counted together.
"""

from collections import deque
from dataclasses import dataclass

from gossamer.p2p.transport import PeerId

UPLOADS_MAX = 32
WINDOW_S = 20.0
"""Uploads that ended this long before the newest one are forgotten, so that the estimate follows a slowing line."""
UPLOAD_BYTES_MIN = 4 << 10
"""Smaller uploads are ignored: jitter and other messages would make any line look slow."""
PERIOD_S_MIN = 0.004
"""Shorter periods count as this long, because jitter would dominate them."""
BUSY_S_MIN = 10.0
BUSY_BYTES_MIN = 4 << 20
"""Readers confirm bytes in large steps, so a busy period is measured only once it has this length and size."""
BUSY_PERIODS_MAX = 512
"""This covers over an hour without a merge."""


@dataclass(frozen=True, slots=True)
class Upload:
    peer: PeerId
    size: int
    began_s: float
    confirmed_s: float
    round_trip_s: float | None = None
    """The round-trip time to the peer, if this upload measured it. Queueing may have inflated it."""


class UplinkEstimator:
    def __init__(self) -> None:
        self._uploads: deque[Upload] = deque(maxlen=UPLOADS_MAX)
        self._bytes_per_s: float | None = None
        """The cached estimate; None after a change."""
        self._busy_since_s = 0.0
        self._busy_bytes = 0
        self._periods: deque[tuple[float, float]] = deque(maxlen=BUSY_PERIODS_MAX)
        """The end and the rate of each recent busy period that no later one has exceeded, highest first."""
        self._merged_s = 0.0

    def begin_period(self, now_s: float) -> None:
        """Start counting anew, as when the link has been idle."""
        self._busy_since_s = now_s
        self._busy_bytes = 0

    def confirmed(self, size: int, now_s: float) -> None:
        """Count bytes that the reader of any stream has confirmed."""
        self._busy_bytes += size
        busy_s = now_s - self._busy_since_s
        if busy_s >= BUSY_S_MIN and self._busy_bytes >= BUSY_BYTES_MIN:
            self._add_period(now_s, max(self._busy_bytes / busy_s, self._rate_of_uploads() or 0.0))
            self.begin_period(now_s)

    def _add_period(self, end_s: float, rate: float) -> None:
        while self._periods and self._periods[-1][1] <= rate:
            self._periods.pop()
        self._periods.append((end_s, rate))

    def merged(self, now_s: float) -> None:
        """Forget the periods before this merge. Until now, a slow reader may have been the only one."""
        oldest_s = min(self._merged_s, now_s - WINDOW_S)
        while self._periods and self._periods[0][0] < oldest_s:
            self._periods.popleft()
        self._merged_s = now_s
        if len(self._uploads) == UPLOADS_MAX and (rate := self._rate_of_uploads()):
            # In the middle of the next merge, the latest uploads will have shared the link with unfinished ones.
            self._add_period(now_s, rate)

    def add(self, upload: Upload) -> None:
        """Add an upload that its reader has just confirmed."""
        if upload.size < UPLOAD_BYTES_MIN:
            return
        self._uploads.append(upload)
        while self._uploads[0].confirmed_s < upload.confirmed_s - WINDOW_S:
            self._uploads.popleft()
        self._bytes_per_s = None

    def bytes_per_s(self) -> float | None:
        """Return the estimate, or None before the first upload that is large enough."""
        rate = self._rate_of_uploads()
        return max(self._periods[0][1], rate or 0.0) if self._periods else rate

    def _rate_of_uploads(self) -> float | None:
        if self._bytes_per_s is None and self._uploads:
            spans = self._spans()
            self._bytes_per_s = max(_best_rate(start_s, spans) for _, start_s, _ in spans)
        return self._bytes_per_s

    def _spans(self) -> list[tuple[float, float, int]]:
        """Return (end, start, size) of the time that each upload spent on the uplink, sorted by end."""
        round_trips: dict[PeerId, float] = {}
        for upload in self._uploads:
            if (round_trip_s := upload.round_trip_s) is not None:
                round_trips[upload.peer] = min(round_trip_s, round_trips.get(upload.peer, round_trip_s))
        return sorted(
            (upload.confirmed_s - round_trips.get(upload.peer, 0.0), upload.began_s, upload.size)
            for upload in self._uploads
        )


def _best_rate(since_s: float, spans: list[tuple[float, float, int]]) -> float:
    """Return the highest mean rate over the periods that start at ``since_s``."""
    best, total = 0.0, 0
    for end_s, start_s, size in spans:
        if start_s >= since_s:
            total += size
            best = max(best, total / max(end_s - since_s, PERIOD_S_MIN))
    return best
