"""The set of decisions that are in force, as an immutable value. No I/O.

Appointments accumulate, and of every other kind only the latest decision holds. Adding decisions is therefore
commutative and idempotent: members agree once they have seen the same ones, and an old decision that is replayed
changes nothing. A decision counts only if its author is in the spec, or was appointed by an earlier one.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from blake3 import blake3

from gossamer.common.cbor import encode
from gossamer.common.errors import GossamerError
from gossamer.gossip.stewards.messages import (
    APPOINTMENTS_MAX,
    Appoint,
    BlockPeers,
    CancelRollBack,
    ChangePlan,
    Choice,
    Decision,
    DecisionClaim,
    EndRun,
    LimitPace,
    OfFounder,
    OfOneRun,
    RollBack,
    UsePlan,
)
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

PURPOSE = "gossamer/decision/1"


class ForgedDecision(GossamerError):
    """A decision was not signed for this run by the steward that it names."""


class InForce[C: Choice](NamedTuple):
    choice: C
    decision: Decision


@dataclass(frozen=True)
class Decisions:
    run: bytes
    named: tuple[str, ...]
    """The stewards that the spec names."""
    entries: tuple[Decision, ...] = ()
    """Oldest first."""
    first: bytes = b""
    """After a ``ChangePlan``, the id of the first run."""
    founder: str = ""
    """Only in a run without stewards."""
    plan_bytes: bytes = b""
    """The spec that ``plan`` names, once it is known. Records carry only the decision."""

    @cached_property
    def stewards(self) -> tuple[PeerId, ...]:
        appointed = (each.choice.peer for each in self.entries if isinstance(each.choice, Appoint))
        return tuple(map(PeerId, (*self.named, *appointed)))

    @cached_property
    def blocked(self) -> frozenset[PeerId]:
        """A steward cannot be blocked."""
        blocks = self.latest(BlockPeers)
        return frozenset(map(PeerId, blocks.choice.peers if blocks else ())).difference(self.stewards)

    @property
    def end(self) -> InForce[EndRun] | None:
        end = self.latest(EndRun)
        return end if end and end.choice.in_ms is not None else None

    @property
    def rollback(self) -> InForce[RollBack] | None:
        return self.latest(RollBack)

    @property
    def plan(self) -> UsePlan | None:
        return plan_among(self.entries)

    @property
    def lasting(self) -> tuple[Decision, ...]:
        """The entries that also hold after a ``ChangePlan``."""
        return tuple(each for each in self.entries if not isinstance(each.choice, OfOneRun))

    def latest[C: Choice](self, kind: type[C]) -> InForce[C] | None:
        for decision in self.entries:
            if isinstance(decision.choice, kind):
                return InForce(decision.choice, decision)
        return None

    def including(self, decisions: Iterable[Decision]) -> Decisions:
        """Return the set that also accounts for ``decisions``, whose signatures have been checked."""
        stewards = set(self.named)
        appointments: list[Decision] = []
        latest: dict[type, Decision] = {}
        for decision in sorted({*self.entries, *decisions}, key=_order):
            choice = decision.choice
            is_founders = decision.steward == self.founder and isinstance(choice, OfFounder)
            if decision.steward not in stewards and not is_founders:
                continue
            if isinstance(choice, ChangePlan | UsePlan):
                latest[type(choice)] = max(decision, latest.get(type(choice), decision), key=_plan_order)
            elif not isinstance(choice, Appoint):
                latest[RollBack if isinstance(choice, CancelRollBack) else type(choice)] = decision
            elif choice.peer not in stewards and len(appointments) < APPOINTMENTS_MAX:
                stewards.add(choice.peer)
                appointments.append(decision)
        entries = tuple(sorted([*appointments, *latest.values()], key=_order))
        if entries == self.entries:
            return self
        return replace(self, entries=entries, plan_bytes=self.plan_bytes * (plan_among(entries) == self.plan))

    def with_plan(self, data: bytes) -> Decisions:
        """Return the set that knows ``data``, if that is the spec which the plan in force names."""
        is_wanted = data and self.plan and not self.plan_bytes and blake3(data).digest() == self.plan.plan
        return replace(self, plan_bytes=data) if is_wanted else self

    def verified(self, decisions: Iterable[Decision], signer: Signer) -> Decisions:
        """Like ``including``, for decisions from a peer. Raises ForgedDecision."""
        unknown = [decision for decision in decisions if decision not in self.entries]
        for each in unknown:
            claim = self._claim(each.steward, each.number, each.at_ms, each.choice)
            if not signer.verify(PeerId(each.steward), PURPOSE, claim, each.signature):
                raise ForgedDecision("a decision that its author did not sign for this run")
        return self.including(unknown) if unknown else self

    def covers(self, decisions: Iterable[Decision]) -> bool:
        """Return whether each of ``decisions`` is in this set, or superseded by it."""
        return self.including(decisions) is self

    def deciding(self, choice: Choice, signer: Signer, wall_time_s: float) -> Decisions:
        """Return the set with a new decision. It is unchanged unless ``signer`` is a steward.

        The number follows the clock, so that it also exceeds those of earlier decisions that this steward has missed.
        A limit on the pace is the exception, because one from a steward that is out of date would hold the run back.
        """
        at_ms = max(0, round(1000 * wall_time_s))
        number = max((each.number for each in self.entries), default=0) + 1
        if not isinstance(choice, LimitPace):
            number = max(number, at_ms)
        signature = signer.sign(PURPOSE, self._claim(signer.peer, number, at_ms, choice))
        return self.including(
            [Decision(steward=signer.peer, number=number, at_ms=at_ms, choice=choice, signature=signature)]
        )

    def _claim(self, steward: str, number: int, at_ms: int, choice: Choice) -> bytes:
        run = self.run if isinstance(choice, OfOneRun) else self.first or self.run
        return encode(DecisionClaim(run=run, steward=steward, number=number, at_ms=at_ms, choice=choice))


def _order(decision: Decision) -> tuple[int, bytes]:
    return decision.number, decision.signature


def _plan_order(decision: Decision) -> tuple[int, bytes]:
    choice = decision.choice
    assert isinstance(choice, ChangePlan | UsePlan)
    return choice.rank, choice.plan if isinstance(choice, UsePlan) else blake3(choice.spec).digest()


def plan_among(decisions: Iterable[Decision]) -> UsePlan | None:
    return next((each.choice for each in decisions if isinstance(each.choice, UsePlan)), None)
