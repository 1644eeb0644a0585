"""The rules for following a change of plan. No I/O.

A change is a signed decision that holds the whole spec of the successor. It is signed for the first run, so a member
can check it however many changes it has missed.
"""

import math
from dataclasses import replace
from typing import Any

from blake3 import blake3
from msgspec import UNSET, structs

from gossamer.gossip.merge.messages import RosterEntry, Standing
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.merge.rules.standings import no_standing
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.messages import ChangePlan
from gossamer.training.spec.follows import SEATS_MAX, FollowsSpec, Seat
from gossamer.training.spec.run_spec import (
    RunSpec,
    SpecError,
    canonical_bytes,
    first_run_id,
    run_id,
    spec_from_bytes,
)
from gossamer.training.spec.schedules import Schedule

RANKS_PER_CHANGE = 1 << 34
"""More than any time in seconds since the Unix epoch."""


def no_decisions(spec: RunSpec) -> Decisions:
    first = first_run_id(spec) if spec.follows else b""
    return Decisions(run_id(spec), spec.stewards or (), first=first, founder=spec.founder or "")


def later_plan(spec: RunSpec, known: Decisions) -> ChangePlan | None:
    """Return the decided change, unless ``spec`` is its run or outranks it."""
    if (change := known.latest(ChangePlan)) is None:
        return None
    plan = change.choice
    return plan if (plan.rank, blake3(plan.spec).digest()) > (_rank(spec), run_id(spec)) else None


def successor_in(plan: ChangePlan, spec: RunSpec) -> RunSpec:
    """Return the run that a member of ``spec`` moves to. Raises GossamerError unless it has the same owners."""
    successor = spec_from_bytes(plan.spec)
    owners = [(first_run_id(each), each.name, each.stewards, each.founder) for each in (spec, successor)]
    if (
        not (successor.follows and successor.start and successor.follows.rank == plan.rank)
        or len({*owners}) > 1
    ):
        raise SpecError(
            f"the changed plan of {spec.name} is invalid",
            why="it must start from the run's weights, and keep its name and its stewards",
            fix="ask the run's organiser for a new invite: gossamer join 'INVITE'",
        )
    return successor


def needs_consent(spec: RunSpec, successor: RunSpec) -> list[str]:
    """Return what ``successor`` asks of a member beyond what it has agreed to by joining ``spec``."""
    budget, new_budget = (each.schedule.traffic_bytes_max or math.inf for each in (spec, successor))
    reasons = {
        "it trains another model": successor.model != spec.model,
        "it may use more traffic": new_budget > budget or successor.share_left > spec.share_left,
        "it protects your records less": bool(spec.privacy) and successor.privacy != spec.privacy,
        "it reads files of yours that the run did not": _own_data(successor) not in (None, _own_data(spec)),
    }
    return [text for text, applies in reasons.items() if applies]


def _own_data(spec: RunSpec) -> object:
    """Return all that decides what a member reads of its own files, or None if it reads none."""
    if spec.shared_data or spec.data.__struct_config__.tag == "stdlib":
        return None
    return type(spec.data), structs.asdict(spec.data) | {"pairs": UNSET, "questions": UNSET}


def following(spec: RunSpec, round_: MergeRound, wall_time_s: float) -> FollowsSpec:
    """Return the section for a successor of ``spec`` that starts from the parent of ``round_``.

    A steward that has missed a change would start from old weights, so the earlier of two changes wins.
    """
    standings = {each.peer: each for each in (*map(no_standing, sorted(round_.members)), *round_.standings)}
    seats = [Seat(votes=peer in round_.members, **_earned(each)) for peer, each in standings.items()]
    seats.sort(key=lambda seat: (not seat.votes, -seat.accepted))
    return FollowsSpec(
        first=spec.follows.first if spec.follows else canonical_bytes(spec),
        rank=(_rank(spec) // RANKS_PER_CHANGE + 2) * RANKS_PER_CHANGE - 1 - max(0, int(wall_time_s)),
        merge=round_.parent.hex(),
        share_left=spec.share_left * (1 - Schedule.of(spec).fraction_at(round_.point)),
        seats=tuple(seats[:SEATS_MAX]),
    )


def first_round(spec: RunSpec) -> MergeRound:
    """Return the round of the run's first merge. After a change of plan, the members have their earlier standings."""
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


def _rank(spec: RunSpec) -> int:
    return spec.follows.rank if spec.follows else 0
