"""Commands for dealing with a faulty member: see what is held against it, block it, and undo its harm."""

from typing import Annotated

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from gossamer.cli.common import CommandContext, command
from gossamer.cli.views.contributions import contributions_table
from gossamer.cli.views.moderation import (
    block_text,
    blocks_of,
    held_against_lines,
    newcomer_lines,
    rollback_text,
)
from gossamer.cli.views.status import machines_table, peers_table
from gossamer.common.errors import GossamerError
from gossamer.gossip.presence.names import member_label
from gossamer.node.status import NodeStatus, cannot_roll_back

SUFFIX_CHARS_MIN = 4

peers_app = typer.Typer()

Peer = Annotated[
    str, typer.Argument(metavar="PEER", help="A member's peer id, the end of it, or its display name.")
]


@command(peers_app, is_default=True)
def peers(common: CommandContext) -> None:
    """List the members with their progress, device, speed, version and contributions, and what is held against them."""
    current = _status(common)
    table = peers_table(current.peers, current.newcomers, steps_total=current.steps_total)
    contributions = current.contributions
    has_former = contributions is not None and contributions.member_count > 1
    empty = "no other members are online" if has_former else "no other members are known yet"
    parts: list[RenderableType] = [table if table.row_count else empty]
    if any(peer.version for peer in current.peers):
        parts += ["", "machines, by their own reports:", machines_table(current)]
    if lines := newcomer_lines(current):
        parts += ["", "new or returning members, without a vote so far:", *map(Text, lines)]
    if lines := held_against_lines(current):
        parts += ["", "held against members:", *map(Text, lines)]
    if contributions is not None:
        parts += ["", f"contributions to {contributions.scope}:", contributions_table(current, contributions)]
    common.print(current.peers, Group(*parts))


@command(peers_app, "block")
def block(common: CommandContext, peer: Peer) -> None:
    """Block a peer, also after a restart.

    In a run with stewards, only they can, and each decides alone. Otherwise the peer is out of the merges once a
    majority of the other members block it. In a run without merge.robust, there is no vote, and this node disconnects
    from the peer at once.
    """
    _set_blocked(common, peer, blocked=True)


@command(peers_app, "unblock")
def unblock(common: CommandContext, peer: Peer) -> None:
    """Stop blocking a peer, and forget its offenses."""
    _set_blocked(common, peer, blocked=False)


@command(peers_app, "appoint")
def appoint(common: CommandContext, peer: Peer) -> None:
    """Make a peer a steward of a public run, like you. This cannot be undone.

    A steward can end the run, roll it back, block members and appoint further stewards.
    """
    from gossamer.node.daemon.control.socket import AppointSteward

    found = find_peer(_status(common), peer)
    common.request("appoint", AppointSteward(peer=found))
    after = _status(common)
    common.print(after.stewards, Text(f"{found} is a steward of the run"))


def _set_blocked(common: CommandContext, name: str, *, blocked: bool) -> None:
    from gossamer.node.daemon.control.socket import Block

    peer = find_peer(_status(common), name)
    common.request("block", Block(peer=peer, blocked=blocked))
    after = _status(common)
    is_out = next((each.state == "banned" for each in after.peers if each.peer == peer), None)
    answer = {"peer": peer, "blocked": peer in blocks_of(after), "is_out": is_out}
    common.print(answer, Text(common.target.adapt(block_text(after, peer))))


def find_peer(status: NodeStatus, name: str) -> str:
    """Return the id of the peer that the user means. Raises GossamerError unless there is exactly one."""
    from gossamer.p2p.identity.keys import is_peer_id

    if is_peer_id(name):
        return name
    names = dict.fromkeys(blocks_of(status), "") | {each.peer: each.name for each in status.newcomers}
    names |= {each.peer: each.name for each in status.peers}
    suffix = name.lstrip("….")
    matches = [
        peer
        for peer, shown in names.items()
        if (shown and name == shown)
        or name == member_label(peer, shown)
        or (len(suffix) >= SUFFIX_CHARS_MIN and peer.endswith(suffix))
    ]
    if len(matches) != 1:
        raise GossamerError(
            f"{len(matches)} members match {name!r}" if matches else f"no known member matches {name!r}",
            why=", ".join(matches),
            fix="give the end of its peer id, as listed by: gossamer peers",
        )
    return matches[0]


def rollback(
    common: CommandContext,
    height: Annotated[
        int | None, typer.Argument(metavar="MERGE", min=1, help="The number of the merge to return to.")
    ] = None,
    cancel: Annotated[bool, typer.Option("--cancel", help="Withdraw this node's vote or decision.")] = False,
) -> None:
    """Return the whole swarm to an earlier merge, or list the merges that are kept.

    Once a majority votes for the same merge, all members drop their progress and continue from its weights. In a run
    with stewards, only they can, and each decides alone.
    """
    from gossamer.node.daemon.control.socket import Rollback

    if cancel and height is not None:
        raise typer.BadParameter("give either a merge or --cancel")
    if cancel or height is not None:
        common.request("rollback", Rollback(height=height))
    current = _status(common)
    if current.records:
        raise GossamerError("one-byte mode has no merges to return to", fix="start a new run")
    if current.rollback is None:
        raise cannot_roll_back()
    common.print(current.rollback, Text(common.target.adapt(rollback_text(current, current.rollback))))


def _status(common: CommandContext) -> NodeStatus:
    status: NodeStatus = common.request("status", result_type=NodeStatus)
    return status
