"""The frames that wait to be written to a connection. Those of short streams overtake those of long ones."""

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from gossamer.p2p.flow import DATA_FRAMES_QUEUED

BULK_SLOT_BYTES = 256 << 10
"""A queued bulk frame occupies one extra queue slot per this many bytes."""


class _Frame(NamedTuple):
    encoded: bytes
    slots: int
    """0 for a control frame."""
    ciphertext: memoryview | None = None
    """The bulk payload that ``encoded`` announces."""


@dataclass(slots=True)
class _Queue:
    frames: deque[_Frame] = field(default_factory=deque)
    slots: int = 0


class Outbox:
    def __init__(self) -> None:
        self._short, self._long = _Queue(), _Queue()
        self.control_frames = 0

    def __bool__(self) -> bool:
        return bool(self._short.frames or self._long.frames)

    def room(self, *, long: bool) -> int:
        """Return the number of free slots, which is negative if the queue is overfull."""
        return DATA_FRAMES_QUEUED - (self._long if long else self._short).slots

    def put_control(self, frame: bytes, *, long: bool) -> None:
        self.control_frames += 1
        self._put(_Frame(frame, 0), long=long)

    def put_data(self, frame: bytes, *, long: bool) -> None:
        self._put(_Frame(frame, 1), long=long)

    def put_bulk(self, header: bytes, ciphertext: memoryview) -> None:
        self._put(_Frame(header, 1 + len(ciphertext) // BULK_SLOT_BYTES, ciphertext), long=True)

    def _put(self, frame: _Frame, *, long: bool) -> None:
        queue = self._long if long else self._short
        queue.frames.append(frame)
        queue.slots += frame.slots

    def take(self, long_bytes_max: int) -> tuple[bytes, memoryview | None]:
        """Return the next write, and the bulk payload that must directly follow it, if any.

        It has all frames of short streams, and then up to ``long_bytes_max`` bytes of others, which thus never starve.
        """
        batch = [self._pop(self._short) for _ in range(len(self._short.frames))]
        frames, ciphertext = self._long.frames, None
        while (
            frames and ciphertext is None and (long_bytes_max := long_bytes_max - len(frames[0].encoded)) >= 0
        ):
            batch.append(self._pop(self._long))
            ciphertext = batch[-1].ciphertext
        return b"".join(frame.encoded for frame in batch), ciphertext

    def _pop(self, queue: _Queue) -> _Frame:
        frame = queue.frames.popleft()
        queue.slots -= frame.slots
        self.control_frames -= not frame.slots
        return frame
