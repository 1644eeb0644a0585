"""Lets a node that is still starting learn of a change of plan. What it needs for its own run may be gone."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.gossip.stewards.messages import DECISIONS_PROTOCOL, KnownDecisions
from gossamer.gossip.stewards.stewardship import FILE, applying_to, load_decisions, message_of
from gossamer.node.rules.following import later_plan, no_decisions
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.spec.run_spec import RunSpec


@dataclass(frozen=True, slots=True)
class PlanFollower:
    spec: RunSpec
    disk: Disk
    signer: Signer
    follow: Callable[[], None]
    """Ends the start. It is called once a later plan is stored."""

    async def ask(self, transport: Transport, peer: PeerId, timeout_s: float) -> None:
        """Exchange decisions with a member of an earlier or a later run."""
        known = await load_decisions(self.disk, no_decisions(self.spec))
        own = message_of(known)
        with contextlib.suppress(GossamerError, OSError):  # The next hello tries again.
            reply = await call(transport, peer, DECISIONS_PROTOCOL, own, KnownDecisions, timeout_s=timeout_s)
            if later_plan(self.spec, known := known.verified(applying_to(known, reply), self.signer)):
                await FILE.write(self.disk, KnownDecisions(decisions=known.entries))
                self.follow()
