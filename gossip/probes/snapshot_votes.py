"""Counts the votes for probe snapshots, and decides which certified snapshot to rely on.

Votes are signed registers (``gossip.membership.register_table``). Certificates are passed in as bytes, and
only their signed contents are trusted.

Identities are free. To resist Sybils, a third of the live members that hold probes must also have voted for a
snapshot or rely on it, so two keys certify nothing in a swarm of more than six. A node that knows no such
member has to take the votes at face value.

After a network partition, nodes switch to the snapshot with the most probes among those that a third of all
members support. A smaller side switches to the snapshot that two thirds support.
"""

import math
from collections.abc import Callable, Collection, Iterator

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.membership.messages import Certificate, ProbeSnapshot, SnapshotVote
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.transport import PeerId

OUTVOTED_S = 60.0
"""How long two thirds must rely on an earlier snapshot before this node switches back. They may only be lagging."""
READ_AGAIN_S = 20.0
"""Delay before rereading a certificate that was not better or had unknown voters. Both can change."""
CERTIFICATE_BYTES_MAX = 1 << 20
CANDIDATES_MAX = 64
REMEMBERED_MAX = 4096
"""Limit on the cached certificates, and on the cached refused snapshots."""


class SnapshotVotes:
    """One node's view of the snapshot votes. ``probe_holders()`` returns the live members that hold probes."""

    def __init__(
        self,
        *,
        local: PeerId,
        registers: RegisterTable,
        reputation: PeerReputation,
        alive: Callable[[], Collection[PeerId]],
        probe_holders: Callable[[], Collection[PeerId]],
        votes_needed: int,
    ) -> None:
        self._local = local
        self._registers = registers
        self._reputation = reputation
        self._alive = alive
        self._probe_holders = probe_holders
        self._votes_needed = votes_needed
        self._refused: set[ProbeSnapshot] = set()
        """Snapshots that are malformed or could not be reproduced here."""
        self._candidates: dict[ProbeSnapshot, dict[PeerId, bytes]] = {}
        """Certified snapshots that this node does not rely on yet, with their votes."""
        self._relied_on: dict[BlobRef, ProbeSnapshot] = {}
        """The snapshot of each certificate that was read."""
        self._outvoted: dict[ProbeSnapshot, float] = {}
        """Snapshots that two thirds of the members rely on and this node does not, and since when."""
        self._reread_at_s: dict[BlobRef, float] = {}
        self.ours: ProbeSnapshot | None = None
        """The snapshot that this node relies on."""

    def latest_votes(self) -> list[tuple[SnapshotVote, PeerId]]:
        """Return the latest vote of every peer that is not banned, including this node."""
        votes = []
        for peer in self._registers.authors():
            vote = self._registers.body_of(peer, "snapshot", SnapshotVote)
            if vote is not None and not self._reputation.is_banned(peer):
                votes.append((vote, peer))
        return votes

    @property
    def offered(self) -> bool:
        """True if a member advertises a certified snapshot, or enough members vote for one."""
        certified = any(vote.certificate is not None for vote, _ in self.latest_votes())
        return certified or any(len(voters) >= self._votes_needed for voters in self._voters().values())

    def _voters(self) -> dict[ProbeSnapshot, list[PeerId]]:
        voters: dict[ProbeSnapshot, list[PeerId]] = {}
        for vote, peer in self.latest_votes():
            voters.setdefault(vote.snapshot, []).append(peer)
        return voters

    def to_consider(self) -> Iterator[tuple[ProbeSnapshot, PeerId]]:
        """Lazily yield the snapshots that other members voted for and this node has not refused, with their voters."""
        members = set(self._probe_holders()) - {self._local}
        for vote, peer in self.latest_votes():
            if peer in members and vote.snapshot not in self._refused:
                yield vote.snapshot, peer

    def proposed(self) -> set[ProbeSnapshot]:
        """Return every snapshot that has a vote and was not refused."""
        return {vote.snapshot for vote, _ in self.latest_votes()} - self._refused

    def holders(self, snapshot: ProbeSnapshot) -> list[PeerId]:
        """Return the live peers that may hold ``snapshot``: its voters, and those that rely on any snapshot."""
        alive = self._alive()
        return [
            peer
            for vote, peer in self.latest_votes()
            if peer in alive and (vote.snapshot == snapshot or vote.certificate is not None)
        ]

    def count(self) -> None:
        relying = self._relying()
        for snapshot, voters in self._voters().items():
            packed = ((peer, self._registers.packed(peer, "snapshot")) for peer in voters)
            votes = {peer: register for peer, register in packed if register is not None}
            self._add(snapshot, votes, relying.get(snapshot, set()))

    def _add(self, snapshot: ProbeSnapshot, votes: dict[PeerId, bytes], relying: set[PeerId]) -> bool:
        """Combine ``votes`` with the known ones, and return whether they certify ``snapshot``."""
        votes = {**self._candidates.get(snapshot, {}), **votes}
        if not self._enough(votes, relying):
            return False
        self._candidates[snapshot] = votes
        if len(self._candidates) > CANDIDATES_MAX:
            del self._candidates[min(self._candidates, key=_order)]
        return True

    def _enough(self, voters: Collection[PeerId], relying: set[PeerId]) -> bool:
        """Return whether ``voters``, with the members ``relying`` on the snapshot, are enough to certify it."""
        voters = {peer for peer in voters if not self._reputation.is_banned(peer)}
        members = set(self._probe_holders())
        is_alone = members <= {self._local}
        supporters = members & (voters | relying)
        return len(voters) >= self._votes_needed and (is_alone or 3 * len(supporters) >= len(members))

    def _relying(self) -> dict[ProbeSnapshot, set[PeerId]]:
        """Return, for each snapshot, the members that report relying on it."""
        relying: dict[ProbeSnapshot, set[PeerId]] = {}
        for vote, peer in self.latest_votes():
            if vote.certificate in self._relied_on:
                relying.setdefault(self._relied_on[vote.certificate], set()).add(peer)
        return relying

    def note_majorities(self, now_s: float) -> None:
        """Track the snapshots that two thirds of the members rely on and this node does not."""
        members = set(self._probe_holders())
        majorities = {
            snapshot
            for snapshot, relying in self._relying().items()
            if snapshot != self.ours and 3 * len(members & relying) > 2 * len(members)
        }
        self._outvoted = {snapshot: self._outvoted.get(snapshot, now_s) for snapshot in majorities}

    def unread(self, now_s: float) -> Iterator[tuple[BlobRef, PeerId]]:
        """Yield each certificate that should be fetched, and the peer that advertises it.

        Certificates preserve the votes of members that have since voted for a later snapshot or left.
        """
        alive = self._alive()
        for vote, peer in self.latest_votes():
            ref = vote.certificate
            if ref is None or ref.size > CERTIFICATE_BYTES_MAX or now_s < self._reread_at_s.get(ref, 0.0):
                continue
            if peer in alive:
                yield ref, peer

    def read(self, ref: BlobRef, peer: PeerId, data: bytes, now_s: float) -> None:
        """Count the votes in ``data``, the certificate ``ref``. If it is invalid, ``peer`` is reported."""
        if len(self._reread_at_s) >= REMEMBERED_MAX:
            self._reread_at_s.clear()
            self._relied_on.clear()
        self._reread_at_s[ref] = math.inf
        try:
            certificate = decode(data, Certificate, bytes_max=CERTIFICATE_BYTES_MAX)
        except MalformedMessage as error:
            self._reputation.penalize(peer, "malformed", error.what)
            return
        certified = self._certified_by(certificate)
        if certified is None:
            self._reputation.penalize(peer, "false-snapshot", "an invalid certificate")
            return
        self._relied_on[ref] = certified[0]
        if not self.is_better(certified[0], now_s):
            self._reread_at_s[ref] = now_s + READ_AGAIN_S
        elif not self._add(*certified, self._relying().get(certified[0], set())):
            self._reread_at_s[ref] = now_s + READ_AGAIN_S
            self._reputation.penalize(peer, "unvouched", "a snapshot with too few votes from known members")

    def _certified_by(self, certificate: Certificate) -> tuple[ProbeSnapshot, dict[PeerId, bytes]] | None:
        """Return the snapshot and its votes if enough distinct members validly voted for it, and otherwise None."""
        votes: dict[PeerId, bytes] = {}
        snapshots = set()
        for packed in certificate.votes:
            vote = self._registers.verified(packed, SnapshotVote)
            if vote is None:
                return None
            votes[vote[0]] = packed
            snapshots.add(vote[1].snapshot)
        if len(snapshots) != 1 or len(votes) < self._votes_needed:
            return None
        return snapshots.pop(), votes

    def is_better(self, snapshot: ProbeSnapshot, now_s: float) -> bool:
        """Return whether this node should switch to ``snapshot`` once it is certified."""
        if snapshot in self._refused:
            return False
        if self.ours is None or _order(snapshot) > _order(self.ours):
            return True
        return now_s - self._outvoted.get(snapshot, math.inf) > OUTVOTED_S

    def best(self, now_s: float) -> tuple[ProbeSnapshot, dict[PeerId, bytes]] | None:
        """Return the certified snapshot to switch to and its votes, if any. Obsolete candidates are dropped."""
        self._candidates = {
            snapshot: votes for snapshot, votes in self._candidates.items() if self.is_better(snapshot, now_s)
        }
        if not self._candidates:
            return None
        return max(self._candidates.items(), key=lambda item: _order(item[0]))

    def refuse(self, snapshot: ProbeSnapshot) -> None:
        if len(self._refused) >= REMEMBERED_MAX:
            self._refused.clear()
        self._refused.add(snapshot)


def _order(snapshot: ProbeSnapshot) -> tuple[int, bytes]:
    """Return the sort key of a snapshot. All members prefer the greater of two certified snapshots."""
    return snapshot.probes, encode(snapshot)
