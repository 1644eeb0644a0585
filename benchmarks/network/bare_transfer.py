"""What cipher and hash leave of a socket: the most that a transfer of shards could do with one thread at each end.

Blocking calls and nothing else: no event loop, no frames, no flow control, no copy.
"""

from __future__ import annotations

import socket
from time import perf_counter

from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gossamer.p2p.libp2p.security.bulk_cipher import TAG_BYTES

MESSAGE_BYTES = 256 << 10
"""So few that they stay in a processor's cache."""
CIPHER, NONCE = AESGCM(bytes(32)), bytes(12)


def serve(listener: socket.socket, data: memoryview) -> None:
    """Send ``data``, whole messages of it, to everybody who comes."""
    sealed = bytearray(MESSAGE_BYTES + TAG_BYTES)
    while True:
        with listener.accept()[0] as connection:
            for start in range(0, len(data), MESSAGE_BYTES):
                CIPHER.encrypt_into(NONCE, data[start : start + MESSAGE_BYTES], None, sealed)
                connection.sendall(sealed)


def receive(port: int, room: memoryview) -> float:
    """Fill ``room``; how many MB/s that was."""
    sealed = bytearray(MESSAGE_BYTES + TAG_BYTES)
    with socket.create_connection(("127.0.0.1", port)) as connection:
        began_s = perf_counter()
        for start in range(0, len(room), MESSAGE_BYTES):
            connection.recv_into(sealed, len(sealed), socket.MSG_WAITALL)
            CIPHER.decrypt_into(NONCE, sealed, None, place := room[start : start + MESSAGE_BYTES])
            blake3(place).digest()
    return len(room) / 1e6 / (perf_counter() - began_s)
