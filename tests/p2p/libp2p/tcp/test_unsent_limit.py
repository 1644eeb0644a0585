"""A socket holds few unsent bytes, whichever constants this build of Python has."""

import socket

import trio

from gossamer.common.system.sockets import TCP_NOTSENT_LOWAT
from gossamer.p2p.libp2p.tcp.metered import UNSENT_BYTES, Meter, MeteredStream


async def test_the_limit_is_set_at_once_and_can_be_raised():
    async with trio.SocketStream(trio.socket.socket()) as stream:
        metered = MeteredStream(stream, Meter())
        assert stream.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == UNSENT_BYTES
        metered.allow_unsent(1 << 20)
        assert stream.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == 1 << 20
