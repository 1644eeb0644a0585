"""A steward's side of a change of plan: it fits the planned rest to the run's progress, and signs it."""

import dataclasses
from bisect import bisect_right
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.rules.record import MergeRound, rate_factor
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import check_may_announce, publish_now
from gossamer.node.planning.remaining_run import with_steps
from gossamer.node.rules.following import decided_plan, decision_for, with_plan
from gossamer.node.rules.plans import first_of, own_changes, terms_of
from gossamer.node.runs.stored_run import step_at
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.earlier import SOURCES_MAX
from gossamer.training.spec.follows import CHANGES_MAX, Change, PlanSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, plan_hash, run_bytes, spec_from_bytes
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import with_learning_rate
from gossamer.training.spec.withdrawals import withdrawing

WITHDRAWAL_RANKS = 1 << 20
"""A withdrawal outranks this many changes that other stewards have made without knowing of it."""


@dataclass(frozen=True, slots=True)
class Proposal:
    rest: RunSpec
    """The steps after step ``done``, or else from now on, at the rates that are to be in force."""
    done: int | None
    what: str = ""
    peak_rate: float = 0.0
    """The peak rate that a user has last chosen. Unlike the rates of ``rest``, no repair has lowered it."""
    undoes: Change | None = None


async def decide(node: Node[Mode], proposal: Proposal, *, step: int, peak_rate: float) -> RunSpec:
    """Decide on a plan, and return it. The run is at ``step``, and has had that ``peak_rate``. Raises GossamerError."""
    stewardship, chain, plans = node.contact.stewardship, node.mode.merge_chain(), node.mode.plans()
    check_may_announce(stewardship, "change the plan")
    assert chain is not None
    assert plans is not None
    spec, round_ = node.spec, chain.current_round
    points = Schedule.of(spec).merge_points
    if round_.is_genesis:
        raise GossamerError("the run has no merge yet to go on from", fix="ask for one: gossamer merge now")
    if round_.point >= len(points) and (round_.points or len(points)) == len(points):
        raise already_over()
    if decided_plan(spec, stewardship.known) is not spec or node.is_stopping:
        raise GossamerError(
            "this node is stopping, or lacks the last change", fix="try again: gossamer status"
        )
    point = min(max(round_.point, bisect_right(points, step / spec.train.steps)), len(points) - 1)
    at = max(0, int(node.runtime.wall_time_s()))
    plan = next_plan(
        spec, proposal, dataclasses.replace(round_, point=point), node.contact.local, at, peak_rate
    )
    decision = decision_for(plan)
    trial = stewardship.known.deciding(decision, node.contact.signer, 0).with_plan(canonical_bytes(plan))
    if decided_plan(spec, trial) is None:
        raise GossamerError("a plan cannot change the optimizer, or which files the members read")
    if proposal.undoes:
        plans.undo(proposal.undoes.plan, decision.points)
    stewardship.decide(decision, canonical_bytes(plan))
    await publish_now(stewardship)
    return plan


def next_plan(
    spec: RunSpec, proposal: Proposal, round_: MergeRound, steward: PeerId, at: int, peak_rate: float
) -> RunSpec:
    """Return the plan that replaces ``spec`` from the point of ``round_`` on. No I/O."""
    done, undone = step_at(spec, round_.point), proposal.undoes
    change = Change(
        plan=plan_hash(spec).hex(),
        by=steward,
        at=at,
        what=proposal.what,
        step=done,
        merges=round_.height - 1,
        repairs=round_.repairs,
        undoes=undone.plan if undone else UNSET,
    )
    withdrawn = len(withdrawing(proposal.rest.withdrawals or ())) - len(withdrawing(spec.withdrawals or ()))
    terms = (
        *(spec.plan.sources if spec.plan else ()),
        *(terms_of(each, spec) for each, _ in spec.shared_sources),
    )
    section = PlanSpec(
        first=run_bytes(spec),
        rank=(spec.plan.rank if spec.plan else 0) + 1 + WITHDRAWAL_RANKS * withdrawn,
        step=done,
        point=round_.point,
        changes=(*own_changes(spec), change)[-CHANGES_MAX:],
        peak_rate=proposal.peak_rate or peak_rate,
        tries_rate=not undone and proposal.peak_rate > peak_rate,
        sources=tuple(dict.fromkeys(terms))[-SOURCES_MAX:],
    )
    rest = with_steps(
        proposal.rest,
        max(1, proposal.rest.train.steps - (0 if proposal.done is None else done - proposal.done)),
    )
    rate = rest.optimizer.learning_rate / rate_factor(round_.repairs)
    plan = with_plan(
        first_of(spec), replace(rest, optimizer=with_learning_rate(rest.optimizer, rate)), section
    )
    return spec_from_bytes(canonical_bytes(plan))  # No member could follow a spec that fails here.


def already_over() -> GossamerError:
    return GossamerError(
        "the run has finished",
        fix="stop the node, and train its result further: gossamer train continue more.toml",
    )
