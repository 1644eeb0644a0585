"""Commands that control or query a running node through its control socket."""

import threading
from typing import Annotated, Any

import typer
from rich.live import Live

from gossamer.cli.commands.log import WORK_TIMEOUT_S
from gossamer.cli.commands.runs import describe_stored_run
from gossamer.cli.common import CommandContext, command
from gossamer.cli.custom_runs import custom_spec, refuse_custom_run
from gossamer.cli.inputs.durations import parse_duration_s
from gossamer.cli.inputs.run_ids import check_is_current
from gossamer.cli.views.status import status_text
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.common.system import shell
from gossamer.node.daemon.process.signals import STOP_S_MAX
from gossamer.node.description.texts import finish_text
from gossamer.node.status import FinishVotes, MergePreview, MergeReport, NodeStatus, remaining_text

MERGE_TIMEOUT_S = 150.0
REFRESH_S = 2.0
HAND_OVER_WAIT_S = 120.0
"""How long a hand-over waits for a merge in progress."""
EXIT_S_MAX = 30.0
"""A stopping node needs up to eight seconds to finish a merge and notify its peers, then writes a checkpoint."""
CHECKPOINTED_PER_S_MIN = 5_000_000
"""Trained parameters that a slow disk checkpoints in a second."""
POLL_S = 0.1

merge_app = typer.Typer(
    help="Start, preview or roll back a merge, which averages the progress of all members.",
    no_args_is_help=True,
)


def status(
    common: CommandContext,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh every two seconds until Ctrl-C.")] = False,
    run: Annotated[
        str | None,
        typer.Option("--run", metavar="RUN", help="Run to show, by its name or at least 8 digits of its id."),
    ] = None,
) -> None:
    """Show the node's status.

    If no node is in the run, shows the run as it is on disk, and exits with code 4.
    """
    import trio

    from gossamer.cli.unresponsive import status_of
    from gossamer.node.daemon.control.socket import NoDaemon

    def fetch() -> NodeStatus:
        try:
            check_is_current(common.home, run)
            return trio.run(status_of, common.home)
        except NoDaemon:
            describe_stored_run(common, run)
            raise

    def render(current: NodeStatus) -> str:
        return status_text(current, common.target.adapt)

    if not watch:
        current = fetch()
        common.print(current, render(current))
        return
    pause = threading.Event()
    out = common.out()
    if common.json or not out.is_terminal:
        while True:
            current = fetch()
            common.print(current, render(current) + "\n")
            pause.wait(REFRESH_S)
    with Live(render(fetch()), console=out, screen=True, auto_refresh=False) as live:
        while True:
            live.update(render(fetch()), refresh=True)
            pause.wait(REFRESH_S)


def start(common: CommandContext) -> None:
    """Start training now instead of waiting for more members.

    Ends the wait set by --wait-for on all members that are ready.
    """
    answer: dict[str, Any] = common.request("start")
    text = f"starting with {pluralize(answer['ready'], 'member')} ready; others can still join"
    common.print(answer, text if answer["was_waiting"] else "this node is not waiting for members")


def finish(
    common: CommandContext,
    cancel: Annotated[bool, typer.Option("--cancel", help="Withdraw this node's request.")] = False,
    in_s: Annotated[
        int | None,
        typer.Option(
            "--in",
            metavar="TIME",
            parser=parse_duration_s,
            help="End after this time, such as 6h, and go through the rest of the learning rate's decay by then.",
        ),
    ] = None,
    now: Annotated[
        bool, typer.Option("--now", help="End with the next merge. Skipping the decay gives a worse model.")
    ] = False,
) -> None:
    """End the run for all members, after a short decay of the learning rate.

    The decay takes about a tenth of the time trained so far, and at most an hour. In a run with stewards, any of them
    decides alone, and can move or cancel a deadline. No deadline lengthens a run.

    Otherwise it takes effect once half of the members have asked. An agreed time can be brought forward, but not put
    off. With --now, a request lasts until its node stops.
    """
    from gossamer.gossip.membership.messages import FINISH_IN_S_MAX
    from gossamer.node.daemon.control.socket import Finish

    if cancel + now + (in_s is not None) > 1:
        raise typer.BadParameter("give only one of them", param_hint="--in, --now and --cancel")
    if in_s and in_s > FINISH_IN_S_MAX:
        raise typer.BadParameter("the limit is a year", param_hint="--in")
    request = Finish(cancel=cancel, in_s=0.0 if now else in_s)
    answer: FinishVotes = common.request("finish", request, result_type=FinishVotes)
    common.print(answer, finish_text(answer, " --now" if now else " --in TIME" if in_s else ""))
    if in_s and (current := common.request("status", result_type=NodeStatus)).ends_before(in_s):
        common.warn(f"note     a deadline cannot lengthen a run, and this one has {remaining_text(current)}")
        common.hint("next     to make it last longer: gossamer train change --for 7d")


@command(merge_app, "now")
def merge_now(common: CommandContext) -> None:
    """Merge with all live members now, and wait until the merge is committed."""
    from gossamer.node.daemon.control.socket import MergeNow

    common.err().print("merging: waiting for the other members' weights")
    with common.activity("merging"):
        report = common.request("merge_now", MergeNow(), result_type=MergeReport, timeout_s=MERGE_TIMEOUT_S)
    lines = [
        f"merged   {pluralize(len(report.contributors), 'member')} in {report.duration_s:.1f} s",
        f"record   {report.record}  (merge {report.height})",
        f"weights  {report.weights_hash}",
    ]
    if report.loss_merged is not None:
        before = (
            "" if report.loss_before is None else f", {report.loss_before:.4f} on this node before the merge"
        )
        lines.append(f"loss     {report.loss_merged:.4f} on held-out text{before}")
    common.print(report, "\n".join(lines))


@command(merge_app, "preview")
def merge_preview(
    common: CommandContext,
    bytes_max: Annotated[
        int, typer.Option("--bytes", min=1, help="Maximum bytes of held-out text to evaluate each model on.")
    ] = 1 << 16,
) -> None:
    """Estimate the loss after a merge, without changing any weights.

    Downloads every member's weights, averages them locally and evaluates the result on held-out data.
    """
    from gossamer.node.daemon.control.socket import PreviewMerge

    refuse_custom_run(common.home, "has no held-out data to preview a merge on")
    common.err().print("downloading the members' weights; nothing will be changed")
    with common.activity("averaging and measuring"):
        preview = common.request(
            "foretell_merge",
            PreviewMerge(bytes_max=bytes_max),
            result_type=MergePreview,
            timeout_s=WORK_TIMEOUT_S,
        )
    verdict = (
        "a merge would lower the loss"
        if preview.merged < preview.local
        else "the models have drifted too far apart: exchange more often between merges"
    )
    common.print(
        preview,
        f"merged   {preview.merged:.4f} on held-out text\n"
        f"local    {preview.local:.4f}, the mean of {len(preview.losses)} models\n"
        f"gain     {preview.local - preview.merged:+.4f}: {verdict}",
    )


def stop(
    common: CommandContext,
    now: Annotated[
        bool,
        typer.Option("--now", help="Exit immediately, without a checkpoint and without notifying peers."),
    ] = False,
    hand_over: Annotated[
        bool,
        typer.Option(
            "--hand-over",
            help="Stop for an upgrade: finish any merge in progress, and return once the node has exited.",
        ),
    ] = False,
) -> None:
    """Stop the node.

    The node merges its last steps, notifies its peers, writes a checkpoint and exits. A large model takes minutes.
    If its disk is full, the command fails, and the node stays up for ten minutes so that you can rescue those steps.
    """
    from gossamer.node.daemon.control.socket import Stop

    if now and hand_over:
        raise typer.BadParameter("--now and --hand-over cannot be used together")
    if hand_over:
        _hand_over(common)
    else:
        common.request("stop", Stop(now=now))
        if now:
            _await_end(common)
        text = "stopped" if now else "stopping: every step is saved" if _await_saving(common) else "stopping"
        common.print({"stopping": True, "now": now}, text)
    if custom_spec(common.home) is not None:
        outcome = "starts a new node" if now else "continues alone, and its steps are no longer merged"
        common.hint(f"note     a program that is still training in this home {outcome}")


def _await_saving(common: CommandContext) -> bool:
    """Return whether a stopping node has confirmed that its steps are saved. Raises GossamerError if they are not.

    A rendezvous, and a node that is still starting or has already exited, confirm nothing.
    """
    from gossamer.node.daemon.control.socket import ControlError, NoDaemon, call

    try:
        with common.activity("merging the last steps and writing a checkpoint"):
            answer: dict[str, bool] = call(common.home.control_socket, "wait_saved", timeout_s=STOP_S_MAX)
    except NoDaemon:
        return False
    except ControlError as error:
        if error.code not in ("NoDaemon", "Gone", "BadRequest"):
            raise
        return False
    return answer.get("has_steps", True)


def _await_end(common: CommandContext) -> None:
    """Raise GossamerError unless the process that holds the home exits."""
    holder = common.home.lock_holder()
    if holder and holder.isdecimal() and not _wait_for_exit(pid := int(holder), EXIT_S_MAX):
        raise GossamerError(
            f"the node (process {pid}) has not exited within {EXIT_S_MAX:g} s",
            why="it may be waiting for a slow disk or device",
            fix=[f"kill it: {shell.kill(pid)}", "the next node resumes from the last checkpoint"],
        )


def stop_node(common: CommandContext) -> None:
    """Return once the node has saved its steps and exited. Raises GossamerError."""
    from gossamer.node.daemon.control.socket import Stop

    common.request("stop", Stop())
    _await_saving(common)
    _await_end(common)


def hand_over_node(common: CommandContext) -> tuple[int, bool]:
    """Return the exited node's process id, and whether no merge was interrupted. Raises GossamerError."""
    from gossamer.node.daemon.control.socket import HandOver

    before = common.request("status", result_type=NodeStatus)
    common.err().print("handing over: finishing any merge in progress, then writing a checkpoint")
    answer: dict[str, Any] = common.request(
        "hand_over", HandOver(wait_s=HAND_OVER_WAIT_S), timeout_s=HAND_OVER_WAIT_S + EXIT_S_MAX
    )
    _await_saving(common)
    exit_s_max = EXIT_S_MAX + (before.parameters_trained or before.parameters) // CHECKPOINTED_PER_S_MIN
    if not _wait_for_exit(before.pid, exit_s_max):
        raise GossamerError(
            f"the node (process {before.pid}) has not exited within {exit_s_max:g} s",
            why="a new node cannot start in this home until it exits",
            fix=[f"kill it: {shell.kill(before.pid)}", "the next node resumes from the last checkpoint"],
        )
    return before.pid, answer["settled"]


def _hand_over(common: CommandContext) -> None:
    pid, settled = hand_over_node(common)
    end = "no merge was interrupted" if settled else "the next node will catch up on the unfinished merge"
    common.print(
        {"pid": pid, "settled": settled},
        f"handed over: process {pid} has exited, {end}\n"
        + common.target.adapt("next         resume: gossamer run    (a service restarts automatically)"),
    )


def _wait_for_exit(pid: int, timeout_s: float) -> bool:
    """Return whether process ``pid`` exits within ``timeout_s``.

    The control socket is no substitute: it closes earlier, while the process still holds the home's lock.
    """
    from gossamer.common.system.processes import is_running

    pause = threading.Event()
    for _ in range(round(timeout_s / POLL_S)):
        if not is_running(pid):
            return True
        pause.wait(POLL_S)
    return False
