"""Restricts the optional fields of heartbeats, and negative losses, to the runs that use them.

Earlier releases reject these fields and penalize whoever forwards them, so a node must not accept them in a run that
those releases can join.
"""

from __future__ import annotations

from msgspec import UNSET

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.messages import GossipMessage
from gossamer.training.spec.run_spec import RunSpec


def is_allowed_in(spec: RunSpec, body: GossipMessage) -> bool:
    return not isinstance(body, Heartbeat) or (
        (body.data is UNSET or spec.train.sampling is not UNSET)
        and (body.pace is UNSET or spec.schedule.preset == "adaptive")
        and (body.wants_stop is UNSET or spec.train.patience is not UNSET or spec.is_custom)
        and (body.votes is UNSET or spec.merge.robust is True)
        and (body.loss >= 0 or spec.is_custom)
    )
