"""A steward's side of a change of plan: it completes the planned successor from the latest merge, and signs it."""

from collections.abc import Callable

from msgspec.structs import replace

from gossamer.gossip.stewards.messages import ChangePlan
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import check_may_announce, publish_now
from gossamer.node.planning.remaining_run import with_steps
from gossamer.node.rules.following import following
from gossamer.node.runs.lineage import with_earlier
from gossamer.node.runs.stored_run import step_at
from gossamer.training.codecs.codec import memory_of
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, spec_from_bytes


async def change_plan(
    node: Node[Mode], planned: RunSpec, done: int, trained: Callable[[], EarlierSpec]
) -> RunSpec:
    """Decide on ``planned``, which takes the steps after step ``done``, and return its spec. Raises GossamerError.

    ``trained()`` describes the last merge.
    """
    stewardship = node.contact.stewardship
    check_may_announce(stewardship, "change the plan")
    round_, weights = await node.mode.hold_merges()
    follows = following(node.spec, round_, node.runtime.wall_time_s())
    left = max(1, planned.train.steps - (step_at(node.spec, round_.point) - done))
    spec = with_earlier(with_steps(planned, left), trained())
    start = await node.store.put(memory_of(weights), owner="start", sync=True)
    spec = replace(spec, init="shared", start=start.root.hex(), follows=follows)
    spec = spec_from_bytes(canonical_bytes(spec))  # No member could follow a spec that fails here.
    stewardship.decide(ChangePlan(rank=follows.rank, spec=canonical_bytes(spec)))
    await publish_now(stewardship)
    return spec
