"""Canned addresses and replies of a node."""

from gossamer.p2p.identity.keys import Identity


def answer(audience, pending):
    line = "gossamer:join/1/abc?peer=/ip4/192.168.1.5/tcp/4100/p2p/X&check=00"
    return {"invite": line, "secret": False, "expires_unix_s": None, "audience": audience, "pending": pending}


PEER = Identity.generate().peer
ENTRY = f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}"
