"""``gossamer log``: show and verify a node's probe logs in one-byte mode."""

import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, command
from gossamer.cli.inputs.run_ids import RunningRun, check_is_current
from gossamer.cli.views.status import logs_table
from gossamer.common.errors import GossamerError
from gossamer.common.system import shell
from gossamer.node.status import LogStatus, LogVerification

WORK_TIMEOUT_S = 600.0
"""Timeout for evaluating, sampling and exporting, which first have to wait for the weights."""
log_app = typer.Typer(help="Show or verify the probe logs of a run in one-byte mode.", no_args_is_help=True)


class RecordsDiffer(GossamerError):
    """The weights of a node in one-byte mode do not match its probe logs."""


class RecordsDamaged(GossamerError):
    """Probe log files on disk differ from what the node wrote."""


@command(log_app, "show")
def log_show(common: CommandContext, run: RunningRun = None) -> None:
    """List this node's probe logs with their authors, probe counts and last batches."""
    check_is_current(common.home, run)
    logs = common.request("logs", result_type=list[LogStatus])
    common.print(logs, logs_table(logs) if logs else "no probes yet")


@command(log_app, "verify")
def log_verify(common: CommandContext, run: RunningRun = None) -> None:
    """Recheck the signatures and rules of all probe logs, and verify that the weights match them exactly."""
    from gossamer.node.daemon.control.socket import VerifyLogs

    check_is_current(common.home, run)
    result = common.request(
        "verify_logs", VerifyLogs(), result_type=LogVerification, timeout_s=WORK_TIMEOUT_S
    )
    origin = f"the snapshot of {result.settled:,} probes" if result.settled else "the base weights"
    common.print(
        result,
        f"batches  {result.batches:,} verified, {result.records:,} probes\n"
        f"state    {result.state}\n"
        f"counts   {'match' if result.counts_alike else '[bold red]DO NOT MATCH[/]'} the logs\n"
        f"weights  undoing the probes {'gives' if result.comes_back else '[bold red]DOES NOT GIVE[/]'} {origin}\n"
        f"files    {', '.join(f'[bold red]{escape(path)}[/]' for path in result.damaged) or 'all'}"
        f" {'damaged' if result.damaged else 'intact'}",
    )
    if not (result.counts_alike and result.comes_back):
        from gossamer.node.state.checkpoints import FOLDER

        checkpoints = common.home.run_folder(common.home.last_run()) / FOLDER
        raise RecordsDiffer(
            "the weights do not match the probe logs",
            why="this machine's memory or disk has corrupted them, or this is a bug",
            fix=[
                "stop the node: gossamer stop",
                "then, once it has exited, replay the logs: "
                + shell.in_order(shell.remove_folder(checkpoints), "gossamer run"),
            ],
        )
    if result.damaged:
        raise RecordsDamaged(
            f"{len(result.damaged)} of this node's probe log files are damaged",
            why="a failing disk or another program changed them; the logs in memory are valid",
            fix="check the disk; after a restart, the node fetches the missing probes from its peers",
        )
