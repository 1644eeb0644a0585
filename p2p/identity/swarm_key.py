"""The pre-shared key of a private swarm, which only its members hold, and the tickets with which newcomers get it.

The key is never printed or logged. A separate key is derived for each use, so that one use cannot be turned
against another. It is always random, never a passphrase, because the handshake would allow an offline
dictionary attack. The key file has libp2p's standard format (``/key/swarm/psk/1.0.0/``).
"""

import base64
import re
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from blake3 import blake3

from gossamer.common.errors import SwarmKeyError
from gossamer.common.private_file import read_private, write_atomically
from gossamer.common.system.access import create_private_folder
from gossamer.common.user_text import decode_lines

KEY_BYTES = 32
TEXT_CHARS = 52  # In unpadded base32.
UNIX_S_MAX = 1 << 36  # Keeps the displayed year within four digits.
EXPIRY_BYTES = 8
TICKET_USE = "gossamer 2027-01-05 private swarm tickets"
_NEVER = b"\xff" * EXPIRY_BYTES

_FILE = "/key/swarm/psk/1.0.0/\n/base16/\n{}\n"
_FILE_PATTERN = re.compile(_FILE.format(r"(?P<key>[0-9a-fA-F]{64})").removesuffix("\n") + r"\s*")


@dataclass(frozen=True, slots=True)
class SwarmKey:
    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if len(self.secret) != KEY_BYTES:
            raise ValueError(f"a swarm key has {KEY_BYTES} bytes, not {len(self.secret)}")

    @classmethod
    def generate(cls) -> SwarmKey:
        return cls(secrets.token_bytes(KEY_BYTES))

    @classmethod
    def load(cls, path: Path) -> SwarmKey | None:
        """Load the key, or return None if ``path`` does not exist. Raises SwarmKeyError if it is unusable."""
        try:
            data = read_private(
                path,
                SwarmKeyError,
                use="without its key a node cannot connect to its private swarm",
                risk="anyone who reads it can join the private swarm",
            )
        except FileNotFoundError:
            return None
        if (match := _FILE_PATTERN.fullmatch("\n".join(decode_lines(data)))) is None:
            raise SwarmKeyError(
                f"{path} holds no swarm key",
                why="the file is damaged or of another kind",
                fix="move it away and join again with an invite: gossamer join 'INVITE'",
            )
        return cls(bytes.fromhex(match["key"]))

    def store(self, path: Path) -> None:
        """Atomically write the key to the private file ``path``, replacing any existing file. Raises SwarmKeyError."""
        try:
            create_private_folder(path.parent)
            write_atomically(path, _FILE.format(self.secret.hex()).encode())
        except OSError as error:
            raise SwarmKeyError(
                f"cannot write {path}: {error.strerror}",
                why="a node keeps the key of its private swarm there",
                fix="name another folder: --home PATH, or GOSSAMER_HOME",
            ) from error

    @classmethod
    def from_text(cls, text: str) -> SwarmKey:
        """Parse a key. Raises ValueError unless ``text`` is exactly what the ``text`` property produces."""
        return cls(_from_text(text))

    @property
    def text(self) -> str:
        return _as_text(self.secret)

    def derive(self, use: str) -> bytes:
        return blake3(self.secret, derive_key_context=use).digest()

    def ticket(self, expires_unix_s: int | None) -> Ticket:
        secret = blake3(expiry_to_bytes(expires_unix_s), key=self.derive(TICKET_USE)).digest()
        return Ticket(secret, expires_unix_s)


@dataclass(frozen=True, slots=True)
class Ticket:
    """Proves a right to enter a private swarm until a time. It yields neither the key nor a ticket for another time."""

    secret: bytes = field(repr=False)
    expires_unix_s: int | None

    @classmethod
    def from_text(cls, text: str, expires_unix_s: int | None) -> Ticket:
        """Parse a ticket. Raises ValueError unless ``text`` is exactly what the ``text`` property produces."""
        return cls(_from_text(text), expires_unix_s)

    @property
    def text(self) -> str:
        return _as_text(self.secret)


def expiry_to_bytes(expires_unix_s: int | None) -> bytes:
    return _NEVER if expires_unix_s is None else expires_unix_s.to_bytes(EXPIRY_BYTES, "big")


def expiry_from_bytes(data: bytes) -> int | None:
    return None if data == _NEVER else int.from_bytes(data, "big")


def _as_text(secret: bytes) -> str:
    """Return ``secret`` as it appears in an invite: lower-case base32 without padding."""
    return base64.b32encode(secret).decode().rstrip("=").lower()


def _from_text(text: str) -> bytes:
    if len(text) != TEXT_CHARS:
        raise ValueError(f"a swarm key or a ticket has {TEXT_CHARS} characters")
    secret = base64.b32decode(text.upper() + "=" * (-len(text) % 8))
    if _as_text(secret) != text:
        raise ValueError("a swarm key or a ticket is lower-case base32")
    return secret
