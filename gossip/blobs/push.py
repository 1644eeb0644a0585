"""Push small blobs to peers that are about to need them, which saves the round trip of a request.

A push is only an optimization. The receiver holds the verified blobs in a bounded inbox, and stores one only
when its own logic asks for that blob from that peer. Whatever does not arrive is fetched as usual.
"""

import contextlib
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import trio

from gossamer.common.errors import GossamerError, MalformedMessage
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.blobs.messages import (
    PUSH_BLOBS_MAX,
    PUSH_BYTES_MAX,
    PUSH_HEADER_BYTES_MAX,
    PUSH_PROTOCOL,
    REQUEST_BYTES_MAX,
    BlobsFollow,
)
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.uplink import Upload
from gossamer.gossip.messages import Ack, BlobRef
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_exactly, receive_message, send_message
from gossamer.p2p.transport import PeerId

PUSHES_PER_PEER_MAX = 4
INBOX_BYTES_MAX = 16 << 20
"""Beyond either limit, the oldest push is dropped, even if it is still arriving."""
ANNOUNCEMENT_WAIT_S = 0.1
"""How long to wait for an expected push to begin. A message from a third peer may have overtaken it."""
ALTERNATIVES_WAIT_S = 1.0
"""How long to wait for a push in progress if the blob has other holders too."""


@dataclass(slots=True, eq=False)
class _Push:
    peer: PeerId
    size: int
    blobs: dict[BlobRef, Blob | None]
    """The announced blobs that have not been collected. None stands for one that has not arrived yet."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class BlobPusher:
    """Sends and receives pushes. It shares the store, the rate limit and the statistics of ordinary transfers."""

    def __init__(self, server: BlobServer, fetcher: BlobFetcher) -> None:
        self._server = server
        self._fetcher = fetcher
        self._transport = fetcher.transport
        self._limits = fetcher.limits
        self._inbox: list[_Push] = []  # Oldest first.
        self._changed = ChangeNotifier()

    def serve(self) -> None:
        self._transport.serve(PUSH_PROTOCOL, self._receive)

    def fits(self, refs: Sequence[BlobRef]) -> bool:
        """Return whether ``refs`` are few and small enough for one push."""
        return len(refs) <= PUSH_BLOBS_MAX and sum(ref.size for ref in refs) <= PUSH_BYTES_MAX

    # --- sending ----------------------------------------------------------------------------------------------

    async def push(self, peer: PeerId, refs: Sequence[BlobRef]) -> None:
        """Send stored blobs that ``fits`` accepts to a connected peer, on a best-effort basis."""
        with (
            trio.move_on_after(self._limits.chunk_timeout_s),
            contextlib.suppress(GossamerError, trio.BrokenResourceError),
        ):
            if await self._transport.request_size(peer) is not None:
                return  # The peer must request ranges, to stay within its relay's data limit.
            data = b"".join([await self._server.store.chunk(ref, 0) for ref in refs])
            with contextlib.closing(await self._transport.open_stream(peer, PUSH_PROTOCOL)) as stream:
                await self._send(peer, stream, refs, data)

    async def _send(self, peer: PeerId, stream: FlowStream, refs: Sequence[BlobRef], data: bytes) -> None:
        began_s = trio.current_time()
        await send_message(stream, BlobsFollow(blobs=list(refs)))
        await self._server.send(peer, stream, data)
        if await receive_message(stream, Ack, bytes_max=REQUEST_BYTES_MAX) is not None:
            round_trip_s = stream.agreed_s - began_s
            self._server.uplink.add(Upload(peer, len(data), began_s, trio.current_time(), round_trip_s))

    # --- receiving --------------------------------------------------------------------------------------------

    async def collect(
        self, ref: BlobRef, holders: Collection[PeerId], *, expected: bool, volatile: bool
    ) -> None:
        """Store ``ref`` if one of ``holders`` has pushed it, or is pushing it. Raises StoreFull or OSError.

        If a push is ``expected``, wait briefly for it to begin.
        """
        store, began_s = self._server.store, trio.current_time()
        while not store.holds(ref):
            pushes = [push for push in self._inbox if ref in push.blobs and push.peer in holders]
            for push in pushes:
                if (blob := push.blobs[ref]) is not None:
                    del push.blobs[ref]
                    if not push.blobs:
                        self._inbox.remove(push)
                    await store.put(blob, volatile=volatile)
                    return
            if pushes:
                wait_s = math.inf if len(holders) == 1 else ALTERNATIVES_WAIT_S
            else:
                wait_s = ANNOUNCEMENT_WAIT_S if expected else 0.0
            if trio.current_time() >= began_s + wait_s:
                return
            with trio.move_on_at(began_s + wait_s):
                await self._changed.wait()

    async def _receive(self, peer: PeerId, stream: FlowStream) -> None:
        reputation = self._fetcher.reputation
        if reputation.is_blocked(peer):
            return
        with trio.move_on_after(self._limits.chunk_timeout_s):
            try:
                header = await receive_message(stream, BlobsFollow, bytes_max=PUSH_HEADER_BYTES_MAX)
                if header is not None and not self.fits(header.blobs):
                    raise MalformedMessage(f"a push of more than {PUSH_BYTES_MAX} bytes")
            except MalformedMessage as error:
                reputation.penalize(peer, "malformed", error.what)
                raise
            if header is not None and await self._receive_blobs(peer, stream, header.blobs):
                await send_message(stream, Ack())

    async def _receive_blobs(self, peer: PeerId, stream: FlowStream, refs: Sequence[BlobRef]) -> bool:
        """Read the announced blobs into the inbox, and return whether all of them arrived intact."""
        push = _Push(peer, sum(ref.size for ref in refs), dict.fromkeys(refs))
        self._admit(push)
        try:
            with push.scope:
                for ref in refs:
                    blob = Blob.of(await receive_exactly(stream, ref.size))
                    if blob.ref != ref:
                        self._fetcher.reputation.penalize(
                            peer, "hash", "a pushed blob does not match its hash"
                        )
                        return False
                    if ref in push.blobs:
                        push.blobs[ref] = blob
                    self._fetcher.count_fetched(peer, ref.size)
                    self._changed.notify()
                return True
            return False
        finally:
            if None in push.blobs.values():
                self._drop(push)

    def _admit(self, push: _Push) -> None:
        self._inbox.append(push)
        from_peer = [other for other in self._inbox if other.peer == push.peer]
        if len(from_peer) > PUSHES_PER_PEER_MAX:
            self._drop(from_peer[0])
        while (
            len(self._inbox) > self._limits.members_max
            or sum(other.size for other in self._inbox) > INBOX_BYTES_MAX
        ):
            self._drop(self._inbox[0])

    def _drop(self, push: _Push) -> None:
        push.scope.cancel()
        if push in self._inbox:
            self._inbox.remove(push)
        self._changed.notify()
