"""Render what each member has contributed to a run. These functions do no I/O."""

from __future__ import annotations

from rich.table import Table
from rich.text import Text

from gossamer.gossip.presence.names import member_label
from gossamer.node.status import Contributions, MemberContribution, NodeStatus

SHARES_SHOWN = 4


def shares_text(status: NodeStatus, contributions: Contributions) -> str:
    """Return one line of plain text with this node's share of the merges and the largest other shares."""
    members = sorted(contributions.members, key=lambda member: member.peer != status.peer)[:SHARES_SHOWN]
    shares = [f"{_label(member, status)} {member.share:.0%}" for member in members]
    more = contributions.member_count - len(members)
    others = f" (and {more:,} more)" if more else ""
    return f"{', '.join(shares)} of the training{others} in {contributions.scope}"


def contributions_table(status: NodeStatus, contributions: Contributions) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("member", no_wrap=True)
    for title in (f"{status.unit}s trained", "merges", "share"):
        table.add_column(title, justify="right", no_wrap=True)
    for member in contributions.members:
        tokens = "-" if member.tokens is None else f"{member.tokens:,}"
        table.add_row(Text(_label(member, status)), tokens, f"{member.merges:,}", f"{member.share:.1%}")
    if more := contributions.member_count - len(contributions.members):
        table.add_row(f"and {more:,} more")
    return table


def _label(member: MemberContribution, status: NodeStatus) -> str:
    return "this node" if member.peer == status.peer else member_label(member.peer, member.name)
