"""Connects a run's defenses to the node: its heartbeats, its status and its operator's commands."""

from functools import partial

import trio
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from gossamer.gossip.membership.messages import Heartbeat, Votes
from gossamer.gossip.merge.defense.guard import RobustGuard
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.messages import MergeRecord, Standing
from gossamer.gossip.merge.rules.standings import ACCEPTED_TO_VOTE, no_standing
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import report_changes
from gossamer.node.status import MemberStanding, NodeStatus, cannot_roll_back
from gossamer.node.weights.defense.rollback import Rollbacks
from gossamer.node.weights.merging.backstop import Backstop
from gossamer.node.weights.pacing.pauses import paused_members
from gossamer.p2p.transport import PeerId

REJECTED_WARNING = 5
"""Warn after this many consecutive merges that have rejected this node's contribution."""


class Defense:
    """The hooks of the node's defenses. A plain run has no votes, standings or rollbacks."""

    rollbacks: Rollbacks | None = None

    async def restore(self) -> None: ...
    def start(self, nursery: trio.Nursery) -> None: ...
    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None: ...
    def merged(self, record: MergeRecord) -> None: ...

    def own_votes(self) -> Votes | UnsetType:
        return UNSET

    async def vote_rollback(self, height: int | None) -> None:
        raise cannot_roll_back()

    async def free_space(self) -> bool:
        return False

    def problems(self) -> list[str]:
        return []

    def annotate(self, status: NodeStatus) -> NodeStatus:
        return status


def build_defense(node: Node[Mode], merger: Merger, backstop: Backstop) -> Defense:
    guard = merger.guard
    return RobustDefense(node, merger, guard, backstop) if isinstance(guard, RobustGuard) else Defense()


class RobustDefense(Defense):
    rollbacks: Rollbacks

    def __init__(self, node: Node[Mode], merger: Merger, guard: RobustGuard, backstop: Backstop) -> None:
        self._backstop = backstop
        self._node = node
        self._local = node.contact.local
        self._merger = merger
        self.votes = guard.votes
        self.rollbacks = Rollbacks(node, merger, guard.votes)
        self.votes.abstaining = partial(paused_members, node)
        guard.kept_results = self.rollbacks.kept.results_at
        node.contact.stewardship.on_change = self._follow_stewards
        self._own: Standing | None = None
        self._rejected_in_a_row = 0
        node.block_list.apply = self._publish_blocks
        node.contact.members.is_established = merger.attendance.is_established

    async def restore(self) -> None:
        await self.rollbacks.restore()

    def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._backstop.run)
        nursery.start_soon(self.rollbacks.run)

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        self.votes.on_heartbeat(author, beat.votes)

    def own_votes(self) -> Votes | UnsetType:
        return self.votes.own()

    async def vote_rollback(self, height: int | None) -> None:
        await self.rollbacks.vote(height)

    async def free_space(self) -> bool:
        return await self.rollbacks.kept.free_space()

    def _publish_blocks(self) -> None:
        self.votes.recount()
        self._node.publish_heartbeat()

    def _follow_stewards(self, before: Decisions) -> None:
        report_changes(self._node.contact.stewardship, before)
        self.votes.recount()
        self._node.changed.notify()

    def merged(self, record: MergeRecord) -> None:
        before, self._own = self._own, self._standings().get(self._local)
        if before is not None and self._own is not None:
            is_accepted = self._own.accepted > before.accepted
            self._rejected_in_a_row = (
                0 if is_accepted else self._rejected_in_a_row + self._own.rejected - before.rejected
            )
        self.rollbacks.kept.offer(record)

    def _standings(self) -> dict[str, Standing]:
        return {standing.peer: standing for standing in self._merger.chain.current_round.standings}

    def problems(self) -> list[str]:
        return [self._backstop.problem, self._standing_problem()]

    def _standing_problem(self) -> str:
        if self.votes.is_out(self._local):
            return (
                "a majority of the members has blocked this node, so they no longer merge with it. Ask them to run:"
                f" gossamer peers unblock {self._local}"
            )
        if self._rejected_in_a_row >= REJECTED_WARNING:
            return (
                f"the last {self._rejected_in_a_row} merges have left out this node's training, because it opposes the"
                " other members' or is far larger. Check its data, and test its device: gossamer doctor"
            )
        return ""

    def annotate(self, status: NodeStatus) -> NodeStatus:
        describe = partial(self._describe, standings=self._standings(), voters=self.votes.voters())
        rollback = self._merger.compliance.pending_rollback
        return replace(
            status,
            stewards=status.stewards
            and replace(status.stewards, rollback_to=rollback.height if rollback else None),
            peers=[replace(peer, in_merges=describe(PeerId(peer.peer))) for peer in status.peers],
            in_merges=describe(self._local),
            rollback=self.rollbacks.status(),
        )

    def _describe(
        self, peer: PeerId, standings: dict[str, Standing], voters: frozenset[PeerId]
    ) -> MemberStanding:
        standing = standings.get(peer) or no_standing(peer)
        blocks, blocks_needed = self.votes.blocks(peer, voters)
        if self._node.spec.stewards and not self.votes.has_evidence(peer):
            blocks = 0
        must_earn = self._node.spec.merge.newcomers == "earned" and peer not in voters
        return MemberStanding(
            agreement=standing.agreement / 1000,
            accepted=standing.accepted,
            rejected=standing.rejected,
            accepted_to_vote=ACCEPTED_TO_VOTE if must_earn else None,
            blocks=blocks,
            blocks_needed=blocks_needed,
            full_weight=not must_earn or peer in self._merger.proven_newcomers,
        )
