"""What a world works out once is what everybody would come to, and outside of it everybody does."""

import pytest

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.membership import register_table
from gossamer.netsim.world.shared_work import notices_worked_out_once, own_encodings_known
from gossamer.node.weights.messages import WantSnapshot
from tests.gossip.world import IDENTITIES, notice_bytes

WANTED = WantSnapshot(fragment=0)


def test_equal_notices_are_one_object_within_and_two_outside() -> None:
    data = notice_bytes(IDENTITIES[0], step=7)

    def two() -> list[register_table.Register]:
        return [
            register_table.read_notice(register_table.open_notice(bytes(bytearray(data)))) for _ in range(2)
        ]

    honest = register_table.open_notice
    with notices_worked_out_once():
        first, second = two()
        assert first is second
        with pytest.raises(MalformedMessage):
            register_table.open_notice(data + b"\0")
    third, fourth = two()
    assert third is not fourth
    assert third == fourth == first
    assert register_table.open_notice is honest


def test_only_what_was_encoded_here_as_the_same_message_is_not_encoded_again(monkeypatch):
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
