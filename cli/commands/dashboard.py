"""Commands that show a run outside the terminal: its web page (``node.daemon.dashboard``), and a picture to post."""

import os
import sys
import webbrowser
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.inputs.run_ids import StoredRun, find_run
from gossamer.common.errors import GossamerError
from gossamer.node.home.config_file import load_config

if TYPE_CHECKING:
    from gossamer.node.runs.past_runs import PastRun


def dashboard(
    common: CommandContext,
    serve: Annotated[
        bool | None,
        typer.Option(
            "--serve/--no-serve",
            help="If the node is stopped, serve its last run from disk until Ctrl-C. On by default in a terminal.",
        ),
    ] = None,
) -> None:
    """Open the dashboard in a browser.

    It can pause the node, create an invite and show held-out data, so do not share its address.
    """
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.runs.past_runs import has_model, past_run

    try:
        answer: dict[str, Any] = common.request("dashboard")
    except NoDaemon as error:
        run = past_run(common.home, common.home.remembered_run())
        if run is None or not has_model(common.home, run) or common.home.lock_holder() is not None:
            raise
        if serve is None:
            serve = common.out().is_terminal and not common.json
        if not serve:
            error.fixes.append("or show its last run from disk: gossamer dashboard --serve")
            raise
    else:
        show_page(common, answer["url"], answer.get("control_url"))
        return
    _serve_from_disk(common, run)


def picture(
    common: CommandContext,
    out: Annotated[Path, path_option("--out", "FILE.png", help="The file to write or replace.")] = Path(
        "progress.png"
    ),
    run: StoredRun = None,
) -> None:
    """Write a picture of the run's progress and its contributors that is safe to post.

    It has the run's name, the loss curves, and the members' names and shares. With differential privacy, it has no
    losses. The node may be running.
    """
    import trio

    if out.suffix.lower() != ".png":
        raise typer.BadParameter(
            "the picture is a PNG file, so its name must end in .png", param_hint="--out"
        )
    past = find_run(common.home, run or common.home.last_run().hex(), earlier_plan="run")
    with common.activity("drawing the picture"), common.home.translate_errors():
        from gossamer.node.runs.picture import draw_picture

        image = trio.run(draw_picture, common.home, past)
    try:
        out.write_bytes(image)
    except OSError as error:
        raise GossamerError(f"cannot write {out}: {error.strerror}", fix="choose another --out") from error
    common.print({"path": str(out)}, escape(f"written  {out}"))


def _serve_from_disk(common: CommandContext, run: PastRun) -> None:
    import trio

    def show(url: str) -> None:
        common.hint(f"the node is stopped; showing the run {run.spec.name} from disk until Ctrl-C")
        show_page(common, url.partition("#")[0], url)

    common.show_log(brief=True)
    with common.activity("reading the run"):
        from gossamer.node.daemon.dashboard.stored_run import serve_stored_run

    config = load_config(common.home.config_file, os.environ, {}).config
    try:
        with common.home.translate_errors():
            trio.run(serve_stored_run, common.home, run, config, show)
        common.hint("a node has started in this home; for its dashboard, run: gossamer dashboard")
    except* KeyboardInterrupt:
        pass


def show_page(common: CommandContext, url: str, control_url: str | None = None) -> None:
    """Print the page's address, and open it in a browser if the session is interactive and has a display."""
    answer = {"url": url} if control_url is None else {"url": url, "control_url": control_url}
    url = control_url or url
    common.print(answer, escape(url))
    if common.json or not common.out().is_terminal:
        return
    if has_browser(os.environ, sys.platform):
        webbrowser.open(url)
        return
    port = urlsplit(url).port
    common.hint(
        f"next     this machine has no display; on one that has, run: ssh -L {port}:127.0.0.1:{port} THIS_MACHINE"
        "    and open the address there"
    )


def has_browser(environment: Mapping[str, str], platform: str) -> bool:
    """Return whether there is a display. Without one, ``webbrowser`` would start a text-mode browser."""
    if platform in ("darwin", "win32"):
        return "SSH_CONNECTION" not in environment
    return bool(environment.get("DISPLAY") or environment.get("WAYLAND_DISPLAY"))
