"""The rules for following a change of plan. No I/O.

A change is a signed decision that holds the whole spec of the successor. It is signed for the first run, so a member
can check it however many changes it has missed.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from blake3 import blake3
from msgspec import UNSET, structs

from gossamer.gossip.merge.messages import MemberWork, RosterEntry, Standing
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.merge.rules.standings import no_standing
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.messages import ChangePlan
from gossamer.node.rules.plans import RANKS_PER_CHANGE, changes_of, rank_of
from gossamer.training.spec.follows import SEATS_MAX, FollowsSpec, Merged, Seat
from gossamer.training.spec.run_spec import (
    RunSpec,
    SpecError,
    canonical_bytes,
    first_run_id,
    run_id,
    spec_from_bytes,
)
from gossamer.training.spec.schedules import Schedule


def no_decisions(spec: RunSpec) -> Decisions:
    first = first_run_id(spec) if spec.follows else b""
    return Decisions(run_id(spec), spec.stewards or (), first=first, founder=spec.founder or "")


def later_plan(spec: RunSpec, known: Decisions) -> ChangePlan | None:
    """Return the decided change, unless ``spec`` is its run or outranks it."""
    if (change := known.latest(ChangePlan)) is None:
        return None
    plan = change.choice
    return plan if (plan.rank, blake3(plan.spec).digest()) > (rank_of(spec), run_id(spec)) else None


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
    is_later = any(each.plan == run_id(spec).hex() for each in changes_of(successor))
    reasons = {
        "it trains another model": successor.model != spec.model,
        "it may use more traffic": new_budget > budget
        or (is_later and successor.share_left > spec.share_left),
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
    merged = _merged_through(spec, round_.work)
    return FollowsSpec(
        first=spec.follows.first if spec.follows else canonical_bytes(spec),
        rank=(rank_of(spec) // RANKS_PER_CHANGE + 2) * RANKS_PER_CHANGE - 1 - max(0, int(wall_time_s)),
        merge=round_.parent.hex(),
        share_left=spec.share_left * (1 - Schedule.of(spec).fraction_at(round_.point)),
        seats=tuple(seats[:SEATS_MAX]),
        merged=UNSET if merged is None else tuple(Merged(*each) for each in merged.most_common(SEATS_MAX)),
    )


def _merged_through(spec: RunSpec, work: Sequence[MemberWork]) -> Counter[str] | None:
    """Return each member's tokens in the earlier plans and in ``work``, or None if those are unknown."""
    if (earlier := spec.follows.merged if spec.follows else ()) is UNSET:
        return None
    own = Counter({each.peer[-8:]: each.tokens for each in work})
    return own + Counter({each.peer: each.tokens for each in earlier})


def branch_lead(
    spec: RunSpec, work: Sequence[MemberWork], successor: RunSpec, peer: str, unmerged: int = 0
) -> tuple[int, float]:
    """Return the tokens of ``peer`` in ``work`` that ``successor`` lacks, and their share of all since the fork.

    Branches are combined in proportion to their tokens, so each member brings that share of their difference.
    """
    own, theirs = _merged_through(spec, work), _merged_through(successor, ())
    if own is None or theirs is None or (len(theirs) == SEATS_MAX and peer[-8:] not in theirs):
        return 0, 0.0
    lead = (own - theirs)[peer[-8:]]
    return lead, (lead + unmerged) / max(1, unmerged + (own - theirs).total() + (theirs - own).total())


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
