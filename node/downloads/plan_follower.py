"""Lets a node that is still starting learn of a change of plan. What it needs for its own run may be gone."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.gossip.stewards.messages import DECISIONS_PROTOCOL, KnownDecisions
from gossamer.gossip.stewards.stewardship import FILE, load_decisions, message_of, with_message
from gossamer.node.rules.following import decided_plan, later_run, no_decisions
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
    is_starting: Callable[[], bool] = lambda: True
    """A node that is up learns of plans by itself."""

    async def ask(self, transport: Transport, peer: PeerId, timeout_s: float) -> None:
        """Exchange decisions with a member, which may be in an earlier or a later run."""
        if not (self.is_starting() and (self.spec.stewards or self.spec.founder)):
            return
        own = await load_decisions(self.disk, no_decisions(self.spec))
        with contextlib.suppress(GossamerError, OSError):  # The next hello tries again.
            reply = await call(
                transport, peer, DECISIONS_PROTOCOL, message_of(own), KnownDecisions, timeout_s=timeout_s
            )
            known = with_message(own, reply, self.signer)
            if later_run(self.spec, known) or decided_plan(self.spec, known) not in (None, self.spec):
                await FILE.write(self.disk, message_of(known))
                self.follow()
