"""The rules for following a change of plan. No I/O.

A plan is a whole spec that differs from the run's own only in its data, rate, length and card. Versions 0.8 and 0.9
founded a new run instead, which a member that has missed such a change, or has an invite from before it, still enters.
"""

import math
from dataclasses import replace
from typing import Any

from blake3 import blake3
from msgspec import UNSET, structs

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.messages import RosterEntry, Standing
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.messages import ChangePlan, UsePlan
from gossamer.node.rules.plans import first_of, rank_of
from gossamer.training.spec.follows import PlanSpec, Seat
from gossamer.training.spec.run_spec import (
    RunSpec,
    SpecError,
    canonical_bytes,
    first_run_id,
    own_part,
    plan_hash,
    run_bytes,
    run_id,
    spec_from_bytes,
)
from gossamer.training.spec.schedules import Schedule


def no_decisions(spec: RunSpec) -> Decisions:
    first = first_run_id(spec) if spec.follows else b""
    return Decisions(run_id(spec), spec.stewards or (), first=first, founder=spec.founder or "")


def with_plan(first: RunSpec, rest: RunSpec, section: PlanSpec) -> RunSpec:
    """Return the plan of the run ``first`` that takes the steps of ``rest`` from ``section.step`` on."""
    return structs.replace(
        first,
        data=rest.data,
        optimizer=rest.optimizer,
        card=rest.card,
        withdrawals=rest.withdrawals,
        train=structs.replace(first.train, steps=section.step + rest.train.steps),
        plan=section,
    )


def decision_for(plan: RunSpec) -> UsePlan:
    assert plan.plan
    return UsePlan(
        rank=plan.plan.rank,
        plan=plan_hash(plan),
        step=plan.plan.step,
        point=plan.plan.point,
        steps=plan.train.steps,
        points=len(Schedule.of(plan).merge_points),
    )


def decided_plan(spec: RunSpec, known: Decisions) -> RunSpec | None:
    """Return the plan in force for the run of ``spec``, or None while its spec is unknown or invalid."""
    if not known.plan_bytes or known.plan_bytes == canonical_bytes(spec):
        return spec if known.plan_bytes or not known.plan else None
    try:
        plan, first = spec_from_bytes(known.plan_bytes), first_of(spec)
        is_same_run = plan.plan and plan == with_plan(first, own_part(plan), plan.plan)
    except GossamerError, ValueError:
        return None
    is_valid = is_same_run and run_id(plan) == known.run and decision_for(plan) == known.plan
    return plan if is_valid and _demands(plan) == _demands(first) else None


def _demands(spec: RunSpec) -> object:
    """Return what a member has agreed to by joining: the optimizer's memory, and what it reads of its own files."""
    own_data = type(spec.data), structs.asdict(spec.data) | {"pairs": UNSET, "questions": UNSET}
    return type(spec.optimizer), None if spec.shared_data else own_data


def with_length_of(spec: RunSpec, decided: UsePlan) -> RunSpec:
    """Return ``spec`` with the schedule of a plan whose own spec has yet to arrive."""
    section = spec.plan or PlanSpec(first=run_bytes(spec), rank=0, step=0, point=0)
    section = structs.replace(section, rank=decided.rank, step=decided.step, point=decided.point)
    return structs.replace(spec, train=structs.replace(spec.train, steps=decided.steps), plan=section)


def later_run(spec: RunSpec, known: Decisions) -> ChangePlan | None:
    """Return the decided ``ChangePlan``, unless ``spec`` is its run or outranks it."""
    if (change := known.latest(ChangePlan)) is None:
        return None
    plan = change.choice
    return plan if (plan.rank, blake3(plan.spec).digest()) > (rank_of(spec), run_id(spec)) else None


def successor_in(plan: ChangePlan, spec: RunSpec) -> RunSpec:
    """Return the run that a member of ``spec`` moves to. Raises GossamerError unless it asks no more of it."""
    successor = spec_from_bytes(plan.spec)
    terms = [
        (first_run_id(each), each.name, each.stewards, each.founder, each.model, each.privacy, _demands(each))
        for each in (spec, successor)
    ]
    budget, new_budget = (each.schedule.traffic_bytes_max or math.inf for each in (spec, successor))
    is_successor = (
        successor.follows and successor.start and rank_of(successor) == plan.rank and not successor.plan
    )
    if not is_successor or terms[0] != terms[1] or new_budget > budget:
        raise SpecError(
            f"the changed plan of {spec.name} is invalid",
            why="it must start from the run's weights, and keep its name, its stewards and its terms",
            fix="ask the run's organiser for a new invite: gossamer join 'INVITE'",
        )
    return successor


def first_round(spec: RunSpec) -> MergeRound:
    """Return the round of the run's first merge. After a ``ChangePlan``, the members have their earlier standings."""
    seats = sorted({seat.peer: seat for seat in spec.follows.seats}.items()) if spec.follows else []
    standings = [Standing(last_height=0, **_earned(seat)) for _, seat in seats]
    roster = tuple(RosterEntry(peer=peer, last_height=0) for peer, seat in seats if seat.votes)
    return replace(
        MergeRound.genesis(run_id(spec)),
        roster=roster,
        standings=tuple(standings) if spec.merge.robust else (),
    )


def _earned(standing: Standing | Seat) -> dict[str, Any]:
    return {name: getattr(standing, name) for name in ("peer", "agreement", "accepted", "rejected", "streak")}
