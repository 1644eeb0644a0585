"""Notices the members whose training does not reach the model. Their steps neither advance the run nor use up data.

The evidence is the chain and the members' own heartbeats, so all members arrive at the same progress. A member is
*missing* until a merge has accepted its contribution again.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

import structlog
import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import UNWRITABLE, has_failed
from gossamer.gossip.merge.history.non_voters import Lapse, refusal_text
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.paxos.waiting import NAMED_MAX
from gossamer.gossip.merge.rules.standings import rejected_by
from gossamer.node.peers.contact import Contact
from gossamer.node.weights.pacing.intervals import SLOW_FACTOR, STEPS_PER_MERGE
from gossamer.p2p.transport import PeerId

MISSED_ROTATIONS, MISSED_S_MIN = 3, 60.0
"""A member is missing once it has trained through this many rotations and this time. Missing a merge is normal."""
MISSED_TURNS = 3
"""A slow member sits out most merges, so it must also have missed this many of its own turns."""

log = structlog.get_logger()


@dataclass(slots=True)
class _Wait:
    """The merges that have gone without one member's training."""

    since_s: float
    merges: int = 0
    is_overdue: bool = False
    cause: str = ""
    """The code of the member's first known failure, which makes it missing at once."""

    @property
    def is_missing(self) -> bool:
        return self.is_overdue or bool(self.cause)

    def __str__(self) -> str:
        if self.cause:
            return refusal_text(self.cause)
        return f"trains, but the last {self.merges} merges lack its work"


class Arrivals:
    def __init__(self, contact: Contact, rotation: int) -> None:
        self._contact = contact
        self._rotation = rotation
        self._waits: dict[PeerId, _Wait] = {}
        """Each merge forgets the members that have gone, which bounds the table."""
        self._reported: set[PeerId] = set()

    def is_missing(self, peer: PeerId) -> bool:
        return peer in self._waits and self._waits[peer].is_missing

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        """This node's own heartbeats count too."""
        if beat.state == UNWRITABLE and not self.is_missing(author):
            self._waits = {peer: wait for peer, wait in self._waits.items() if self._heartbeat_of(peer)}
            self._wait_of(author).cause = "disk"
            self._report()

    def merged(self, record: MergeRecord, lapses: Mapping[PeerId, Lapse], apart: Collection[PeerId]) -> None:
        """Count an adopted merge. The members that are ``apart`` merge their work on another branch."""
        if not record.contributors:
            return
        rejected = rejected_by(record.review.verdicts) if record.review else ()
        arrived = {each.peer for at, each in enumerate(record.contributors) if at not in rejected}
        absent = set(self._contact.swarm.alive()).difference(arrived, apart)
        self._waits = {peer: wait for peer, wait in self._waits.items() if peer in absent}
        for peer in absent:
            self._count_miss(peer, lapses.get(peer) if peer in record.absent else None)
        self._report()

    def _count_miss(self, peer: PeerId, lapse: Lapse | None) -> None:
        beat, wait = self._heartbeat_of(peer), self._wait_of(peer)
        wait.cause = wait.cause or (lapse.code if lapse else "")
        if beat and beat.steps_per_s:
            wait.merges += 1
            has_waited = trio.current_time() > wait.since_s + self._patience_s(beat)
            wait.is_overdue |= has_waited and wait.merges >= MISSED_ROTATIONS * self._rotation
        elif not (lapse or (beat and has_failed(beat))):
            del self._waits[peer]  # It takes no steps, so no merge can lack them.

    def _patience_s(self, beat: Heartbeat) -> float:
        needed_s = max(beat.pace.interval_s if beat.pace else 0.0, STEPS_PER_MERGE / beat.steps_per_s)
        return max(MISSED_S_MIN, MISSED_TURNS * SLOW_FACTOR * self._rotation * needed_s)

    def _wait_of(self, peer: PeerId) -> _Wait:
        return self._waits.setdefault(peer, _Wait(trio.current_time()))

    def _heartbeat_of(self, peer: PeerId) -> Heartbeat | None:
        return self._contact.registers.body_of(peer, "heartbeat", Heartbeat)

    @property
    def problem(self) -> str:
        return self._describe(self._missing_others())

    def _missing_others(self) -> set[PeerId]:
        """Newcomers without a vote are left out, because the users of a public run cannot help strangers."""
        members = self._contact.members
        return {
            peer
            for peer in filter(self.is_missing, self._waits)
            if members.state(peer, trio.current_time()) == "alive" and members.is_established(peer)
        }

    def _report(self) -> None:
        missing = self._missing_others()
        if new := missing - self._reported:
            log.warning("problem", text=self._describe(new))
        self._reported = missing

    def _describe(self, peers: Collection[PeerId]) -> str:
        why = "; ".join(f"member {peer[-8:]} {self._waits[peer]}" for peer in sorted(peers)[:NAMED_MAX])
        return why and f"{why}, so the run goes on without its steps. On that machine, run: gossamer status"
