"""Memoization gives the same results as repeating the work, and applies only within its block."""

import pytest

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.membership import register_table
from gossamer.gossip.membership.envelopes import RegisterEntry
from gossamer.netsim.world.shared_work import memoize_registers, trust_own_encodings
from gossamer.node.weights.exchanges.messages import WantSnapshot
from tests.gossip.world import IDENTITIES, register_bytes

WANTED = WantSnapshot(fragment=0)


def test_equal_registers_are_shared_only_within_the_block() -> None:
    data = register_bytes(IDENTITIES[0], step=7)

    def two() -> list[RegisterEntry]:
        return [
            register_table.decode_entry(register_table.decode_envelope(bytes(bytearray(data))))
            for _ in range(2)
        ]

    original = register_table.decode_envelope
    with memoize_registers():
        first, second = two()
        assert first is second
        with pytest.raises(MalformedMessage):
            register_table.decode_envelope(data + b"\0")
    third, fourth = two()
    assert third is not fourth
    assert third == fourth == first
    assert register_table.decode_envelope is original


def test_canonical_check_is_skipped_only_for_own_encodings(monkeypatch):
    encoded: list[object] = []
    encode = cbor._encode
    monkeypatch.setattr(cbor, "_encode", lambda message: encoded.append(message) or encode(message))
    foreign = cbor.encode(WANTED)
    with trust_own_encodings():
        cbor.decode(foreign, WantSnapshot, bytes_max=100)
        assert len(encoded) == 2
        data = cbor.encode(WANTED)
        encoded.clear()
        assert cbor.decode(data, WantSnapshot, bytes_max=100) == WANTED
        assert not encoded
        for other in (data + b"\0", data.replace(b"\x00", b"\x18\x00")):
            with pytest.raises(MalformedMessage):
                cbor.decode(other, WantSnapshot, bytes_max=100)
