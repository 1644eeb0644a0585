"""Text about what is held against members, and about votes to block a member or to roll back."""

from gossamer.common.formatting import pluralize
from gossamer.gossip.presence.names import member_label
from gossamer.node.description.texts import one_line
from gossamer.node.status import MemberStanding, NodeStatus, RollbackStatus


def blocks_of(status: NodeStatus) -> dict[str, str]:
    """Return the peers that this node or a steward blocks, with the reasons."""
    return status.blocked | dict.fromkeys(
        status.stewards.blocked if status.stewards else (), "blocked by a steward"
    )


def held_against_lines(status: NodeStatus) -> list[str]:
    """Return a line for each member, including this node, against which something is held."""
    blocks = blocks_of(status)
    entries = {"this node": [blocks.pop(status.peer, ""), *_standing_items(status.in_merges)]}
    for peer in status.peers:
        offences = ", ".join(f"{reason} ({count})" for reason, count in sorted(peer.offences.items()))
        entries[member_label(peer.peer, peer.name)] = [
            blocks.get(peer.peer, ""),
            *_standing_items(peer.in_merges),
            offences and f"refused here for {offences}",
        ]
    listed = {peer.peer for peer in status.peers}
    entries |= {peer: [reason] for peer, reason in blocks.items() if peer not in listed}
    return [
        f"  {one_line(label)}: {'; '.join(filter(None, items))}"
        for label, items in entries.items()
        if any(items)
    ]


def _standing_items(standing: MemberStanding | None) -> list[str]:
    if standing is None:
        return []
    items = []
    if standing.blocks:
        items.append(_blocks_text(standing))
    if standing.rejected:
        total = standing.accepted + standing.rejected
        items.append(
            f"{standing.rejected:,} of {total:,} contributions left out (agreement {standing.agreement:+.2f})"
        )
    return items


def newcomer_lines(status: NodeStatus) -> list[str]:
    """Return a line for each member that is earning its vote, which is nothing to hold against it."""
    standings = {member_label(peer.peer, peer.name): peer.in_merges for peer in status.peers}
    lines = []
    for label, each in ({"this node": status.in_merges} | standings).items():
        if each and (needed := each.accepted_to_vote):
            state = f"{each.accepted} of {needed} contributions accepted"
            state = state if each.accepted < needed else "has earned a vote, and waits for its turn"
            lines.append(f"  {one_line(label)}: {'full' if each.full_weight else 'reduced'} weight; {state}")
    return lines


def _blocks_text(standing: MemberStanding) -> str:
    blockers = f"blocked by {pluralize(standing.blocks, 'member')}"
    if standing.blocks >= standing.blocks_needed:
        return f"{blockers}, so it is out of the merges"
    return f"{blockers}; it takes {standing.blocks_needed} to put it out of the merges"


def block_text(status: NodeStatus, peer: str) -> str:
    """Return the effect of blocking or unblocking ``peer``."""
    member = next((each for each in status.peers if each.peer == peer), None)
    label, standing = member_label(peer, member.name if member else ""), member and member.in_merges
    if status.stewards is not None:
        return f"{label} is {'' if peer in status.stewards.blocked else 'not '}blocked from the run"
    if peer not in status.blocked:
        rest = f". It is still {_blocks_text(standing)}" if standing and standing.blocks else ""
        return f"this node does not block {label}{rest}"
    if status.in_merges is None:
        return f"blocked {label}: this node refuses its connections. The other members decide for themselves"
    if standing and standing.blocks >= standing.blocks_needed:
        return f"{label} is now {_blocks_text(standing)}"
    count = f" It is {_blocks_text(standing)}." if standing else ""
    others = f"Ask the other members to vote too; there: gossamer peers block {peer}"
    return f"this node votes to block {label}.{count}\n{others}"


def rollback_text(status: NodeStatus, rollback: RollbackStatus) -> str:
    losses = {point.height: point.loss for point in status.curve.points} if status.curve else {}
    lines = []
    for merge in rollback.merges:
        facts = [
            "not kept on this node" if merge.step is None else f"step {merge.step:,}",
            f"held-out loss {losses[merge.height]:.3f}" if merge.height in losses else "",
            f"{len(merge.voters)} of {pluralize(rollback.votes_needed, 'vote')} needed"
            if merge.voters
            else "",
            f"{pluralize(len(merge.repair_voters), 'vote')} for a repair" if merge.repair_voters else "",
        ]
        lines.append(f"merge {merge.height:<6} {', '.join(filter(None, facts))}")
    if rollback.last_height:
        lines.append(f"the last rollback was merge {rollback.last_height}")
    if rollback.repairs:
        repairs = pluralize(rollback.repairs, "repair")
        lines.append(
            f"after {repairs}, the learning rate is {rollback.rate_factor:g} times that of the run spec"
        )
    return "\n".join([*lines, _rollback_advice(status, rollback)])


def _rollback_advice(status: NodeStatus, rollback: RollbackStatus) -> str:
    if status.stewards and status.stewards.rollback_to:
        return f"the swarm is returning to merge {status.stewards.rollback_to}"
    if status.stewards and rollback.merges:
        if status.is_steward:
            return "To return to one: gossamer merge rollback MERGE"
        return f"only a steward can return the run to one of them: {status.steward_labels}"
    own = next((merge for merge in rollback.merges if status.peer in merge.voters), None)
    if own is None:
        if rollback.merges:
            return "To vote for one: gossamer merge rollback MERGE"
        return "no merge is kept: there has been none, or the model is too large for the disk quota"
    if len(own.voters) >= rollback.votes_needed:
        return f"a majority agrees: the swarm is returning to merge {own.height}"
    others = f"Ask the other members to vote too; there: gossamer merge rollback {own.height}"
    return f"this node votes for merge {own.height}. {others}"
