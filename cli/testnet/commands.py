"""``gossamer testnet``: run a whole swarm of real node processes on this machine."""

import contextlib
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.markup import escape

from gossamer.cli.commands.dashboard import show_page
from gossamer.cli.common import CommandContext, command
from gossamer.cli.inputs.new_run_options import NewRunOptions
from gossamer.cli.testnet.options import Folder, UpOptions
from gossamer.cli.views.advice import TESTNET_FOLDER, CommandTarget, display_path
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.common.processes import final_error
from gossamer.common.system import shell
from gossamer.node.description.texts import parameters_text
from gossamer.node.home.folder import AlreadyRunning

if TYPE_CHECKING:
    from gossamer.cli.testnet.plan import LaunchPlan
    from gossamer.cli.testnet.report import FinalReport
    from gossamer.node.params import Params
    from gossamer.training.spec.run_spec import RunSpec

POLL_S = 0.3
DOWN_S_MAX = 30.0

LOG_READ_BYTES = 1 << 20

testnet_app = typer.Typer(help="Run a swarm of real nodes on this machine.", no_args_is_help=True)

Number = Annotated[
    int, typer.Argument(min=1, metavar="NODE", help="Number of the node, such as 2 for node-2.")
]


@command(testnet_app, "up")
def up(
    common: CommandContext,
    program: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="PROGRAM...", help="After --, a command that uses gossamer.Swarm, to run as every member."
        ),
    ] = None,
    *,
    new_run: NewRunOptions,
    options: UpOptions,
    prepared: Annotated[bool, typer.Option("--prepared", hidden=True)] = False,
) -> None:
    """Start a local swarm, show its progress live and report the results.

    With --model, it rehearses the job that `gossamer run` would start with the same options. The nodes divide the
    data between them. With --run, --steps or --epochs override the length of the spec.

    After --, name your own program instead, as in `gossamer testnet up -n 3 -- python train.py`.
    """
    began_s = time.monotonic()  # noqa: TID251 - there is no event loop yet
    with common.activity("preparing the run"):
        common.show_log(brief=True)
        from gossamer.cli.testnet.plan import LaunchPlan
        from gossamer.cli.testnet.program_plan import prepare_program

        if prepared:
            plan = LaunchPlan.load(options.folder)
        elif program:
            plan = prepare_program(options, new_run, program)
        else:
            from gossamer.cli.testnet.preparing import prepare_launch

            plan = prepare_launch(common, options, new_run)
    notice = "" if plan.fresh or plan.program else _finished_notice(plan.folder, plan.data)
    if options.detach:
        if notice:
            common.warn(notice)
        plan.save()
        _detach(common, plan.folder)
    else:
        _supervise(common, plan, notice, time.monotonic() - began_s)  # noqa: TID251


def _supervise(common: CommandContext, plan: LaunchPlan, notice: str, prepared_s: float) -> None:
    import trio

    from gossamer.cli.testnet.live_view import view_for
    from gossamer.cli.testnet.report import check_weights, report_view
    from gossamer.cli.testnet.supervisor import Supervisor

    spec = plan.spec
    err = common.err()
    job = _job_text(spec) if spec else escape(shell.join(plan.program))
    err.print(
        f"{pluralize(plan.nodes, 'node')} on 127.0.0.1, {job}"
        + plan.adapt("    logs: gossamer testnet logs -f"),
        soft_wrap=True,
    )

    def show(report: FinalReport) -> None:
        common.print(report, report_view(report))
        if notice:
            common.warn(notice)
        if report.weights_agree and spec and spec.may_chat and not spec.probes_weights:
            common.hint(
                f"\ntalk to it: gossamer chat --home {shell.quote(display_path(plan.folder / 'node-1'))}"
            )
        _print_real_run(common, report)

    view = view_for(err, f"testnet {spec.name}" if spec else "testnet")
    supervisor = Supervisor(plan, view, reported=show, prepared_s=prepared_s)
    report = trio.run(supervisor.run)
    if report is None:
        raise KeyboardInterrupt
    check_weights(report)


def _print_real_run(common: CommandContext, report: FinalReport) -> None:
    if report.real_run and report.weights_agree:
        common.hint(f"start the real run: {report.real_run}")


def _finished_notice(folder: Path, data: Path | None) -> str:
    """Return a warning if the testnet in ``folder`` has nothing left to train."""
    if not (folder / "report.json").exists():
        return ""
    flags = ["--home", display_path(folder / "node-1"), *(["--data", display_path(data)] if data else [])]
    return (
        "warning  this testnet had already finished, so it takes no steps, and changes to the data are not trained\n"
        "again    start over: repeat the command with --fresh\n"
        f"more     or build on its result: {shell.join(['gossamer', 'train', 'continue', 'more.toml', *flags])}"
    )


@command(testnet_app, "status")
def status(common: CommandContext, folder: Folder = TESTNET_FOLDER) -> None:
    """Show the state of each node and, once the run has finished, the report."""
    from gossamer.cli.testnet.live_view import NodeRow, nodes_table
    from gossamer.cli.testnet.report import FinalReport, report_view

    file = folder / "report.json"
    report = msgspec.json.decode(file.read_bytes(), type=FinalReport) if file.exists() else None
    try:
        rows = _ask(folder, "nodes", result_type=list[NodeRow])
    except GossamerError:
        if report is None:
            raise
        rows = []
    if common.json:
        common.print({"nodes": rows, "report": report}, "")
        return
    common.print(rows, nodes_table(rows) if rows else "not running; final report:")
    if report is not None:
        common.print(report, report_view(report))
        _print_real_run(common, report)


@command(testnet_app, "dashboard")
def dashboard(common: CommandContext, folder: Folder = TESTNET_FOLDER) -> None:
    """Open a dashboard of all nodes in a browser."""
    answer: dict[str, Any] = _ask(folder, "page")
    show_page(common, answer["url"])


@command(testnet_app, "logs")
def logs(
    common: CommandContext,
    node: Annotated[
        int | None,
        typer.Argument(min=1, metavar="NODE", help="Number of the node to show. Defaults to all nodes."),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new lines as they are written.")
    ] = False,
    folder: Folder = TESTNET_FOLDER,
) -> None:
    """Print the logs of the nodes and of their programs."""
    pattern = "*-*" if node is None else f"node-{node}"
    files = sorted(folder.glob(f"{pattern}/logs/*.log"))
    if not files:
        others = sorted(path.parents[1].name for path in folder.glob("node-*/logs/node.log"))
        raise GossamerError(
            f"no logs under {folder}" if node is None else f"no log of node-{node} under {folder}",
            why=f"logs exist for {', '.join(others)}" if others else "no testnet has been started there",
            fix="name one of these: gossamer testnet logs NODE"
            if others
            else ["start one: gossamer testnet up", "or name its folder: --dir FOLDER"],
        )
    reader, pause = LogReader(files), threading.Event()
    while True:
        sys.stdout.buffer.writelines(reader.read_new())
        sys.stdout.buffer.flush()
        if not follow:
            return
        pause.wait(POLL_S)


@command(testnet_app, "kill")
def kill(common: CommandContext, node: Number, folder: Folder = TESTNET_FOLDER) -> None:
    """Kill a node with SIGKILL to simulate a crash.

    Restart it with `gossamer testnet start NODE`.
    """
    _control_node(common, folder, "kill", node, "killed")


@command(testnet_app, "start")
def start(common: CommandContext, node: Number, folder: Folder = TESTNET_FOLDER) -> None:
    """Restart a killed node from its checkpoint."""
    _control_node(common, folder, "start", node, "started")


@command(testnet_app, "down")
def down(
    common: CommandContext,
    purge: Annotated[bool, typer.Option("--purge", help="Also delete the testnet's files.")] = False,
    folder: Folder = TESTNET_FOLDER,
) -> None:
    """Stop all nodes cleanly, each with a checkpoint."""
    from gossamer.cli.testnet.folder import forget_preparation, is_claimed, lock_folder, supervisor_home
    from gossamer.cli.testnet.folder import purge as purge_folder
    from gossamer.node.daemon.control.socket import NoDaemon

    def ended() -> bool:
        # Test the lock, not the socket: the supervisor closes its socket before it stops the nodes.
        try:
            with home.lock():
                return True
        except AlreadyRunning:
            return False

    home = supervisor_home(folder.resolve())
    try:
        _ask(folder, "down")
        running = True
    except NoDaemon:
        if not purge:
            raise
        running = False
    if running:
        with common.activity("stopping the nodes"):
            _wait_until(ended, DOWN_S_MAX, "the testnet is still stopping")
    exists = is_claimed(folder)
    if purge and exists:
        with lock_folder(folder):
            purge_folder(folder)
            forget_preparation(folder)
    text = "down" if not purge else "purged" if exists else f"there is no testnet in {escape(str(folder))}"
    common.print({"down": True, "purged": purge and exists}, text)


def _job_text(spec: RunSpec) -> str:
    size = f"{'adapters for ' if spec.lora else ''}{parameters_text(spec.model.parameters)}"
    return f"run '{spec.name}': {size}, {'up to ' if spec.shared_data else ''}{spec.train.steps:,} steps each"


def _detach(common: CommandContext, folder: Path) -> None:
    """Start a supervisor of the saved plan in the background, and return once its nodes are running."""
    from gossamer.cli.testnet.folder import lock_folder, supervisor_home
    from gossamer.common.system.processes import DETACHED

    home = supervisor_home(folder)
    with lock_folder(folder):
        # Remove the socket of a killed supervisor, or it would be mistaken for the new one's.
        home.control_socket.unlink(missing_ok=True)
    log_file = folder / "testnet.log"
    with log_file.open("ab") as log:
        process = subprocess.Popen(  # noqa: S603 - our own interpreter, our own arguments
            [
                sys.executable,
                "-P",
                "-m",
                "gossamer",
                "testnet",
                "up",
                "--json",
                "--prepared",
                "--dir",
                str(folder),
            ],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            **DETACHED,
        )

    def started() -> bool:
        if process.poll() is not None:
            raise final_error(log_file) or GossamerError(
                f"the testnet ended while starting (exit code {process.returncode})",
                why="the reason is in its log",
                fix=f"read it: {log_file}",
            )
        return home.control_socket.exists()

    pause = threading.Event()
    with common.activity("starting the nodes"):
        while not started():  # The supervisor itself gives up when its nodes do not respond.
            pause.wait(POLL_S)
    target = CommandTarget.for_testnet(folder)
    common.print(
        {"folder": str(folder), "pid": process.pid},
        target.adapt(
            "running in the background    watch it: gossamer testnet dashboard, or gossamer testnet status"
            "    stop it: gossamer testnet down"
        ),
    )


def _control_node(common: CommandContext, folder: Path, method: str, number: int, done: str) -> None:
    from gossamer.cli.testnet.live_view import NodeRow
    from gossamer.cli.testnet.methods import PickNode

    row = _ask(folder, method, PickNode(node=number), result_type=NodeRow)
    common.print(row, f"{done} {row.name}")


def _ask[T](folder: Path, method: str, params: Params | None = None, *, result_type: type[T] = dict) -> T:  # type: ignore[assignment]
    from gossamer.cli.testnet.folder import supervisor_home
    from gossamer.node.daemon.control.socket import NoDaemon, call

    try:
        return call(supervisor_home(folder.resolve()).control_socket, method, params, result_type=result_type)
    except NoDaemon as error:
        if holder := supervisor_home(folder.resolve()).lock_holder():
            raise NoDaemon(
                f"the testnet in {display_path(folder)} is starting or stopping (process {holder})",
                why="it responds once all of its nodes are running",
                fix=["try again in a minute", f"or stop it: {shell.stop(holder)}"],
            ) from error
        raise NoDaemon(
            f"no testnet is running in {display_path(folder)}",
            why="its supervisor is not responding",
            fix=["start one: gossamer testnet up", "or name its folder: --dir FOLDER"],
        ) from error


def _wait_until(condition: Callable[[], bool], seconds_max: float, what: str) -> None:
    pause = threading.Event()
    for _ in range(int(seconds_max / POLL_S)):
        if condition():
            return
        pause.wait(POLL_S)
    raise GossamerError(f"{what} after {seconds_max:.0f} s", fix="check the logs: gossamer testnet logs")


class LogReader:
    """With several files, a header precedes the text of each."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._offsets = dict.fromkeys(files, 0)
        self._last: Path | None = None

    def read_new(self) -> Iterator[bytes]:
        """Yield what has been written since the last call. A file that has shrunk is read from its start."""
        for path, offset in self._offsets.items():
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                file.seek(offset if offset <= path.stat().st_size else 0)
                while data := file.read(LOG_READ_BYTES):
                    yield self._header(path) + data
                self._offsets[path] = file.tell()

    def _header(self, path: Path) -> bytes:
        last, self._last = self._last, path
        if len(self._offsets) == 1 or last == path:
            return b""
        return (b"" if last is None else b"\n") + b"==> " + bytes(path) + b" <==\n"
