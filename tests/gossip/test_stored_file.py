"""Envelopes keep their stored formats, and damage is told apart from a missing file."""

import msgspec
import pytest
from blake3 import blake3

from gossamer.gossip import stored_file
from gossamer.gossip.stored_file import StoredFile
from gossamer.node.home.disk import LocalDisk


class Value(msgspec.Struct, frozen=True):
    n: int
    hash: bytes = b""


AS_JSON = b'{"n":7,"hash":""}'
AS_CBOR = b"\xa2\x61n\x07\x64hash\x40"
PLAIN = {"JSON": AS_JSON, "INDENTED_JSON": b'{\n  "n": 7,\n  "hash": ""\n}'}
CHECKSUMMED = {
    "SEALED_JSON": blake3(AS_JSON).digest() + AS_JSON,
    "SEALED_CBOR": blake3(AS_CBOR).digest() + AS_CBOR,
    "HASHED_JSON": b'{"hash":"%b","state":%b}' % (blake3(AS_JSON).hexdigest().encode(), AS_JSON),
    "HASHED_CBOR": AS_CBOR[:-1] + b"\x58\x20" + blake3(AS_CBOR).digest(),
}


@pytest.mark.parametrize("envelope", PLAIN | CHECKSUMMED)
async def test_stored_bytes(tmp_path, envelope):
    disk, file = LocalDisk(tmp_path), StoredFile("file", Value, getattr(stored_file, envelope))
    await file.write(disk, Value(7))
    assert await disk.read("file") == (PLAIN | CHECKSUMMED)[envelope]
    assert (await file.read(disk)).n == 7


@pytest.mark.parametrize("envelope", CHECKSUMMED)
async def test_any_changed_byte_is_reported_but_a_missing_file_is_not(tmp_path, envelope, log_entries):
    disk, file = LocalDisk(tmp_path), StoredFile("file", Value, getattr(stored_file, envelope))
    assert await file.load(disk, warning="missing") is None
    data = CHECKSUMMED[envelope]
    for index, byte in enumerate(data):
        (tmp_path / "file").write_bytes(data[:index] + bytes([byte ^ 1]) + data[index + 1 :])
        assert await file.load(disk, warning="damaged") is None
    assert [entry["event"] for entry in log_entries] == ["damaged"] * len(data)
