"""The members that are alive but do not vote, with the reason and for how long. No I/O.

A full disk or a hung device blocks a round as a crash does, so it counts toward absence as silence does.
A node goes only by what it has seen itself. If it errs, the chain forks.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace

from gossamer.p2p.transport import PeerId

DEFERRALS = {
    "turn": "expects another proposer",
    "early": "does not consider the merge due",
    "present": "still expects a member that is left out",
    "objection": "objects to the result",
    "departed": "is rejoining",
    "decided": "has a later merge",
}
"""The refusals of a member that would vote for another attempt. They do not count toward absence."""
FAILURES = {
    "disk": "cannot write to its disk",
    "behind": "has not applied the last merge",
    "timeout": "does not answer",
    "failed": "cannot fetch, accept or store the result",
    "voiceless": "has lost its stored vote",
    "stuck": "reports that it cannot merge",
}


def refusal_text(code: str) -> str:
    """A peer's own words are not shown."""
    return DEFERRALS.get(code) or FAILURES.get(code, "refuses to vote")


@dataclass(frozen=True, slots=True)
class Lapse:
    code: str
    """Of the first failure, because later ones usually follow from it."""
    first_s: float
    last_s: float
    needs_vote: bool
    """True if the member has failed to accept a record, so that a promise proves nothing."""


class NonVoters:
    """Each round forgets all members but the absent ones, which bounds the table."""

    def __init__(self) -> None:
        self.lapses: dict[PeerId, Lapse] = {}
        self.stuck: set[PeerId] = set()

    def reported(self, peer: PeerId, now_s: float, *, is_stuck: bool) -> None:
        """Take a member's word that it cannot merge. Newcomers may not call it, so they have no other evidence."""
        if is_stuck:
            self.stuck.add(peer)
            self.failed(peer, "stuck", now_s)
        elif peer in self.stuck:
            self.stuck.remove(peer)
            self.served(peer, accepted=False)

    def failed(self, peer: PeerId, code: str, now_s: float, *, to_accept: bool = False) -> None:
        if code not in DEFERRALS:
            before = self.lapses.get(peer, Lapse(code, now_s, now_s, to_accept))
            self.lapses[peer] = Lapse(before.code, before.first_s, now_s, before.needs_vote or to_accept)

    def served(self, peer: PeerId, *, accepted: bool) -> None:
        if peer in self.lapses and (accepted or not (self.lapses[peer].needs_vote or peer in self.stuck)):
            del self.lapses[peer]

    def decided(self, absent: Collection[str]) -> None:
        """Begin a round. A member that was left out gets one more chance, instead of the whole wait."""
        self.stuck.intersection_update(absent)
        self.lapses = {
            peer: replace(lapse, last_s=lapse.first_s)
            for peer, lapse in self.lapses.items()
            if peer in absent
        }

    def seen_failing(self, seconds: float) -> set[PeerId]:
        """Return the members that still failed ``seconds`` after their first failure."""
        return {peer for peer, lapse in self.lapses.items() if lapse.last_s - lapse.first_s > seconds}

    def failing_since(self, at_s: float) -> set[PeerId]:
        """Return the members that failed before ``at_s``, and have not been seen to recover."""
        return {peer for peer, lapse in self.lapses.items() if lapse.first_s < at_s}
