"""Rendezvous: a peer through which the members of a run find each other. It has no weights and is not a member.

All of its behaviour comes from its contact: handshakes, serving the spec, peer exchange, forwarding
registers and the address book. It publishes no register, so it is in no member table. It is therefore never
asked for weights, called to a merge, listed in a roster or counted for a quorum, and members need no special
case for it.
"""

import trio

from gossamer.node.peers.contact import Contact


class Rendezvous:
    def __init__(self, contact: Contact) -> None:
        self.contact = contact
        self._stopping = trio.Event()

    def stop(self) -> None:
        self.contact.is_following = False
        self._stopping.set()

    @property
    def is_stopping(self) -> bool:
        return self._stopping.is_set()

    async def run(self) -> None:
        await self.contact.load()
        async with trio.open_nursery() as nursery:
            self.contact.start(nursery)
            self.contact.follow_run(self)
            await self._stopping.wait()
            await self.contact.book.save()
            nursery.cancel_scope.cancel()
