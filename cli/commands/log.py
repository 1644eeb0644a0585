"""``gossamer log``: the records of one-byte mode that a node has, shown and verified."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

import typer
from rich.markup import escape

from gossamer.cli.common import Common, command
from gossamer.cli.views.status import logs_table
from gossamer.common.errors import GossamerError

if TYPE_CHECKING:
    from gossamer.node.home.folder import Home


WORK_TIMEOUT_S = 600.0
"""Evaluating, sampling and exporting wait for the weights and then for the work."""
log_app = typer.Typer(help="One-byte mode: the logs of records.", no_args_is_help=True)


class RecordsDiffer(GossamerError):
    """The weights of a node in one-byte mode are not what its records say."""


class RecordsDamaged(GossamerError):
    """What a node wrote of its records is not what lies on its disk."""


@command(log_app, "show")
def log_show(common: Common) -> None:
    """Every log this node holds: whose, how many records of it count, and where it ends."""
    from gossamer.node.status import LogStatus

    logs = common.ask("logs", result_type=list[LogStatus])
    common.print(logs, logs_table(logs) if logs else "no records yet")


@command(log_app, "verify")
def log_verify(common: Common) -> None:
    """Check every signature and rule again, and that the weights are exactly what the records say."""
    from gossamer.node.daemon.control.socket import VerifyLogs
    from gossamer.node.status import Verification

    found = common.ask("verify_logs", VerifyLogs(), result_type=Verification, timeout_s=WORK_TIMEOUT_S)
    origin = f"the snapshot of {found.settled:,} records" if found.settled else "the base weights"
    common.print(
        found,
        f"batches  {found.batches:,} checked again, {found.records:,} records\n"
        f"state    {found.state}\n"
        f"counting {'the same' if found.counts_alike else '[bold red]DIFFERENT[/]'} when read anew\n"
        f"weights  without these records {'are' if found.comes_back else '[bold red]ARE NOT[/]'} {origin}\n"
        f"files    {', '.join(f'[bold red]{escape(path)}[/]' for path in found.damaged) or 'all'}"
        f" {'damaged' if found.damaged else 'whole'}",
    )
    if not (found.counts_alike and found.comes_back):
        raise RecordsDiffer(
            "the weights are not what the records say",
            why="memory or disk of this machine has changed them, or this is a bug",
            fix=f"stop it: gossamer stop    and once it is gone have it replay the records:"
            f" rm -r {shlex.quote(_checkpoints(common.home))} && gossamer run",
        )
    if found.damaged:
        raise RecordsDamaged(
            f"{len(found.damaged)} of the files that this node wrote of its records are damaged",
            why="a disk that rots or somebody else changed them; what is in memory is sound",
            fix="check the disk; when the node is started again it asks its peers for what they held",
        )


def _checkpoints(home: Home) -> str:
    from gossamer.node.checkpoints import FOLDER

    return str(home.run_folder(home.last_run()) / FOLDER)
