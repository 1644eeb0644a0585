"""An upper bound for blob transfers with one thread at each end: only encryption and hashing over a socket.

It uses blocking calls, with no event loop, framing, flow control or copies.
"""

import socket
from time import perf_counter

from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gossamer.p2p.libp2p.security.bulk_cipher import TAG_BYTES

MESSAGE_BYTES = 256 << 10
"""Small enough to stay in the CPU cache."""
CIPHER, NONCE = AESGCM(bytes(32)), bytes(12)


def serve(listener: socket.socket, data: memoryview) -> None:
    """Send ``data``, a multiple of MESSAGE_BYTES long, to every client."""
    sealed = bytearray(MESSAGE_BYTES + TAG_BYTES)
    while True:
        with listener.accept()[0] as connection:
            for start in range(0, len(data), MESSAGE_BYTES):
                CIPHER.encrypt_into(NONCE, data[start : start + MESSAGE_BYTES], None, sealed)
                connection.sendall(sealed)


def receive(port: int, buffer: memoryview) -> float:
    """Fill ``buffer`` and return the rate in MB/s."""
    sealed = bytearray(MESSAGE_BYTES + TAG_BYTES)
    with socket.create_connection(("127.0.0.1", port)) as connection:
        began_s = perf_counter()
        for start in range(0, len(buffer), MESSAGE_BYTES):
            connection.recv_into(sealed, len(sealed), socket.MSG_WAITALL)
            CIPHER.decrypt_into(NONCE, sealed, None, target := buffer[start : start + MESSAGE_BYTES])
            blake3(target).digest()
    return len(buffer) / 1e6 / (perf_counter() - began_s)
