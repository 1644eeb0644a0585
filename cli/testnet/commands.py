"""``gossamer testnet``: run a whole swarm of real node processes on this machine."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec
import typer
from rich.markup import escape

from gossamer.cli.commands.dashboard import show_page
from gossamer.cli.common import CommandContext, command, path_option
from gossamer.cli.inputs.data_options import ColumnsOption, resolve_columns
from gossamer.cli.inputs.length_options import PANEL, EpochsOption, LengthOptions
from gossamer.cli.inputs.settings import data_settings
from gossamer.cli.views.advice import TESTNET_FOLDER, CommandTarget, display_path
from gossamer.cli.views.status import parameters_text
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.common.processes import final_error
from gossamer.common.system import shell
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import AlreadyRunning
from gossamer.node.planning.data_files import (
    data_spec,
    inspect_data,
    is_labelled_file,
    labelled_run,
    locate_data,
    resolve_data_path,
)
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.sections import JsonlDataSpec

if TYPE_CHECKING:
    from gossamer.node.params import Params
    from gossamer.node.planning.length import Length
    from gossamer.training.spec.run_spec import RunSpec

T = TypeVar("T")
POLL_S = 0.3
DOWN_S_MAX = 30.0

LOG_READ_BYTES = 1 << 20

testnet_app = typer.Typer(help="Run a swarm of real nodes on this machine.", no_args_is_help=True)

Folder = Annotated[
    Path, path_option("--dir", "FOLDER", help="Folder for the testnet's homes, logs and report.")
]
Number = Annotated[
    int, typer.Argument(min=1, metavar="NODE", help="Number of the node, such as 2 for node-2.")
]


@command(testnet_app, "up")
def up(
    common: CommandContext,
    nodes: Annotated[
        int, typer.Option("-n", "--nodes", min=1, max=64, help="Number of nodes in the swarm.")
    ] = 4,
    run: Annotated[
        Path | None,
        typer.Option(
            "--run", metavar="SPEC.toml", help="Run spec to train. Defaults to a small built-in run."
        ),
    ] = None,
    folder: Folder = TESTNET_FOLDER,
    seed: Annotated[
        int | None, typer.Option("--seed", min=0, help="Override the seed in the run spec.")
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            "--steps", min=1, help="Override the number of steps in the run spec.", rich_help_panel=PANEL
        ),
    ] = None,
    epochs: EpochsOption = None,
    alone: Annotated[
        int,
        typer.Option(
            "--alone", min=0, max=64, help="Number of extra nodes that train in isolation, as a baseline."
        ),
    ] = 0,
    kill_demo: Annotated[
        bool,
        typer.Option(
            "--kill-demo", help="Kill the last node at 40% of its steps and restart it 10 seconds later."
        ),
    ] = False,
    base: Annotated[
        Path | None,
        typer.Option(
            "--base",
            metavar="PATH",
            help="Model to start from if the run spec names none: a Hugging Face model directory or exported weights.",
        ),
    ] = None,
    data: Annotated[
        Path | None,
        path_option(
            "--data", "PATH", help="File or folder with the training data. Each node trains on its own part."
        ),
    ] = None,
    device: Annotated[
        str | None,
        typer.Option(
            "--device",
            metavar="DEVICE",
            help="Device for all nodes: cpu, cuda:N or mps. By default they are spread over this machine's GPUs.",
        ),
    ] = None,
    columns: ColumnsOption = None,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the nodes running after the final report.")
    ] = False,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Delete an earlier testnet in the folder instead of resuming it.")
    ] = False,
    detach: Annotated[bool, typer.Option("--detach", help="Run in the background. Implies --keep.")] = False,
) -> None:
    """Start a local swarm, show its progress live and report the results."""
    if alone > nodes:
        raise typer.BadParameter(
            "--alone cannot exceed --nodes, because each baseline node trains on one swarm node's data"
        )
    asked = LengthOptions(steps=steps, epochs=epochs, members=nodes)
    began_s = time.monotonic()  # noqa: TID251 - there is no event loop yet
    with common.activity("preparing the run"):
        common.show_log()
        columns = resolve_columns(columns, os.environ)
        spec = _spec(run, seed, steps, base, nodes, data, columns)
        data_path = resolve_data_path(spec, data, os.environ)
    folder = folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    notice = "" if fresh else _finished_notice(folder, data_path)
    if detach:
        arguments = ["-n", str(nodes), "--dir", str(folder), "--alone", str(alone), "--keep"]
        arguments += [flag for flag, given in [("--kill-demo", kill_demo), ("--fresh", fresh)] if given]
        for name, value in [
            ("--run", run and run.resolve()),
            ("--seed", seed),
            ("--steps", steps),
            ("--epochs", epochs),
            ("--base", base and base.resolve()),
            ("--data", data_path),
            ("--device", device),
            ("--columns", columns or None),
        ]:
            arguments += [] if value is None else [name, str(value)]
        if notice:
            common.warn(notice)
        _detach(common, folder, arguments)
        return
    import trio

    from gossamer.cli.testnet.folder import (
        LaunchPlan,
        lock_folder,
        random_base_folder,
        supervisor_home,
        with_legacy_defaults,
    )
    from gossamer.cli.testnet.live_view import view_for
    from gossamer.cli.testnet.report import FinalReport, check_weights, report_view
    from gossamer.cli.testnet.supervisor import Supervisor

    if spec.needs_random_weights:
        with lock_folder(folder), common.activity("drawing the initial weights"):
            spec, base = _with_random_base(spec, base, random_base_folder(folder))
    with common.activity("measuring the data"):
        length = _length(spec, asked, base, data_path, columns)
    spec = length.spec
    if run is None and not fresh:
        spec = with_legacy_defaults(folder, spec)
    if spec.one_byte:
        from gossamer.node.one_byte.building import with_subspace
        from gossamer.node.runs.subspace_files import FOLDER

        config = NodeConfig(
            base_path=base,
            data_path=data_path,
            columns=tuple(map("=".join, columns.pairs)),
            device=device or "auto",
        )
        with lock_folder(folder), common.activity("calibrating the run"):
            if fresh:
                shutil.rmtree(supervisor_home(folder).data_folder / FOLDER, ignore_errors=True)
            spec = trio.run(with_subspace, spec, config, supervisor_home(folder))
    plan = LaunchPlan(
        folder,
        spec,
        nodes,
        alone,
        keep,
        kill_demo,
        fresh,
        base and base.resolve(),
        None
        if spec.shared_data and spec.shared_data.name
        else data_path,  # Nodes find it in the hub's cache.
        device,
        columns,
    )
    err = common.err()
    err.print(
        f"{pluralize(nodes, 'node')} on 127.0.0.1, run '{spec.name}': {_size(spec)}, {spec.train.steps:,} steps each"
        + plan.adapt("    logs: gossamer testnet logs -f"),
        soft_wrap=True,
    )
    err.print(
        f"{'the node covers' if nodes == 1 else 'together they cover'} {length.coverage()}",
        markup=False,
        soft_wrap=True,
    )

    def show(report: FinalReport) -> None:
        common.print(report, report_view(report))
        if notice:
            common.warn(notice)

    supervisor = Supervisor(
        plan,
        view_for(err, f"testnet {spec.name}"),
        reported=show,
        prepared_s=time.monotonic() - began_s,  # noqa: TID251
    )
    report = trio.run(supervisor.run)
    if report is None:
        raise KeyboardInterrupt
    check_weights(report)
    has_examples = isinstance(spec.model, HuggingFaceSpec) and isinstance(spec.data, JsonlDataSpec)
    if has_examples and not spec.probes_weights:
        common.hint(f"\ntalk to it: gossamer chat --home {shell.quote(display_path(folder / 'node-1'))}")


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
        rows = _ask(folder, "status", result_type=list[NodeRow])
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


@command(testnet_app, "dashboard")
def dashboard(common: CommandContext, folder: Folder = TESTNET_FOLDER) -> None:
    """Open a dashboard of all nodes in a browser."""
    answer: dict[str, Any] = _ask(folder, "dashboard")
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
    """Print the nodes' logs."""
    pattern = "*-*" if node is None else f"node-{node}"
    files = sorted(folder.glob(f"{pattern}/logs/node.log"))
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
    from gossamer.cli.testnet.folder import lock_folder, supervisor_home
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
    exists = (folder / "testnet.json").exists()
    if purge and exists:
        with lock_folder(folder):
            purge_folder(folder)
    text = "down" if not purge else "purged" if exists else f"there is no testnet in {escape(str(folder))}"
    common.print({"down": True, "purged": purge and exists}, text)


def _size(spec: RunSpec) -> str:
    size = parameters_text(spec.model.parameters)
    return f"adapters for {size}" if isinstance(spec.model, HuggingFaceSpec) and spec.model.lora else size


def _spec(
    run: Path | None,
    seed: int | None,
    steps: int | None,
    base: Path | None,
    nodes: int,
    data: Path | None = None,
    columns: Columns | None = None,
) -> RunSpec:
    from gossamer.node.planning.length import with_warmup_for
    from gossamer.node.starting.base_model import inspecting_trainer, resolve_base_model
    from gossamer.training.spec.defaults import default_run, for_new_run
    from gossamer.training.spec.run_spec import check_startable, load_run_spec
    from gossamer.training.spec.schedules import check_fan_out

    if run is None and data is not None and is_labelled_file(data):
        spec = labelled_run("testnet", data)
    elif run is None:
        spec = default_run("testnet")
        if data is not None:
            spec = for_new_run(msgspec.structs.replace(spec, data=data_spec(inspect_data(data, columns))))
    else:
        spec = load_run_spec(run)
    if seed is not None:
        spec = msgspec.structs.replace(spec, seed=seed)
    if steps is not None and run is None:
        spec = with_warmup_for(spec, steps)
    elif steps is not None:
        spec = msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, steps=steps))
    if spec.start and (base is None or spec.one_byte):
        raise GossamerError(
            f"the run {spec.name} continues from weights that a testnet does not have",
            why="they are in the home of a node that has trained before",
            fix=[
                f"start it there: gossamer run --run {run}",
                *([] if spec.one_byte else ["or export the weights and pass the file: --base FILE"]),
            ],
        )
    check_fan_out(spec, nodes)
    if spec.needs_random_weights:  # They are drawn once the testnet has a folder.
        return spec
    with inspecting_trainer(spec) as trainer:
        spec = resolve_base_model(
            spec, NodeConfig(base_path=base), explicit=base is not None, trainer=trainer
        )
    check_startable(spec)
    return spec


def _with_random_base(spec: RunSpec, source: Path | None, folder: Path) -> tuple[RunSpec, Path]:
    import trio

    from gossamer.node.base.random_base import spec_with_random_base

    return trio.run(spec_with_random_base, spec, source, folder), folder


def _length(
    spec: RunSpec, asked: LengthOptions, base: Path | None, data: Path | None, columns: Columns | None = None
) -> Length:
    """Apply ``--epochs`` and measure the coverage. Steps are not timed, because the nodes share this machine."""
    from gossamer.node.planning.length import find_local_model, plan_length

    config = data_settings(Path(os.devnull), columns)  # Its nodes do not read this home's settings.
    location, model = locate_data(data, config), find_local_model(spec, base)
    return plan_length(spec, replace(asked, steps=None), location, model, config, timed=False)


def _detach(common: CommandContext, folder: Path, arguments: Sequence[str]) -> None:
    """Start ``testnet up`` in the background, and return once its nodes are running."""
    from gossamer.cli.testnet.folder import lock_folder, supervisor_home
    from gossamer.common.system.processes import DETACHED

    home = supervisor_home(folder)
    with lock_folder(folder):
        # Remove the socket of a killed supervisor, or it would be mistaken for the new one's.
        home.control_socket.unlink(missing_ok=True)
    log_file = folder / "testnet.log"
    with log_file.open("ab") as log:
        process = subprocess.Popen(  # noqa: S603 - our own interpreter, our own arguments
            [sys.executable, "-P", "-m", "gossamer", "testnet", "up", "--json", *arguments],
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
    from gossamer.cli.testnet.supervisor import PickNode

    row = _ask(folder, method, PickNode(node=number), result_type=NodeRow)
    common.print(row, f"{done} {row.name}")


def _ask(folder: Path, method: str, params: Params | None = None, *, result_type: type[T] = dict) -> T:  # type: ignore[assignment]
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
