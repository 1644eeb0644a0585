"""Render what each member has contributed to a run. These functions do no I/O."""

from rich.table import Table
from rich.text import Text

from gossamer.node.description.texts import contributor_label
from gossamer.node.status import Contributions, NodeStatus


def contributions_table(status: NodeStatus, contributions: Contributions) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("member", no_wrap=True)
    for title in (f"{status.unit}s trained", "merges", "share"):
        table.add_column(title, justify="right", no_wrap=True)
    for member in contributions.members:
        tokens = "-" if member.tokens is None else f"{member.tokens:,}"
        table.add_row(
            Text(contributor_label(member, status)), tokens, f"{member.merges:,}", f"{member.share:.1%}"
        )
    if more := contributions.member_count - len(contributions.members):
        table.add_row(f"and {more:,} more")
    return table
