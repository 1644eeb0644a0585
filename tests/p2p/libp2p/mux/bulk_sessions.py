"""Two yamux sessions with bulk frames, connected by a real socket."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from types import SimpleNamespace

import trio
import trio.testing

from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.mux.bulk_stream import BULK_FRAME_BYTES
from gossamer.p2p.libp2p.mux.yamux import YamuxSession
from gossamer.p2p.libp2p.security.noise_stream import BulkNoiseStream
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.streams.frames import receive_exactly

CHUNK = random.Random(0).randbytes(BULK_FRAME_BYTES)
KEYS = bytes(32), bytes([1]) * 32


class Carrier(BulkNoiseStream):
    """Counts the bulk frames that it sends, and can corrupt them."""

    def __init__(self, socket: trio.socket.SocketType, keys: tuple[bytes, ...]) -> None:
        ours, theirs = (SimpleNamespace(k=key, n=0) for key in keys)
        states = SimpleNamespace(cipher_state_encrypt=ours, cipher_state_decrypt=theirs)
        self.meter = Meter()
        super().__init__(
            MeteredStream(trio.SocketStream(socket), self.meter), SimpleNamespace(noise_protocol=states)
        )
        self.bulk_frames = 0
        self.corrupts = False

    async def send_bulk(self, ciphertext: memoryview) -> None:
        self.bulk_frames += 1
        ciphertext[7] ^= self.corrupts
        await super().send_bulk(ciphertext)


@dataclass
class SessionPair:
    sending: Carrier
    lazy_read: Carrier
    sender: YamuxSession
    reader: YamuxSession

    async def stream(self) -> tuple[FlowStream, FlowStream]:
        inward = await self.reader.open_stream()
        return await self.sender.accept_stream(), inward

    async def fast_stream(self) -> tuple[FlowStream, FlowStream]:
        outward, inward = await self.stream()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outward.send_all, CHUNK)
            assert await receive_exactly(inward, len(CHUNK)) == CHUNK
        inward.expect_bulk()
        await inward.send_all(b"after the credit")
        assert await outward.receive_some() == b"after the credit"
        return outward, inward


@asynccontextmanager
async def connected(*, sender: bool = True, reader: bool = True) -> AsyncIterator[SessionPair]:
    left, right = trio.socket.socketpair()
    sending, reading = Carrier(left, KEYS), Carrier(right, KEYS[::-1])
    link = SessionPair(
        sending,
        reading,
        YamuxSession(sending, initiator=True, limits=Limits(), admit=lambda: True, bulk=sender),
        YamuxSession(reading, initiator=False, limits=Limits(), admit=lambda: True, bulk=reader),
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.sender.run)
        nursery.start_soon(link.reader.run)
        yield link
        nursery.cancel_scope.cancel()
