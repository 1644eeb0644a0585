"""Commands that ask a running node: status, top, dashboard, peers, invite, start, merge, export, eval, sample, stop."""

from __future__ import annotations

import os
import shlex
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer
from rich.live import Live
from rich.markup import escape

from gossamer.cli.commands.dashboard import dashboard
from gossamer.cli.commands.invite import invite
from gossamer.cli.commands.log import WORK_TIMEOUT_S, log_app
from gossamer.cli.commands.top import top
from gossamer.cli.common import Common, command, named_path
from gossamer.cli.views.status import peers_table, printable, status_text
from gossamer.common.errors import GossamerError
from gossamer.node.home.config import format_bytes
from gossamer.node.status import counted

if TYPE_CHECKING:
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.model.export_request import Export


MERGE_TIMEOUT_S = 150.0
REFRESH_S = 2.0
HAND_OVER_WAIT_S = 120.0
"""For a merge under way to end."""
EXIT_S_MAX = 30.0
"""A node that stops needs up to eight seconds to finish a merge and say goodbye, and then writes a checkpoint."""
LOOK_S = 0.1

merge_app = typer.Typer(help="The global merge: one exact average over all members.", no_args_is_help=True)

Which = Annotated[
    Literal["anchor", "live"],
    typer.Option("--which", help="anchor: the last merge's weights; live: this node's own."),
]


def register(app: typer.Typer) -> None:
    """Add this module's commands to ``app``."""
    panel = "Ask a running node"
    before: dict[str, Callable[..., None]] = {
        "status": status,
        "top": top,
        "dashboard": dashboard,
        "peers": peers,
        "invite": invite,
        "start": start,
    }
    after: dict[str, Callable[..., None]] = {
        "export": export,
        "eval": evaluate,
        "sample": sample,
        "stop": stop,
    }
    for name, function in before.items():
        command(app, name, rich_help_panel=panel)(function)
    app.add_typer(merge_app, name="merge", rich_help_panel=panel)
    app.add_typer(log_app, name="log", rich_help_panel=panel)
    for name, function in after.items():
        command(app, name, rich_help_panel=panel)(function)


def status(
    common: Common,
    watch: Annotated[
        bool, typer.Option("--watch", help="Show it anew every two seconds, until Ctrl-C.")
    ] = False,
) -> None:
    """One screen about the node; exit code 0 when it runs, 4 when not."""
    import trio

    from gossamer.cli.unresponsive import status_of
    from gossamer.node.status import NodeStatus

    def look() -> NodeStatus:
        return trio.run(status_of, common.home)

    def shown(now: NodeStatus) -> str:
        return common.place.typed(status_text(now))

    if not watch:
        now = look()
        common.print(now, shown(now))
        return
    pause = threading.Event()
    out = common.out()
    if common.json or not out.is_terminal:
        while True:
            now = look()
            common.print(now, shown(now) + "\n")
            pause.wait(REFRESH_S)
    with Live(shown(look()), console=out, screen=True, auto_refresh=False) as live:
        while True:
            live.update(shown(look()), refresh=True)
            pause.wait(REFRESH_S)


def peers(common: Common) -> None:
    """Every member this node knows: how far it is, when it was last heard, what went wrong with it."""
    from gossamer.node.status import NodeStatus

    now = common.ask("status", result_type=NodeStatus)
    table = peers_table(now.peers, now.newcomers, steps_total=now.steps_total)
    common.print(now.peers, table if table.row_count else "no other member is known yet")


def start(common: Common) -> None:
    """Stop waiting for more members (--wait-for): all ready members begin to train."""
    answer: dict[str, Any] = common.ask("start")
    text = f"starting with {counted(answer['ready'], 'member')} ready; others can still join"
    common.print(answer, text if answer["was_waiting"] else "this node is not waiting for members")


@command(merge_app, "now")
def merge_now(common: Common) -> None:
    """Merge with every member that is alive, now, and wait until the merge is committed."""
    from gossamer.node.daemon.control.socket import MergeNow
    from gossamer.node.status import MergeReport

    common.err().print("merging: waiting for the others' weights")
    with common.working("merging"):
        report = common.ask("merge_now", MergeNow(), result_type=MergeReport, timeout_s=MERGE_TIMEOUT_S)
    lines = [
        f"merged   {counted(len(report.contributors), 'member')} in {report.duration_s:.1f} s",
        f"record   {report.record}  (merge {report.height})",
        f"weights  {report.weights_hash}",
    ]
    if report.loss_merged is not None:
        before = "" if report.loss_before is None else f", {report.loss_before:.4f} before it here"
        lines.append(f"loss     {report.loss_merged:.4f} on held-out text{before}")
    common.print(report, "\n".join(lines))


@command(merge_app, "foretell", hidden=True)
@command(merge_app, "preview")
def merge_preview(
    common: Common,
    text: Annotated[
        int, typer.Option("--bytes", min=1, help="Held-out text that each model is measured on, at most.")
    ] = 1 << 16,
) -> None:
    """What a merge would come to now: everybody's weights are pulled and averaged here, measured, and let go of."""
    from gossamer.node.daemon.control.socket import ForetellMerge
    from gossamer.node.status import Foretold

    common.err().print("pulling everybody's weights; nothing is changed")
    with common.working("averaging and measuring"):
        told = common.ask(
            "foretell_merge", ForetellMerge(bytes_max=text), result_type=Foretold, timeout_s=WORK_TIMEOUT_S
        )
    verdict = (
        "a merge would be worth having"
        if told.merged < told.local
        else "the models have drifted too far apart: let them exchange more often before they merge"
    )
    common.print(
        told,
        f"merged   {told.merged:.4f} on held-out text\n"
        f"local    {told.local:.4f}, the mean of {len(told.losses)} models\n"
        f"gain     {told.local - told.merged:+.4f}: {verdict}",
    )


def export(
    common: Common,
    out: Annotated[
        Path,
        typer.Option(
            "--out",
            metavar="PATH",
            help="Where to write it: a folder for a Hugging Face model, or a file: NAME.safetensors.",
            parser=named_path,
        ),
    ],
    dtype: Annotated[
        Literal["fp32", "bf16"] | None,
        typer.Option(
            "--dtype", help="Precision of the weights; fp32 in a file, the model's own in a folder."
        ),
    ] = None,
    which: Which = "anchor",
    merged: Annotated[
        bool, typer.Option("--merged", help="With LoRA: the whole model, and not the adapters alone.")
    ] = False,
) -> None:
    """Write the model in a form that loads anywhere; also when the node is down."""
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.model.export_request import Export

    out = out.resolve()
    request = Export(path=str(out), dtype=dtype, which=which, merged=merged)
    before = _written_ns(out)
    form = [*(["--merged"] if merged else []), *(["--dtype", dtype] if dtype else [])]
    is_running = True
    with common.working("writing the model"):
        try:
            answer: dict[str, Any] = common.ask("export", request, timeout_s=WORK_TIMEOUT_S)
        except NoDaemon as error:
            answer, is_running = _export_last(common, request, error), False
    if _written_ns(out) == before:
        asked = ["--which", which, *form]
        place = common.home.data_folder / (out.name or "model")
        raise GossamerError(
            f"the node wrote {out}, but not where you see it",
            why="a system service has a /tmp of its own, which goes when it stops",
            fix=shlex.join(["gossamer", "export", *asked, "--out", str(place)]),
        )
    text = f"wrote    {escape(answer['path'])}  ({format_bytes(answer['bytes'])})\nweights  {answer['weights_hash']}"
    common.print(answer, text)
    if behind := answer.get("behind"):
        live = shlex.join(["gossamer", "export", "--which", "live", *form, "--out", str(out)])
        merge = "gossamer merge now" if is_running else "gossamer run    then: gossamer merge now"
        common.warn(
            f"warning  this is the last merge, which lacks about {behind['steps']:,} of the {behind['of']:,} steps"
            " that this node has taken\n"
            f"newer    this node's own weights: {live}\n"
            f"         or merge first, and export again: {merge}"
        )


def _export_last(common: Common, request: Export, silent: NoDaemon) -> dict[str, Any]:
    """The same from what the last run has left in this home. Raises ``silent`` where there is nothing, or a node."""
    import trio

    from gossamer.node.model.past_runs import past_run

    home = common.home
    run = None if home.holder() is not None else past_run(home, home.remembered_run())
    if run is None or not run.step or run.spec.one_byte:
        raise silent
    from gossamer.node.model.last_result import export_last

    common.err().print(
        f"no node is running in this home: exporting {run.spec.name} from disk, where this node reached"
        f" step {min(run.step, run.spec.train.steps):,} of {run.spec.train.steps:,}",
        soft_wrap=True,
    )
    with home.lock(), home.explaining():
        return trio.run(export_last, home, run, request)


def _written_ns(out: Path) -> int | None:
    """When ``out``, or what lies in that folder, was last written; None where none is to be seen."""
    try:
        within = out.iterdir() if out.is_dir() else ()
        return max((path.lstat().st_mtime_ns for path in within), default=out.stat().st_mtime_ns)
    except OSError:
        return None


def evaluate(
    common: Common,
    which: Which = "live",
    bytes_max: Annotated[
        int | None, typer.Option("--bytes", min=1, help="Held-out bytes to read, at most.")
    ] = None,
) -> None:
    """Measure the loss on what is held out, in nats per byte or token of text, or per example."""
    from gossamer.node.daemon.control.socket import Evaluate

    request = Evaluate(which=which, bytes_max=bytes_max)
    with common.working("measuring the held-out loss"):
        answer: dict[str, Any] = common.ask("evaluate", request, timeout_s=WORK_TIMEOUT_S)
    text = (
        f"loss  {answer['loss']:.4f} nats per {answer['unit']}, {which} weights,"
        f" {answer['held_out_bytes']:,} held-out bytes"
    )
    common.print(answer, text)


def sample(
    common: Common,
    prompt: Annotated[str, typer.Argument(metavar="PROMPT", help="What the text begins with.")] = "",
    count: Annotated[int, typer.Option("--count", min=1, max=65536, help="Bytes to write.")] = 400,
    temperature: Annotated[float, typer.Option("--temperature", min=0, max=10)] = 0.8,
    which: Which = "live",
) -> None:
    """Let the model write text."""
    from gossamer.node.daemon.control.socket import Sample

    request = Sample(prompt=prompt, count=count, temperature=temperature, which=which)
    with common.working("generating text"):
        answer: dict[str, Any] = common.ask("sample", request, timeout_s=WORK_TIMEOUT_S)
    common.print(answer, escape(printable(answer["text"])))


def stop(
    common: Common,
    now: Annotated[bool, typer.Option("--now", help="At once: no checkpoint, no goodbye.")] = False,
    hand_over: Annotated[
        bool,
        typer.Option(
            "--hand-over", help="For an update: after a merge under way; returns when it has exited."
        ),
    ] = False,
) -> None:
    """Stop the node: it notifies its peers, writes a checkpoint and exits, usually within ten seconds."""
    from gossamer.node.daemon.control.socket import Stop

    if now and hand_over:
        raise typer.BadParameter("--now and --hand-over contradict each other")
    if hand_over:
        _hand_over(common)
        return
    common.ask("stop", Stop(now=now))
    common.print({"stopping": True, "now": now}, "stopped" if now else "stopping: checkpoint, goodbye")


def _hand_over(common: Common) -> None:
    from gossamer.node.daemon.control.socket import HandOver
    from gossamer.node.status import NodeStatus

    before = common.ask("status", result_type=NodeStatus)
    common.err().print("handing over: a merge under way may end first, then checkpoint and goodbye")
    answer: dict[str, Any] = common.ask(
        "hand_over", HandOver(wait_s=HAND_OVER_WAIT_S), timeout_s=HAND_OVER_WAIT_S + EXIT_S_MAX
    )
    if not _await_end(before.pid, EXIT_S_MAX):
        raise GossamerError(
            f"the node (process {before.pid}) has not exited within {EXIT_S_MAX:g} s",
            why="a new one cannot start in this home before it has",
            fix=f"end it: kill -9 {before.pid}    the next one goes on from the last checkpoint",
        )
    end = "no merge is lost" if answer["settled"] else "a merge that did not end will be caught up with"
    common.print(
        {"pid": before.pid, "settled": answer["settled"]},
        f"handed over: process {before.pid} has exited, {end}\n"
        + common.place.typed(
            "next         go on in this home: gossamer run    (a service does so by itself)"
        ),
    )


def _await_end(pid: int, timeout_s: float) -> bool:
    """Whether process ``pid`` ended within ``timeout_s``. Its socket goes earlier, its lock on the home with it."""
    pause = threading.Event()
    for _ in range(round(timeout_s / LOOK_S)):
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return True
        pause.wait(LOOK_S)
    return False
