"""Models of the physical network: latency, shared bandwidth and network partitions."""

import math
import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from gossamer.common.limits import Limits
from gossamer.netsim.world.determinism import SimClock
from gossamer.p2p.transport import PeerId

FRAME_OVERHEAD_BYTES = 48
"""The bytes that a frame takes on a link in addition to its payload."""
SMALL_FRAME_BYTES = 4096
"""A frame up to this size is a few packets, which do not wait for whole frames of other connections."""


@dataclass(frozen=True, slots=True)
class LinkModel:
    """The network path in one direction between two hosts."""

    latency_s: float = 0.02
    jitter_s: float = 0.0
    """Extra delay, sampled uniformly. Frames stay in order, as with TCP."""
    bytes_per_s: float = math.inf
    """The path's bandwidth per connection, independent of the access links at both ends."""


type _Queued = tuple[int, Callable[..., None], tuple[Any, ...], bool]
"""A frame's size, the callback and arguments to run once it has been transmitted, and whether it overtakes."""


class AccessLink:
    """A machine's uplink or downlink. Flows share it round-robin, one frame per turn.

    Small frames do not end a turn, and need none if their flow has nothing else queued.
    """

    def __init__(self, clock: SimClock, bytes_per_s: float) -> None:
        self._clock = clock
        self.bytes_per_s = bytes_per_s
        """May be changed at any time. The frame being transmitted finishes at the old rate."""
        self._flows: dict[object, deque[_Queued]] = {}
        self._unqueued: deque[_Queued] = deque()
        self._sending: _Queued | None = None

    @property
    def free(self) -> bool:
        """Whether a frame would pass without delay."""
        return self.bytes_per_s == math.inf and self._sending is None

    def transmit(
        self, flow: object, size: int, arrived: Callable[..., None], *args: Any, overtakes: bool = False
    ) -> None:
        """Queue a frame of ``size`` bytes, and call ``arrived(*args)`` once it has been transmitted.

        A frame that ``overtakes`` goes ahead of the flow's queued frames that do not.
        """
        frame, queue = (size, arrived, args, overtakes), self._flows.get(flow)
        if queue is None and size <= SMALL_FRAME_BYTES:
            self._unqueued.append(frame)
        elif queue is None:
            self._flows[flow] = deque([frame])
        elif overtakes:
            queue.insert(sum(queued[3] for queued in queue), frame)
        else:
            queue.append(frame)
        if self._sending is None:
            self._next()

    def clear(self) -> None:
        """Drop all frames, including the one being transmitted, as in a power cut."""
        self._flows.clear()
        self._unqueued.clear()
        self._sending = None

    def _next(self) -> None:
        frame = self._sending = self._unqueued.popleft() if self._unqueued else self._take_turn()
        if frame is not None:
            done_s = self._clock.current_time() + (frame[0] + FRAME_OVERHEAD_BYTES) / self.bytes_per_s
            self._clock.at(done_s, self._on_transmitted, frame)

    def _take_turn(self) -> _Queued | None:
        if not self._flows:
            return None
        flow, queue = next(iter(self._flows.items()))
        frame = queue.popleft()
        if not queue:
            del self._flows[flow]
        elif frame[0] > SMALL_FRAME_BYTES:
            self._flows[flow] = self._flows.pop(flow)  # to the back of the queue
        return frame

    def _on_transmitted(self, frame: _Queued) -> None:
        if frame is self._sending:
            _, arrived, args, _ = frame
            arrived(*args)
            self._next()


type PartOf = Callable[[PeerId], int | None]
"""Maps a peer, even one that joins later, to its side of a network partition. None means it is unaffected."""


@dataclass(slots=True, eq=False)
class Cut:
    """A network partition. It blocks all frames between sides, or with ``one_way`` only those to a later side."""

    part_of: PartOf
    one_way: bool

    def blocks(self, source: PeerId, target: PeerId) -> bool:
        here, there = self.part_of(source), self.part_of(target)
        if here is None or there is None or here == there:
            return False
        return here < there or not self.one_way

    def touches(self, source: PeerId, target: PeerId) -> bool:
        """Return whether either direction is blocked, which is enough to make pings fail."""
        return self.blocks(source, target) or self.blocks(target, source)


@dataclass(slots=True)
class AccessLinks:
    up: AccessLink
    down: AccessLink


@dataclass(slots=True)
class Cuts:
    """The active network partitions. They may overlap, and a path is open only if none of them blocks it."""

    active: list[Cut] = field(default_factory=list)

    def blocks(self, source: PeerId, target: PeerId) -> bool:
        return any(cut.blocks(source, target) for cut in self.active)


def timeout_reason(limits: Limits) -> str:
    return f"no sign of life for {limits.peer_silence_s:g} s"


def address_of(peer: PeerId) -> str:
    """Return the multiaddr of a simulated host, which is stable across restarts."""
    number = zlib.crc32(peer.encode())
    return f"/ip4/10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}/tcp/4100"
