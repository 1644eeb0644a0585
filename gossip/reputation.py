"""Peer reputation: scores, bans and counts of offences by reason.

Each offence costs points, which are gradually restored. A peer whose score reaches 0 is banned for ``BAN_S``.
Offences that only a broken or hostile program commits are expensive; those that an honest peer can commit on
a slow link or during a restart are cheap. While the node is paused, all peers are blocked, but none is
penalized.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

import structlog
import trio

from gossamer.common.errors import CallRefused
from gossamer.gossip.messages import BLOCKED_MAX
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

SCORE_MAX = 100.0
HALF_LIFE_S = 600.0
BAN_S = 600.0
PEERS_MAX = 4096
"""The most peers that are tracked. Beyond this, those with the best scores are forgotten first."""
REASON_CHARS_MAX = 200

OF_VALUES = frozenset({"non-finite", "norm", "variance", "opposed"})
"""The offences that an honest member commits too if its training diverges."""

COSTS: Mapping[str, float] = MappingProxyType(
    {
        "hash": 50.0,  # bytes that do not match their hash
        "signature": 34.0,  # a register or record with an invalid signature
        "malformed": 25.0,  # a frame that no version of the protocol sends
        "equivocation": 100.0,  # two signed statements that contradict each other
        "non-finite": 34.0,  # weights with NaN or infinity in them
        "shape": 34.0,  # a fragment of the wrong size
        "norm": 10.0,  # weights whose norm is far from ours
        "variance": 10.0,
        "late": 0.0,  # more training since the last merge than one contribution may contain
        "opposed": 10.0,  # weights or differences that point away from those of all other members
        "unusual": 0.0,  # one outlier among frequent merges, which may be chance
        "false-evidence": 34.0,  # an accusation of a wrong sum that turned out to be right
        "oversized": 25.0,
        "clock-fell": 34.0,  # an invalid probe batch, which no honest peer forwards
        "flood": 34.0,
        "false-snapshot": 34.0,  # a snapshot whose state does not follow from its probes
        "openings": 2.0,  # probe logs that no honest author would open
        "replay": 1.0,  # batches that we had already reported as held
        "wrong-run": 1.0,  # the peer is in another run, probably by mistake
        "version": 1.0,
        "refused": 1.0,
        "banned": 0.0,  # the peer has banned us
        "full": 0.0,  # the swarm has no room for us
        "resting": 0.0,  # the peer is paused and will resume by itself
        "stall": 4.0,  # promised bytes arrived too slowly
        "broken": 1.0,  # a stream that ended early
        "not-held": 0.0,  # the peer lacks a blob; it may never have offered it
        "not-served": 0.0,  # announced batches were not sent; an honest peer may have just dropped them
        "other-state": 0.0,  # different weights for the same probes; either side may be at fault
        "unvouched": 0.0,  # the peer relies on a snapshot that no known member voted for
        "unknown-kind": 0.0,  # registers of a newer release; only counted
        "table-full": 0.0,
    }
)
DEFAULT_COST = 5.0
MISHAP_COST = 4.0
"""Offences up to this cost happen to honest peers too, and are not listed against them."""
ROUTINE = frozenset({"not-held"})
"""Logged only at debug level: a newcomer that asks for a merge just as it is replaced gets this from everyone."""
NOT_ALLOWED = "not on this node's allow-list"

log = structlog.get_logger()


@dataclass(slots=True)
class _PeerScore:
    lost_points: float = 0.0
    updated_s: float = 0.0
    banned_until_s: float = 0.0
    last_problem: str = ""
    offences: Counter[str] = field(default_factory=Counter)


class PeerReputation:
    """Tracks the scores of offending peers. If ``allowed`` is not empty, every peer not in it counts as banned."""

    def __init__(self, allowed: Collection[PeerId] = ()) -> None:
        self._allowed = frozenset(allowed)
        self._scores: dict[PeerId, _PeerScore] = {}
        self._expelled: Mapping[PeerId, str] = {}
        self._on_ban: list[Callable[[PeerId, str], None]] = []
        self.block_list: dict[PeerId, str] = {}
        """The peers that this node blocks, with the reasons. They are banned only once they are passed to ``expel``."""
        self.block_list_changed = ChangeNotifier()
        self.refusals: Counter[str] = Counter()
        """Offences since startup by reason, summed over all peers."""
        self.excuses_values: Callable[[], bool] = lambda: False
        """Returns whether the run's own learning rate would explain implausible weights."""
        self.pause_reason = ""
        """The user-facing reason why this node is paused, or empty if it is not."""

    def on_ban(self, callback: Callable[[PeerId, str], None]) -> None:
        """Register ``callback(peer, problem)`` to be called when a peer is banned. It must not block."""
        self._on_ban.append(callback)

    def block(self, peer: PeerId, reason: str) -> bool:
        """Add ``peer`` to the block list. Return False if the list is full."""
        if peer not in self.block_list and len(self.block_list) >= BLOCKED_MAX:
            return False
        self.block_list.setdefault(peer, reason)
        self.block_list_changed.notify()
        return True

    def unblock(self, peer: PeerId) -> None:
        """Remove ``peer`` from the block list, and forget its offences."""
        self.block_list.pop(peer, None)
        self._scores.pop(peer, None)
        self.block_list_changed.notify()

    def expel(self, reasons: Mapping[PeerId, str]) -> None:
        """Ban exactly these peers, besides those with too low a score, until the next call."""
        added, self._expelled = reasons.keys() - self._expelled.keys(), dict(reasons)
        for peer in sorted(added):
            log.warning("blocked", peer=peer, problem=reasons[peer])
            for callback in self._on_ban:
                callback(peer, reasons[peer])

    def is_expelled(self, peer: PeerId) -> bool:
        return peer in self._expelled

    def penalize(self, peer: PeerId, reason: str, detail: str = "") -> None:
        """Record an offence, reduce the peer's score, and ban the peer if the score reaches 0.

        While the peer is banned, ``reason`` and ``detail`` are sent to it in refusals.
        """
        self.refusals[reason] += 1
        if reason in OF_VALUES and self.excuses_values():
            return
        entry = self.entry_for(peer)
        entry.lost_points += (cost := COSTS.get(reason, DEFAULT_COST))
        if cost > MISHAP_COST:
            entry.offences[reason] += 1
        entry.last_problem = f"{reason}: {detail}"[:REASON_CHARS_MAX] if detail else reason
        report = log.debug if reason in ROUTINE else log.info
        report("refused", peer=peer, reason=reason, detail=detail[:REASON_CHARS_MAX])
        if entry.lost_points >= SCORE_MAX and not self.is_banned(peer):
            entry.banned_until_s = entry.updated_s + BAN_S
            log.warning("banned", peer=peer, seconds=BAN_S, problem=entry.last_problem)
            for callback in self._on_ban:
                callback(peer, entry.last_problem)

    def is_blocked(self, peer: PeerId) -> bool:
        """Return whether traffic with ``peer`` is blocked, because it is banned or this node is paused."""
        return bool(self.pause_reason) or self.is_banned(peer)

    def check_not_blocked(self, peer: PeerId) -> None:
        """Raise CallRefused if ``peer`` is blocked. The reason is sent to the peer."""
        if self.is_expelled(peer):
            raise CallRefused("banned", self.last_problem(peer))
        if self.is_banned(peer):
            raise CallRefused("banned", f"for a while: {self.last_problem(peer)}")
        if self.pause_reason:
            raise CallRefused("resting", "it has paused its network traffic and will resume by itself")

    def is_banned(self, peer: PeerId) -> bool:
        if not self._allows(peer) or peer in self._expelled:
            return True
        entry = self._scores.get(peer)
        return entry is not None and trio.current_time() < entry.banned_until_s

    def _allows(self, peer: PeerId) -> bool:
        return not self._allowed or peer in self._allowed

    def score(self, peer: PeerId) -> float:
        """Return the peer's score, from 0 (banned or about to be) to 100 (no offences)."""
        if peer not in self._scores:
            return SCORE_MAX
        return max(0.0, SCORE_MAX - self._decay(self._scores[peer]).lost_points)

    def last_problem(self, peer: PeerId) -> str:
        if not self._allows(peer):
            return NOT_ALLOWED
        if peer in self._expelled:
            return self._expelled[peer]
        entry = self._scores.get(peer)
        return entry.last_problem if entry is not None else ""

    def offences(self, peer: PeerId) -> dict[str, int]:
        return dict(self._scores[peer].offences) if peer in self._scores else {}

    def __len__(self) -> int:
        return len(self._scores)

    def entry_for(self, peer: PeerId) -> _PeerScore:
        if peer not in self._scores:
            if len(self._scores) >= PEERS_MAX:
                del self._scores[max(self._scores, key=self.score)]
            self._scores[peer] = _PeerScore(updated_s=trio.current_time())
        return self._decay(self._scores[peer])

    def _decay(self, entry: _PeerScore) -> _PeerScore:
        now_s = trio.current_time()
        if entry.updated_s < entry.banned_until_s <= now_s:
            # The ban has ended, so the peer returns with half the full score.
            entry.lost_points = SCORE_MAX / 2
            entry.updated_s = entry.banned_until_s
        if now_s >= entry.banned_until_s:
            entry.lost_points *= 0.5 ** ((now_s - entry.updated_s) / HALF_LIFE_S)
            entry.updated_s = now_s
        return entry
