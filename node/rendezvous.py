"""Rendezvous: a peer through which the members of a run find each other. It has no weights and is not a member.

All of its behaviour comes from ``node.contact``: handshakes, serving the spec, peer exchange, forwarding
registers and the address book. It publishes no register, so it is in no member table. It is therefore never
asked for weights, called to a merge, listed in a roster or counted for a quorum, and members need no special
case for it.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import trio

from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.node.contact import Contact
from gossamer.node.runtime import ContactOptions
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.spec.run_spec import RunSpec


class Rendezvous(Contact):
    def __init__(
        self,
        *,
        transport: Transport,
        disk: Disk,
        signer: Signer,
        rng: random.Random,
        options: ContactOptions,
        spec: RunSpec,
        wall_time_s: Callable[[], float],
    ) -> None:
        super().__init__(
            transport=transport,
            disk=disk,
            signer=signer,
            rng=rng,
            options=options,
            spec=spec,
            incarnation=0,
            wall_time_s=wall_time_s,
        )
        self._stopping = trio.Event()

    def stop(self) -> None:
        self._stopping.set()

    async def run(self) -> None:
        await self.book.load()
        async with trio.open_nursery() as nursery:
            self._start_networking(nursery)
            await self._stopping.wait()
            nursery.cancel_scope.cancel()

    async def _say_goodbye(self) -> None:
        """Do nothing: no peer counts a rendezvous as a member."""

    def _on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        """Ignore heartbeats."""
