"""The trace of a simulation: a hash of all deliveries and events in order. Equal hashes mean identical runs."""

import json
import struct
from typing import TextIO

from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.netsim.results import Event
from gossamer.netsim.world.connection import FrameType
from gossamer.p2p.flow import FRAME_PAYLOAD_BYTES

_STAMP = struct.Struct("<dIIBI")
"""A delivery is hashed as time, source, target, frame type and stream id, followed by its payload.

Only the start of an enlarged frame counts. The rest belongs to a blob, whose hash is in other messages.
"""


class Trace:
    """Hashes all deliveries and events, and optionally logs them to ``file`` as JSON lines."""

    def __init__(self, file: TextIO | None = None) -> None:
        self._hash = blake3()
        self._file = file

    def delivered(
        self, at_s: float, source: int, target: int, kind: FrameType, stream_id: int, payload: Data
    ) -> None:
        self._hash.update(_STAMP.pack(at_s, source, target, kind, stream_id) + payload[:FRAME_PAYLOAD_BYTES])
        if self._file is not None:
            line = {
                "at_s": at_s,
                "from": source,
                "to": target,
                "frame": kind.name.lower(),
                "stream": stream_id,
                "bytes": len(payload),
            }
            self._file.write(json.dumps(line) + "\n")

    def add_event(self, event: Event) -> None:
        self._hash.update(repr(event).encode())
        if self._file is not None:
            line = {
                "at_s": event.at_s,
                "event": event.what,
                "machines": event.machines,
                "detail": event.detail,
            }
            self._file.write(json.dumps(line) + "\n")

    def hexdigest(self) -> str:
        return self._hash.hexdigest()
