"""A steward's side of a change of plan: it completes the planned successor, and signs it."""

from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.stewards.messages import ChangePlan
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import check_may_announce, publish_now
from gossamer.node.planning.remaining_run import with_steps
from gossamer.node.rules.following import following
from gossamer.node.rules.plans import RANKS_PER_CHANGE, changes_of
from gossamer.node.runs.lineage import with_earlier
from gossamer.node.runs.stored_run import step_at
from gossamer.training.codecs.codec import memory_of
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.follows import CHANGES_MAX, Change, FollowsSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id, spec_from_bytes
from gossamer.training.spec.withdrawals import withdrawing

WITHDRAWAL_CHANGES = 1024
"""A withdrawal outranks this many changes that other stewards have made without knowing of it."""


@dataclass(frozen=True, slots=True)
class Proposal:
    planned: RunSpec
    what: str
    epochs: float = 0.0
    """As in ``Change``."""


async def change_plan(
    node: Node[Mode], proposal: Proposal, done: int, trained: Callable[[], EarlierSpec]
) -> RunSpec:
    """Decide on a plan for the steps after step ``done``, and return its spec. Raises GossamerError.

    ``trained()`` describes the last merge.
    """
    check_may_announce(node.contact.stewardship, "change the plan")
    round_, weights = await node.mode.hold_merges()
    left = max(1, proposal.planned.train.steps - (step_at(node.spec, round_.point) - done))
    planned = proposal.planned  # A rate that differs from the one derived for it counts as a user's choice.
    earlier = replace(trained(), planned_rate=planned.earlier.planned_rate if planned.earlier else 0.0)
    spec = replace(with_steps(planned, left), earlier=earlier)
    start = await node.store.put(memory_of(weights), owner="start", sync=True)
    spec = replace(spec, init="shared", start=start.root.hex())
    change = _change_of(node, proposal, round_)
    return await _decide(node, spec, following(node.spec, round_, change.at), change)


async def undo_change(node: Node[Mode], proposal: Proposal, undone: RunSpec) -> RunSpec:
    """Return to the weights and the credit with which the plan ``undone`` began. Raises GossamerError."""
    check_may_announce(node.contact.stewardship, "change the plan")
    chain = node.mode.merge_chain()
    assert chain is not None
    assert undone.follows
    earlier = undone.earlier and with_earlier(proposal.planned, undone.earlier).earlier
    spec = replace(proposal.planned, init="shared", start=undone.start, earlier=earlier)
    change = replace(_change_of(node, proposal, chain.current_round), undoes=changes_of(undone)[-1].plan)
    follows = following(node.spec, chain.current_round, change.at)
    follows = replace(follows, merge=undone.follows.merge, merged=undone.follows.merged)
    return await _decide(node, spec, follows, change)


def _change_of(node: Node[Mode], proposal: Proposal, round_: MergeRound) -> Change:
    last = changes_of(node.spec)[-1] if node.spec.follows else None
    return Change(
        plan=run_id(node.spec).hex(),
        by=node.contact.local,
        at=max(0, int(node.runtime.wall_time_s())),
        what=proposal.what,
        step=(last.step if last else 0) + step_at(node.spec, round_.point),
        merges=(last.merges if last else 0) + round_.height - 1,
        epochs=proposal.epochs,
        frees=True,
    )


async def _decide(node: Node[Mode], spec: RunSpec, follows: FollowsSpec, change: Change) -> RunSpec:
    withdrawn = len(withdrawing(spec.withdrawals or ())) - len(withdrawing(node.spec.withdrawals or ()))
    rank = follows.rank + withdrawn * WITHDRAWAL_CHANGES * RANKS_PER_CHANGE
    follows = replace(follows, rank=rank, changes=(*changes_of(node.spec), change)[-CHANGES_MAX:])
    # No member could follow a spec that fails here.
    spec = spec_from_bytes(canonical_bytes(replace(spec, follows=follows)))
    node.contact.stewardship.decide(ChangePlan(rank=follows.rank, spec=canonical_bytes(spec)))
    await publish_now(node.contact.stewardship)
    return spec
