"""How members that take no steps affect the pace. No member waits for them, although paused ones vote and adopt."""

import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import BEHIND, STUCK, is_paused
from gossamer.node.estimates.time_remaining import Heartbeats
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.p2p.transport import PeerId


def paused_members(node: Node[Mode]) -> frozenset[PeerId]:
    """Return the live members that are paused, which may include this node."""
    members = node.contact.members.members(trio.current_time())
    paused = {member.peer for member in members if member.state == "alive" and is_paused(member.heartbeat)}
    return frozenset(paused | {node.contact.local} if node.is_resting else paused)


def is_behind(node: Node[Mode], peer: PeerId) -> bool:
    beat = node.heartbeat_of(peer)
    return beat is not None and beat.state == BEHIND


def count_merging(node: Node[Mode]) -> int:
    """Return the number of live members, without those that are catching up.

    A member that serves them alone counts as one of two, because it must send them every update.
    """
    alive = node.contact.swarm.alive()
    return max(min(2, len(alive)), sum(not is_behind(node, peer) for peer in alive))


def are_all_voters_idle(node: Node[Mode]) -> bool:
    """Return whether every live voter is paused or cannot merge.

    The newcomers' progress then counts. Otherwise no merge would come due, and they could never earn a vote.
    """
    members = node.contact.members
    is_voter = members.is_established(node.contact.local)
    if is_voter and not node.is_resting:
        return False
    others = members.latest_heartbeats(trio.current_time())
    is_any_training = any(_can_merge(beat) and not is_paused(beat) for _, beat, _ in others)
    return (is_voter or bool(others)) and not is_any_training


def counted_heartbeats(node: Node[Mode]) -> Heartbeats:
    """Return the other live members whose progress counts, with their latest heartbeats and the ages of those."""
    members, now_s = node.contact.members, trio.current_time()
    if not are_all_voters_idle(node):
        return [each for each in members.latest_heartbeats(now_s) if _can_merge(each[1])]
    return [
        (each.peer, each.heartbeat, each.unheard_s)
        for each in members.members(now_s)
        if each.state == "alive" and _can_merge(each.heartbeat)
    ]


def _can_merge(beat: Heartbeat) -> bool:
    return beat.state not in (STUCK, BEHIND)
