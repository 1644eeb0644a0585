"""Schedule uploads fairly when the uplink cannot serve all readers at once.

If too many readers share a link, none receives its chunk in time. The number of slots therefore grows after a
fast upload and shrinks after a slow one, unless a concurrent fast upload shows that the reader was the
bottleneck.

A free slot goes to the waiting peer with the fewest active slots, and among those to the one that has used
the least upload time. A peer that reads slowly or requests many blobs at once thus waits behind the others.

Members that are catching up read in the background. While any other upload runs, they share a single slot, so that a
crowd of them slows a merge no more than one does.
"""

import math
from collections import Counter

import trio

from gossamer.p2p.transport import PeerId

SLOTS_INITIAL, SLOTS_MAX = 2, 32
FAST_S, SLOW_S = 2.0, 10.0
"""Thresholds for one 1 MiB chunk, measured by the reader's flow-control credit. An eighth may still be in flight."""
SLOT_REUSE_S = 2.0
"""For this long, a reader may receive further chunks without queueing again."""
SLOT_S_MAX = 25.0
"""After this long, a slot is given to the next reader even though its upload continues."""
LAG_S_MAX = 30.0
"""The most upload time by which a peer can lag behind the others, so that a late arrival cannot starve them."""


class UploadScheduler:
    def __init__(self) -> None:
        self._slot_count = SLOTS_INITIAL
        self._active: list[UploadSlot] = []
        self._waiting: list[UploadSlot] = []
        self._spent_s: dict[PeerId, float] = {}
        """The upload time that each peer has used, on a virtual clock."""
        self._virtual_time_s = 0.0
        """The highest upload time of any peer when it was granted a slot."""
        self._last_fast_s = -math.inf

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting)

    def request(self, slot: UploadSlot) -> None:
        self._waiting.append(slot)
        self.grant_slots()

    def grant_slots(self) -> None:
        now_s = trio.current_time()
        for slot in [slot for slot in self._active if now_s - slot.granted_s >= SLOT_S_MAX]:
            self._release(slot)
        while len(self._active) < self._slot_count and (eligible := self._eligible()):
            served = Counter(slot.peer for slot in self._active)
            slot = min(eligible, key=lambda slot: (served[slot.peer], self._time_used_s(slot.peer)))
            self._virtual_time_s = max(self._virtual_time_s, self._time_used_s(slot.peer))
            self._waiting.remove(slot)
            self._active.append(slot)
            slot.grant(now_s)

    def _eligible(self) -> list[UploadSlot]:
        if 0 < sum(slot.is_background for slot in self._active) < len(self._active):
            return [slot for slot in self._waiting if not slot.is_background]
        return self._waiting

    def end(self, slot: UploadSlot) -> None:
        """Release a slot, or withdraw the request for it."""
        if slot in self._waiting:
            self._waiting.remove(slot)
        elif slot in self._active:
            self._release(slot)
            self.grant_slots()

    def _release(self, slot: UploadSlot) -> None:
        now_s = trio.current_time()
        taken_s = now_s - slot.granted_s
        if slot.chunks_sent and taken_s < FAST_S * slot.chunks_sent:
            self._last_fast_s = now_s
            if self._eligible():
                self._slot_count = min(self._slot_count + 1, SLOTS_MAX)
        elif taken_s >= SLOW_S and self._last_fast_s < slot.granted_s:
            self._slot_count = max(self._slot_count - 1, 1)
        self._active.remove(slot)
        self._spent_s[slot.peer] = self._time_used_s(slot.peer) + taken_s
        floor_s = self._virtual_time_s - LAG_S_MAX
        self._spent_s = {peer: spent_s for peer, spent_s in self._spent_s.items() if spent_s > floor_s}

    def _time_used_s(self, peer: PeerId) -> float:
        return max(self._spent_s.get(peer, 0.0), self._virtual_time_s - LAG_S_MAX)


class UploadSlot:
    """One stream's claim on an upload slot. It can be requested repeatedly, and leaving the ``with`` block ends it."""

    def __init__(self, scheduler: UploadScheduler, peer: PeerId) -> None:
        self.peer = peer
        self.is_background = False
        self.granted_s = 0.0
        self.chunks_sent = 0
        self.scheduler = scheduler
        self._granted = trio.Event()

    @property
    def granted(self) -> bool:
        return self._granted.is_set()

    @property
    def can_continue(self) -> bool:
        return trio.current_time() - self.granted_s < SLOT_REUSE_S

    def grant(self, now_s: float) -> None:
        self.granted_s = now_s
        self.chunks_sent = 0
        self._granted.set()

    async def wait_granted(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` for the slot, and return whether it was granted."""
        with trio.move_on_after(timeout_s):
            await self._granted.wait()
        self.scheduler.grant_slots()  # Another slot may have become overdue in the meantime.
        return self.granted

    def end(self) -> None:
        self._granted = trio.Event()
        self.scheduler.end(self)

    def __enter__(self) -> UploadSlot:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()
