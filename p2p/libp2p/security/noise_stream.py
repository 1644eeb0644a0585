"""Noise transport messages over a socket: a 2-byte big-endian length followed by ciphertext.

One read takes everything that the socket holds, which is several times cheaper than separate reads for each
length and message. The socket wakes us only when a whole message has arrived (``awaiting``): on a home link
that takes 45 packets, and each wake-up would take CPU time from training.
"""

import itertools
import struct
import sys
from collections.abc import Callable
from typing import Any

import trio
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from gossamer.common.buffers import Data, allocate_buffer
from gossamer.p2p.libp2p.security.bulk_cipher import BulkCipher, Sealed
from gossamer.p2p.libp2p.tcp.metered import UNSENT_BYTES, MeteredStream
from gossamer.p2p.libp2p.tcp.throughput import LinkSpeed

LENGTH_BYTES = 2
TAG_BYTES = 16
PLAINTEXT_BYTES_MAX = (1 << 16) - 1 - TAG_BYTES
SOCKET_READ_BYTES = 256 << 10
AWAITED_BYTES_MAX = 2 << 20 if sys.platform == "linux" else PLAINTEXT_BYTES_MAX
"""Maximum low-water mark. Linux grows the receive buffer to fit it; elsewhere the buffer could fill up first."""
READ_AHEAD_BYTES = 4096
"""Bytes to read beyond a bulk frame, so that the header of the next one needs no separate read."""


_NONCE = struct.Struct("<4xQ")


def _with_counter_nonce(operation: Callable[..., bytes], state: Any) -> Callable[[Data], bytes]:
    """Return one direction's cipher, with the message number as nonce. Unlike py-libp2p's, it accepts memoryviews."""
    cipher, nonces = ChaCha20Poly1305(state.k), map(_NONCE.pack, itertools.count(state.n))
    return lambda data: operation(cipher, next(nonces), data, None)


def _ciphers(noise: Any) -> tuple[Callable[[Data], bytes], Callable[[Data], bytes]]:
    protocol = noise.noise_protocol
    seal = _with_counter_nonce(ChaCha20Poly1305.encrypt, protocol.cipher_state_encrypt)
    return seal, _with_counter_nonce(ChaCha20Poly1305.decrypt, protocol.cipher_state_decrypt)


class NoiseStream(trio.abc.Stream):
    def __init__(
        self, socket: trio.abc.Stream, seal: Callable[[Data], bytes], unseal: Callable[[Data], bytes]
    ) -> None:
        self.awaiting: Callable[[int], None] | None = None
        """Called before each read with the number of bytes needed to make progress."""
        self.unread: Callable[[], int] = lambda: 0
        """Returns the number of bytes in the socket's receive buffer."""
        self._received = 0
        self._socket = socket
        self._seal = seal
        self._unseal = unseal
        self._ciphertext = bytearray()
        """The received part of an incomplete message."""
        self._pending = memoryview(b"")
        """The unprocessed remainder of the last read."""
        self._plaintext = b""

    @classmethod
    def from_handshake(cls, socket: trio.abc.Stream, noise: Any) -> NoiseStream:
        """Create a stream with the keys of a completed handshake. ``noise`` must not be used afterwards."""
        return cls(socket, *_ciphers(noise))

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send ``data`` in as few messages as fit. A cancelled call leaves the stream unusable."""
        messages, view = [], memoryview(data)
        for offset in range(0, len(data), PLAINTEXT_BYTES_MAX):
            sealed = self._seal(view[offset : offset + PLAINTEXT_BYTES_MAX])
            messages += [len(sealed).to_bytes(LENGTH_BYTES, "big"), sealed]
        await self._socket.send_all(b"".join(messages))

    async def wait_send_all_might_not_block(self) -> None:
        await self._socket.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while not self._plaintext:
            if not self._pending and not await self._read():
                return b""
            self._decrypt_next()
        message = self._plaintext[:max_bytes]
        self._plaintext = self._plaintext[len(message) :]
        return message

    async def _read(self) -> bool:
        """Read from the socket. Return False at the end of the connection."""
        if self.awaiting is not None:
            self.awaiting(self._missing())
        self._pending = memoryview(await self._socket.receive_some(SOCKET_READ_BYTES))
        self._received += len(self._pending)
        if self._ciphertext and not self._pending:
            raise trio.BrokenResourceError("the connection ended inside a message")
        return bool(self._pending)

    def arrived(self) -> int:
        """Return the total bytes received so far, including incomplete messages and the socket's buffer."""
        return self._received + self.unread()

    def _missing(self) -> int:
        """Return the bytes needed to complete the current message, or its length prefix if that is incomplete."""
        if len(self._ciphertext) < LENGTH_BYTES:
            return LENGTH_BYTES - len(self._ciphertext)
        length = int.from_bytes(self._ciphertext[:LENGTH_BYTES], "big")
        return LENGTH_BYTES + length - len(self._ciphertext)

    def _decrypt_next(self) -> None:
        """Decrypt the next message without copying, or accumulate it if it spans several reads."""
        end = LENGTH_BYTES + int.from_bytes(self._pending[:LENGTH_BYTES], "big")
        if not self._ciphertext and end <= len(self._pending):
            return self._decrypt(self._take(end)[LENGTH_BYTES:])
        self._ciphertext += self._take(self._missing())
        if not self._missing():
            message, self._ciphertext = self._ciphertext, bytearray()
            self._decrypt(memoryview(message)[LENGTH_BYTES:])

    def _take(self, count_max: int) -> memoryview:
        taken, self._pending = self._pending[:count_max], self._pending[count_max:]
        return taken

    def _decrypt(self, sealed: memoryview) -> None:
        try:
            self._plaintext = self._unseal(sealed)
        except Exception as error:  # any cipher error means that the data is not authentic
            raise trio.BrokenResourceError("a message that does not decrypt") from error

    async def aclose(self) -> None:
        await self._socket.aclose()


class BulkNoiseStream(NoiseStream):
    """A NoiseStream that also carries bulk payloads, each directly after the message that announces it."""

    _socket: MeteredStream

    def __init__(self, socket: MeteredStream, noise: Any) -> None:
        super().__init__(socket, *_ciphers(noise))
        self.awaiting, self.unread = socket.await_bytes, socket.unread
        self.seal_bulk = BulkCipher(noise.noise_protocol.cipher_state_encrypt.k).seal
        self._inbound = BulkCipher(noise.noise_protocol.cipher_state_decrypt.k)
        self.speed = LinkSpeed()

    async def _read(self) -> bool:
        more = await super()._read()
        count = len(self._pending)
        self.speed.read(count, trio.current_time(), emptied=count < SOCKET_READ_BYTES)
        return more

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        if len(data) > UNSENT_BYTES:  # The link may have become slow.
            self._socket.allow_unsent(UNSENT_BYTES)
        await super().send_all(data)

    async def send_bulk(self, ciphertext: memoryview) -> None:
        """Send a ciphertext from ``seal_bulk``. Every ciphertext must be sent, in the order of encryption."""
        self._socket.allow_unsent(2 * len(ciphertext))
        await self._socket.send_all(ciphertext)

    async def receive_bulk(self, size: int) -> Sealed:
        """Receive a bulk payload of ``size`` plaintext bytes. A cancelled call leaves the stream unusable."""
        await trio.lowlevel.checkpoint()
        end = size + TAG_BYTES
        buffer, buffered = allocate_buffer(end + READ_AHEAD_BYTES), self._take(end)
        buffer[: len(buffered)], filled = buffered, len(buffered)
        self.speed.frame_begins(trio.current_time())
        while filled < end:
            awaited = min(end - filled, AWAITED_BYTES_MAX)
            if not (count := await self._socket.receive_into(buffer[filled:], awaited=awaited)):
                raise trio.BrokenResourceError("the connection ended inside a message")
            self._received += count
            filled += count
            self._pending = memoryview(bytes(buffer[end:filled]))
        self.speed.frame_ends(trio.current_time())
        return self._inbound.received(buffer[:end])
