"""Memoization gives the same results as repeating the work, and applies only within its block."""

import pytest

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.membership import register_table
from gossamer.netsim.world.shared_work import notices_worked_out_once, own_encodings_known
from gossamer.node.weights.messages import WantSnapshot
from tests.gossip.world import IDENTITIES, notice_bytes

WANTED = WantSnapshot(fragment=0)


def test_equal_registers_are_shared_only_within_the_block() -> None:
    data = notice_bytes(IDENTITIES[0], step=7)

    def two() -> list[register_table.Register]:
        return [
            register_table.read_notice(register_table.open_notice(bytes(bytearray(data)))) for _ in range(2)
        ]

    original = register_table.open_notice
    with notices_worked_out_once():
        first, second = two()
        assert first is second
        with pytest.raises(MalformedMessage):
            register_table.open_notice(data + b"\0")
    third, fourth = two()
    assert third is not fourth
    assert third == fourth == first
    assert register_table.open_notice is original


def test_canonical_check_is_skipped_only_for_own_encodings(monkeypatch):
    encoded: list[object] = []
    encode = cbor._encode
    monkeypatch.setattr(cbor, "_encode", lambda message: encoded.append(message) or encode(message))
    foreign = cbor.encode(WANTED)
    with own_encodings_known():
        cbor.decode(foreign, WantSnapshot, bytes_max=100)
        assert len(encoded) == 2
        data = cbor.encode(WANTED)
        encoded.clear()
        assert cbor.decode(data, WantSnapshot, bytes_max=100) == WANTED
        assert not encoded
        for other in (data + b"\0", data.replace(b"\x00", b"\x18\x00")):
            with pytest.raises(MalformedMessage):
                cbor.decode(other, WantSnapshot, bytes_max=100)
