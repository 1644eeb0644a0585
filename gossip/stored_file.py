"""Small state files that hold one value each, and the envelopes in which they are stored."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import structlog
from blake3 import blake3
from msgspec.structs import replace

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.disk import Disk

DIGEST_BYTES = 32

log = structlog.get_logger()


class Envelope(NamedTuple):
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes, Any], Any]
    """Takes the bytes and the expected type."""


@dataclass(frozen=True)
class StoredFile[T]:
    path: str
    kind: type[T]
    envelope: Envelope
    sync: bool = True

    async def read(self, disk: Disk) -> T:
        """Raises FileNotFoundError if the file is missing, and another OSError if it is unreadable or damaged."""
        try:
            value: T = self.envelope.decode(await disk.read(self.path), self.kind)
        except (MalformedMessage, msgspec.MsgspecError, ValueError) as error:
            raise OSError(str(error)) from error
        return value

    async def read_or[D](self, disk: Disk, default: D) -> T | D:
        """Like ``read``, but return ``default`` if the file is missing. A limit must never be lost to damage."""
        try:
            return await self.read(disk)
        except FileNotFoundError:
            return default

    async def load(self, disk: Disk, *, warning: str = "") -> T | None:
        """Like ``read``, but return None on failure, and log ``warning`` unless the file is just missing."""
        try:
            return await self.read(disk)
        except OSError as error:
            if warning and not isinstance(error, FileNotFoundError):
                log.warning(warning, path=self.path, error=str(error))
            return None

    async def write(self, disk: Disk, value: T) -> None:
        await disk.write_atomic(self.path, self.envelope.encode(value), sync=self.sync)


def _sealed(inner: Envelope) -> Envelope:
    """Prefix the bytes of ``inner`` with their BLAKE3 digest."""

    def decode(data: bytes, kind: Any) -> Any:
        if blake3(data[DIGEST_BYTES:]).digest() != data[:DIGEST_BYTES]:
            raise MalformedMessage("a damaged file")
        return inner.decode(data[DIGEST_BYTES:], kind)

    return Envelope(lambda value: blake3(data := inner.encode(value)).digest() + data, decode)


class _HashedJson(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    hash: str
    state: msgspec.Raw


def _encode_hashed_json(value: Any) -> bytes:
    data = JSON.encode(value)
    return JSON.encode(_HashedJson(blake3(data).hexdigest(), msgspec.Raw(data)))


def _decode_hashed_json(data: bytes, kind: Any) -> Any:
    stored = JSON.decode(data, _HashedJson)
    if blake3(bytes(stored.state)).hexdigest() != stored.hash:
        raise MalformedMessage("its bytes do not match their hash")
    return JSON.decode(stored.state, kind)


def _encode_hashed_cbor(value: Any) -> bytes:
    return cbor.encode(replace(value, hash=blake3(cbor.encode(replace(value, hash=b""))).digest()))


def _decode_hashed_cbor(data: bytes, kind: Any) -> Any:
    if _encode_hashed_cbor(value := _CBOR.decode(data, kind)) != data:
        raise MalformedMessage("its bytes do not match their hash")
    return value


_CBOR = Envelope(cbor.encode, lambda data, kind: cbor.decode(data, kind, bytes_max=len(data)))
JSON = Envelope(msgspec.json.encode, lambda data, kind: msgspec.json.decode(data, type=kind))
INDENTED_JSON = Envelope(lambda value: msgspec.json.format(JSON.encode(value)), JSON.decode)
SEALED_JSON, SEALED_CBOR = _sealed(JSON), _sealed(_CBOR)
HASHED_JSON = Envelope(_encode_hashed_json, _decode_hashed_json)
HASHED_CBOR = Envelope(_encode_hashed_cbor, _decode_hashed_cbor)
"""For a struct with a ``hash`` field, which is filled in when it is written."""
