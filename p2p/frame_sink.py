"""What a stream (``p2p.flow``) asks of the connection that carries it: a yamux session, or netsim's network."""

from __future__ import annotations

from typing import Protocol, TypeVar

Stream_contra = TypeVar("Stream_contra", contravariant=True)

DATA_FRAMES_QUEUED = 8
"""Data frames that wait in a sink; a stream that wants to send more waits its turn."""


class FrameSink(Protocol[Stream_contra]):
    """Where a stream's frames go. All but ``wait_sendable`` return at once and keep the order of calls."""

    @property
    def sendable(self) -> bool:
        """Whether one more data frame may be queued now."""

    async def wait_sendable(self) -> None:
        """Wait until one more data frame may be queued; it is queued before the next checkpoint, or never."""

    def send_data(self, stream: Stream_contra, payload: memoryview) -> None:
        """Queue one data frame, after ``wait_sendable``. ``payload`` is the caller's: copy it."""

    def send_credit(self, stream: Stream_contra, count: int) -> None:
        """Allow the other side ``count`` more bytes."""

    def send_eof(self, stream: Stream_contra) -> None:
        """Tell the other side that no more bytes follow."""

    def send_reset(self, stream: Stream_contra) -> None:
        """Tell the other side that the stream is dead in both directions."""

    def forget(self, stream: Stream_contra) -> None:
        """Drop the stream: nothing is delivered to it any more."""
