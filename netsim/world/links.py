"""Between two machines: how long frames take, who shares a line, and which ways are cut.

Owns the models of a link and the queue of a machine's line. Knows nothing of streams and peers' meaning: frames are
actions that run when they are through.
"""

from __future__ import annotations

import math
import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from gossamer.common.limits import Limits
from gossamer.netsim.world.determinism import SimClock
from gossamer.p2p.transport import PeerId

FRAME_OVERHEAD_BYTES = 48
"""What a frame costs on a line, beyond its payload."""


@dataclass(frozen=True, slots=True)
class LinkModel:
    """One direction between two hosts."""

    latency_s: float = 0.02
    jitter_s: float = 0.0
    """Uniform extra delay; order is kept, as TCP keeps it."""
    bytes_per_s: float = math.inf
    """What the way itself carries for one connection, whatever the lines at both ends could."""


_Queued: TypeAlias = tuple[int, Callable[..., None], tuple[Any, ...]]
"""The size of a frame, and what to do once it is through."""


class Line:
    """One direction of a machine's connection to the net, shared fairly: each flow sends a frame in its turn.

    Fair by frames, which are of at most 64 KiB: with equal frames, n flows get a share of 1/n each, whoever came first.
    """

    def __init__(self, clock: SimClock, bytes_per_s: float) -> None:
        self._clock = clock
        self.bytes_per_s = bytes_per_s
        """May be changed at any time; the frame on the line goes on at the old rate."""
        self._flows: dict[object, deque[_Queued]] = {}
        self._sending: _Queued | None = None
        """What is on the line now."""

    @property
    def free(self) -> bool:
        """Whether a frame passes at once."""
        return self.bytes_per_s == math.inf and self._sending is None

    def carry(self, flow: object, size: int, arrived: Callable[..., None], *args: Any) -> None:
        """Have ``arrived(*args)`` run once a frame of ``size`` bytes is through."""
        self._flows.setdefault(flow, deque()).append((size, arrived, args))
        if self._sending is None:
            self._next()

    def clear(self) -> None:
        """Forget every frame that is not through, also the one on the line: the machine has no power."""
        self._flows.clear()
        self._sending = None

    def _next(self) -> None:
        if not self._flows:
            self._sending = None
            return
        flow, queue = next(iter(self._flows.items()))
        frame = self._sending = queue.popleft()
        del self._flows[flow]
        if queue:
            self._flows[flow] = queue  # to the end of the line
        through_s = self._clock.current_time() + (frame[0] + FRAME_OVERHEAD_BYTES) / self.bytes_per_s
        self._clock.at(through_s, self._through, frame)

    def _through(self, frame: _Queued) -> None:
        if frame is self._sending:
            _, arrived, args = frame
            arrived(*args)
            self._next()


PartOf: TypeAlias = Callable[[PeerId], int | None]
"""In which part of a partition a peer is, whenever it came; None: it reaches everybody."""


@dataclass(slots=True, eq=False)
class Cut:
    """A partition: no frame passes from one part to another, or only to an earlier one if it is ``one_way``."""

    part_of: PartOf
    one_way: bool

    def blocks(self, source: PeerId, target: PeerId) -> bool:
        """Whether frames from ``source`` to ``target`` are held."""
        here, there = self.part_of(source), self.part_of(target)
        if here is None or there is None or here == there:
            return False
        return here < there or not self.one_way

    def touches(self, source: PeerId, target: PeerId) -> bool:
        """Whether a connection between the two cannot answer a ping: one direction is enough."""
        return self.blocks(source, target) or self.blocks(target, source)


@dataclass(slots=True)
class Lines:
    """A machine's line, up and down."""

    up: Line
    down: Line


@dataclass(slots=True)
class Cuts:
    """All partitions that hold now. They may overlap; a way is open when none of them blocks it."""

    active: list[Cut] = field(default_factory=list)

    def blocks(self, source: PeerId, target: PeerId) -> bool:
        """Whether frames from ``source`` to ``target`` are held."""
        return any(cut.blocks(source, target) for cut in self.active)


def silence(limits: Limits) -> str:
    """Why a connection ends whose other end is gone."""
    return f"no sign of life for {limits.peer_silence_s:g} s"


def address_of(peer: PeerId) -> str:
    """The address of a simulated host: an ordinary multiaddr, the same whenever the host comes up again."""
    number = zlib.crc32(peer.encode())
    return f"/ip4/10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}/tcp/4100"
