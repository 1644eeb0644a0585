"""Malformed messages, invites and keys are refused with a clear error."""

import zlib
from pathlib import Path

import pytest
import trio
import trio.testing

from gossamer.common.cbor import WireMessage, decode, encode
from gossamer.common.errors import (
    IdentityError,
    InviteError,
    MalformedMessage,
)
from gossamer.common.private_file import read_private
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.relay.messages import HopMessage, receive


class Loose(WireMessage, frozen=True):
    """A message whose numbers have no bounds."""

    ratio: float
    count: int


def test_an_infinite_number_is_refused() -> None:
    with pytest.raises(MalformedMessage, match="not finite"):
        decode(encode(Loose(ratio=float("inf"), count=1)), Loose, bytes_max=100)


def test_an_invite_with_reordered_fields_is_refused() -> None:
    peer = Identity.generate().peer
    line = Invite(
        run=bytes(32),
        addresses=(f"/ip4/192.0.2.7/tcp/1/p2p/{peer}",),
        swarm_key=SwarmKey(bytes(32)),
        expires_unix_s=9,
    ).format()
    body = line.partition("&check=")[0]
    start, _, rest = body.partition("&")
    other = f"{start}&{'&'.join(reversed(rest.split('&')))}"
    with pytest.raises(InviteError, match="not in the form"):
        Invite.parse(f"{other}&check={zlib.crc32(other.encode()):08x}", now_unix_s=0)


def test_a_swarm_key_of_the_wrong_length_is_refused() -> None:
    with pytest.raises(ValueError, match="has 32 bytes, not 5"):
        SwarmKey(b"short")


def test_key_path_that_is_a_directory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(IdentityError, match="cannot read"):
        read_private(tmp_path, IdentityError, use="a node needs its key", risk="")


async def test_invalid_protobuf_relay_message_is_refused() -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    await theirs.send_all(b"\x02\xff\xff")
    with pytest.raises(MalformedMessage, match="not protobuf"):
        await receive(ours, HopMessage)
