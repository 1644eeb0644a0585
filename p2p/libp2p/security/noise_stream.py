"""An encrypted connection after its handshake: Noise transport messages over a socket.

Owns the framing of section 12 of the Noise specification as libp2p uses it: a 2-byte big-endian length, then
that many bytes of ciphertext. The handshake and the keys are somebody else's; this takes the two functions that
came out of it. Reading takes whatever the socket holds and opens its messages in turn, which is what makes it
several times cheaper than a read per length and a read per message. While a message is incomplete nothing can be done
with any of it, so the socket is told how much is missing (``awaiting``): on a home line a full message comes in 45
packets, and each would otherwise take the processor away from training.
"""

from __future__ import annotations

import itertools
import struct
import sys
from collections.abc import Callable
from typing import Any

import trio
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from gossamer.common.buffers import Data, buffer_of
from gossamer.p2p.libp2p.security.bulk_cipher import BulkCipher, Sealed
from gossamer.p2p.libp2p.tcp.metered import UNSENT_BYTES, MeteredStream
from gossamer.p2p.libp2p.tcp.throughput import LineSpeed

LENGTH_BYTES = 2
TAG_BYTES = 16
PLAINTEXT_BYTES_MAX = (1 << 16) - 1 - TAG_BYTES
"""Plaintext of one message: 65,519 bytes."""
SOCKET_READ_BYTES = 256 << 10
AWAITED_BYTES_MAX = 2 << 20 if sys.platform == "linux" else PLAINTEXT_BYTES_MAX
"""Linux makes room in a socket for what is waited for. Elsewhere one could be full before that is there."""
READ_AHEAD_BYTES = 4096
"""Beyond a bulk frame: the message that announces the next one needs no read of its own."""


_NONCE = struct.Struct("<4xQ")


def _counted(operation: Callable[..., bytes], state: Any) -> Callable[[Data], bytes]:
    """One direction's cipher, whose nonce is the number of the message. The library's own takes nothing but copies."""
    cipher, nonces = ChaCha20Poly1305(state.k), map(_NONCE.pack, itertools.count(state.n))
    return lambda data: operation(cipher, next(nonces), data, None)


def _ciphers(noise: Any) -> tuple[Callable[[Data], bytes], Callable[[Data], bytes]]:
    protocol = noise.noise_protocol
    seal = _counted(ChaCha20Poly1305.encrypt, protocol.cipher_state_encrypt)
    return seal, _counted(ChaCha20Poly1305.decrypt, protocol.cipher_state_decrypt)


class NoiseStream(trio.abc.Stream):
    """Bytes in the clear on this side, Noise messages on the other."""

    def __init__(
        self, socket: trio.abc.Stream, seal: Callable[[Data], bytes], unseal: Callable[[Data], bytes]
    ) -> None:
        self.awaiting: Callable[[int], None] | None = None
        """Called before a read that is of no use until so many bytes are there."""
        self.unread: Callable[[], int] = lambda: 0
        """How many bytes the socket holds for the next read."""
        self._received = 0
        self._socket = socket
        self._seal = seal
        self._unseal = unseal
        self._ciphertext = bytearray()
        """Of a message that has begun."""
        self._unopened = memoryview(b"")
        """The rest of the last read."""
        self._plaintext = b""

    @classmethod
    def after(cls, socket: trio.abc.Stream, noise: Any) -> NoiseStream:
        """With the keys that the library's handshake has left in ``noise``, which is used no more."""
        return cls(socket, *_ciphers(noise))

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send ``data`` in as few messages as fit. A cancelled call leaves the stream unusable."""
        messages, view = [], memoryview(data)
        for at in range(0, len(data), PLAINTEXT_BYTES_MAX):
            sealed = self._seal(view[at : at + PLAINTEXT_BYTES_MAX])
            messages += [len(sealed).to_bytes(LENGTH_BYTES, "big"), sealed]
        await self._socket.send_all(b"".join(messages))

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the socket takes data."""
        await self._socket.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """The plaintext of the next message that is not empty, or ``b""`` at the end of the connection."""
        while not self._plaintext:
            if not self._unopened and not await self._read():
                return b""
            self._open_next()
        message = self._plaintext[:max_bytes]
        self._plaintext = self._plaintext[len(message) :]
        return message

    async def _read(self) -> bool:
        """Whether more has come, and not the end."""
        if self.awaiting is not None:
            self.awaiting(self._missing())
        self._unopened = memoryview(await self._socket.receive_some(SOCKET_READ_BYTES))
        self._received += len(self._unopened)
        if self._ciphertext and not self._unopened:
            raise trio.BrokenResourceError("the connection ended inside a message")
        return bool(self._unopened)

    def arrived(self) -> int:
        """Bytes that have come so far, those of unfinished messages with them."""
        return self._received + self.unread()

    def _missing(self) -> int:
        """Bytes until the message that has begun is complete, or of its length."""
        if len(self._ciphertext) < LENGTH_BYTES:
            return LENGTH_BYTES - len(self._ciphertext)
        length = int.from_bytes(self._ciphertext[:LENGTH_BYTES], "big")
        return LENGTH_BYTES + length - len(self._ciphertext)

    def _open_next(self) -> None:
        """Open one message where it lies, or gather one that is cut by the end of a read."""
        end = LENGTH_BYTES + int.from_bytes(self._unopened[:LENGTH_BYTES], "big")
        if not self._ciphertext and end <= len(self._unopened):
            return self._open(self._take(end)[LENGTH_BYTES:])
        self._ciphertext += self._take(self._missing())
        if not self._missing():
            whole, self._ciphertext = self._ciphertext, bytearray()
            self._open(memoryview(whole)[LENGTH_BYTES:])
        return None

    def _take(self, count_max: int) -> memoryview:
        taken, self._unopened = self._unopened[:count_max], self._unopened[count_max:]
        return taken

    def _open(self, sealed: memoryview) -> None:
        try:
            self._plaintext = self._unseal(sealed)
        except Exception as error:  # whatever the cipher raises, the bytes are not the peer's
            raise trio.BrokenResourceError("a message that does not decrypt") from error

    async def aclose(self) -> None:
        """Close the socket."""
        await self._socket.aclose()


class BulkCarrier(NoiseStream):
    """One that also carries the payloads of bulk frames, each right after the message that announces it."""

    _socket: MeteredStream

    def __init__(self, socket: MeteredStream, noise: Any) -> None:
        super().__init__(socket, *_ciphers(noise))
        self.awaiting, self.unread = socket.await_bytes, socket.unread
        self.seal_bulk = BulkCipher(noise.noise_protocol.cipher_state_encrypt.k).seal
        self._inbound = BulkCipher(noise.noise_protocol.cipher_state_decrypt.k)
        self.speed = LineSpeed()

    async def _read(self) -> bool:
        more = await super()._read()
        count = len(self._unopened)
        self.speed.read(count, trio.current_time(), emptied=count < SOCKET_READ_BYTES)
        return more

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """As of any other."""
        if len(data) > UNSENT_BYTES:  # The line may be slow by now.
            self._socket.allow_unsent(UNSENT_BYTES)
        await super().send_all(data)

    async def send_bulk(self, ciphertext: memoryview) -> None:
        """Send what ``seal_bulk`` has made, all of it and in that order."""
        self._socket.allow_unsent(2 * len(ciphertext))
        await self._socket.send_all(ciphertext)

    async def receive_bulk(self, size: int) -> Sealed:
        """The payload of so many bytes that comes next. A cancelled call leaves the stream unusable."""
        await trio.lowlevel.checkpoint()
        end = size + TAG_BYTES
        room, here = buffer_of(end + READ_AHEAD_BYTES), self._take(end)
        room[: len(here)], filled = here, len(here)
        self.speed.frame_begins(trio.current_time())
        while filled < end:
            awaited = min(end - filled, AWAITED_BYTES_MAX)
            if not (count := await self._socket.receive_into(room[filled:], awaited=awaited)):
                raise trio.BrokenResourceError("the connection ended inside a message")
            self._received += count
            filled += count
            self._unopened = memoryview(bytes(room[end:filled]))
        self.speed.frame_ends(trio.current_time())
        return self._inbound.received(room[:end])
