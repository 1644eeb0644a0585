"""What every command shares: the options that work everywhere, and the one way results are printed.

Owns stdout (results: text, or one JSON object per line with ``--json``) and stderr (progress and errors). Colour and
motion are for terminals only, and colour never with ``--no-color`` or ``NO_COLOR``.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar

import msgspec
import typer
from rich.console import Console, RenderableType

from gossamer.cli.views.advice import Place

if TYPE_CHECKING:
    from gossamer.node.home.folder import Home
    from gossamer.node.params import Params

T = TypeVar("T")
PANEL = "Everywhere"
WIDTH_WITHOUT_TERMINAL = 160


def named_path(text: str | Path) -> Path:
    """What a person named as a path, or a default. Raises BadParameter for empty text, the current folder to Path."""
    if isinstance(text, str) and not text.strip():
        raise typer.BadParameter("it is empty; is a variable that the command takes it from not set?")
    try:
        return Path(text).expanduser()  # A shell leaves that to us behind an equals sign.
    except RuntimeError as error:
        raise typer.BadParameter(f"there is no user {str(text)[1:].split('/')[0]}") from error


HomeOption = Annotated[
    Path | None,
    typer.Option(
        "--home",
        metavar="PATH",
        help="Keep everything of this node here.",
        rich_help_panel=PANEL,
        parser=named_path,
    ),
]
JsonFlag = Annotated[
    bool, typer.Option("--json", help="Print JSON, one object per line.", rich_help_panel=PANEL)
]
QuietFlag = Annotated[
    bool, typer.Option("--quiet", "-q", help="No progress on stderr.", rich_help_panel=PANEL)
]
DebugFlag = Annotated[
    bool, typer.Option("--debug", help="Log everything; show tracebacks.", rich_help_panel=PANEL)
]
NoColorFlag = Annotated[
    bool, typer.Option("--no-color", help="Plain text, also on a terminal.", rich_help_panel=PANEL)
]


@dataclass(frozen=True, slots=True)
class Common:
    """The options that every command takes, before or after its name."""

    home_path: Path | None = None
    json: bool = False
    quiet: bool = False
    debug: bool = False
    no_color: bool = False

    @property
    def home(self) -> Home:
        """The home these options, or the environment, name."""
        from gossamer.node.home.folder import Home

        return replace(Home.locate(self.home_path, os.environ), typed=lambda text: self.place.typed(text))

    @property
    def log_level(self) -> Literal["debug", "warning"] | None:
        """What the options say of logging, if anything."""
        return "debug" if self.debug else "warning" if self.quiet else None

    def out(self) -> Console:
        """For results."""
        return self._console(sys.stdout)

    def err(self) -> Console:
        """For progress and remarks; silent with ``--quiet``."""
        return self._console(sys.stderr, quiet=self.quiet)

    @property
    def place(self) -> Place:
        """What commands in errors and hints are about."""
        return Place(None if self.home_path is None else str(self.home_path), settings=self.home.config_file)

    def hint(self, text: str) -> None:
        """Print a remark on stderr whose commands can be typed as they stand."""
        self.err().print(self.place.typed(text), markup=False, soft_wrap=True)

    def print(self, result: object, text: RenderableType) -> None:
        """Print ``result``: itself as JSON with ``--json``, else as ``text``."""
        if self.json:
            # JSON is UTF-8, whatever the terminal shows.
            sys.stdout.buffer.write(msgspec.json.encode(result) + b"\n")
            sys.stdout.flush()
        else:
            self.out().print(text, soft_wrap=isinstance(text, str))

    def ask(
        self,
        method: str,
        params: Params | None = None,
        *,
        result_type: type[T] = dict,  # type: ignore[assignment]
        timeout_s: float = 30.0,
    ) -> T:
        """Ask the node that runs in this home; one that does not listen yet is waited for."""
        from gossamer.cli.unresponsive import naming_who_is_silent, once_started
        from gossamer.node.daemon.control.socket import call

        socket = self.home.control_socket
        with naming_who_is_silent(self.home):
            return once_started(
                self, lambda: call(socket, method, params, result_type=result_type, timeout_s=timeout_s)
            )

    def warn(self, text: str) -> None:
        """Print a warning on stderr, also with ``--quiet``. Its commands can be typed as they stand."""
        self._console(sys.stderr).print(self.place.typed(text), markup=False, soft_wrap=True, style="yellow")

    def working(self, doing: str) -> AbstractContextManager[None]:
        """Show on stderr what the block is ``doing``, if it takes a while; not with ``--quiet`` or ``--json``."""
        from gossamer.node.daemon.monitoring.activity import ACTIVITY

        def report(text: str, seconds: int) -> None:
            self.err().print(f"{text} ... {seconds} s", markup=False, soft_wrap=True)

        if self.quiet or self.json:
            return nullcontext()
        return ACTIVITY.shown(doing, report, in_place=sys.stderr.isatty())

    def show_log(self) -> None:
        """Show on stderr what is logged while this command does work of its own, such as a download."""
        from gossamer.node.daemon.monitoring.logs import set_up_logging
        from gossamer.node.home.config import NodeConfig

        config = NodeConfig(log_level=self.log_level or "info", log_format="console")
        set_up_logging(config, color=not self.no_color)

    def _console(self, stream: Any, *, quiet: bool = False) -> Console:
        plain = self.no_color or bool(os.environ.get("NO_COLOR"))
        width = None if stream.isatty() else WIDTH_WITHOUT_TERMINAL
        return Console(
            file=stream,
            no_color=plain,
            color_system=None if self.no_color else "auto",
            highlight=False,
            quiet=quiet,
            width=width,
            emoji=False,
        )


_COMMON_PARAMETERS = [
    inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
    for name, default, annotation in [
        ("home_path", None, HomeOption),
        ("json", False, JsonFlag),
        ("quiet", False, QuietFlag),
        ("debug", False, DebugFlag),
        ("no_color", False, NoColorFlag),
    ]
]


def command(app: typer.Typer, name: str | None = None, **settings: Any) -> Callable[[T], T]:
    """Register ``function(common, ...)`` as a command whose ``common`` is filled from the common options."""

    def register(function: Any) -> Any:
        @functools.wraps(function)
        def run(ctx: typer.Context, **values: Any) -> None:
            before: Common = ctx.find_root().obj or Common()
            here = {parameter.name: values.pop(parameter.name) for parameter in _COMMON_PARAMETERS}
            merged = {key: value or getattr(before, key) for key, value in here.items()}
            function(Common(**merged), **values)

        signature = inspect.signature(function, eval_str=True)
        own = list(signature.parameters.values())[1:]
        context = inspect.Parameter("ctx", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context)
        own = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in own]
        run.__signature__ = inspect.Signature([context, *own, *_COMMON_PARAMETERS])  # type: ignore[attr-defined]
        run.__annotations__ = {p.name: p.annotation for p in [context, *own, *_COMMON_PARAMETERS]}
        app.command(name, **settings)(run)
        return function

    return register


def remember_global_options(
    ctx: typer.Context,
    home_path: HomeOption = None,
    json: JsonFlag = False,
    quiet: QuietFlag = False,
    debug: DebugFlag = False,
    no_color: NoColorFlag = False,
) -> None:
    """Callback of the root command: keep the options given before the command's name."""
    ctx.obj = Common(home_path, json, quiet, debug, no_color)
