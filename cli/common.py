"""Global options, command registration and output.

Results go to stdout, as text or, with ``--json``, as one JSON object per line. Progress and errors go to
stderr. Colour and animation are used only on terminals; ``--no-color`` and ``NO_COLOR`` turn colour off.
"""

import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, is_dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import typer
from rich.console import Console, RenderableType

from gossamer.cli.views.advice import CommandTarget
from gossamer.common.errors import UsageError
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home

if TYPE_CHECKING:
    from gossamer.node.params import Params

PANEL = "Global options"
WIDTH_WITHOUT_TERMINAL = 160


def parse_path(text: str | Path) -> Path:
    """Parse a path argument. Raises BadParameter for an empty string, which ``Path`` would read as ``.``."""
    if isinstance(text, str) and not text.strip():
        raise typer.BadParameter("the path is empty; is a shell variable unset?")
    try:
        return Path(text).expanduser()  # Shells do not expand ~ after an equals sign.
    except RuntimeError as error:
        raise typer.BadParameter(f"there is no user {str(text)[1:].split('/')[0]}") from error


def path_option(flag: str, metavar: str, help: str) -> Any:
    return typer.Option(flag, metavar=metavar, help=help, parser=parse_path)


HomeOption = Annotated[
    Path | None,
    typer.Option(
        "--home",
        metavar="PATH",
        help="Folder for this node's key, settings, checkpoints and logs. Overrides GOSSAMER_HOME.",
        rich_help_panel=PANEL,
        parser=parse_path,
    ),
]
JsonFlag = Annotated[
    bool, typer.Option("--json", help="Print JSON, one object per line.", rich_help_panel=PANEL)
]
QuietFlag = Annotated[
    bool, typer.Option("--quiet", "-q", help="Do not print progress to stderr.", rich_help_panel=PANEL)
]
DebugFlag = Annotated[
    bool, typer.Option("--debug", help="Log at debug level and show tracebacks.", rich_help_panel=PANEL)
]
NoColorFlag = Annotated[
    bool, typer.Option("--no-color", help="Disable colored output.", rich_help_panel=PANEL)
]


@dataclass(frozen=True, slots=True)
class CommandContext:
    """The global options, which every command accepts before or after its name."""

    home_path: Path | None = None
    json: bool = False
    quiet: bool = False
    debug: bool = False
    no_color: bool = False

    @property
    def home(self) -> Home:
        return Home.locate(self.home_path, os.environ).adapting(lambda text: self.target.adapt(text))

    @property
    def log_level(self) -> Literal["debug", "warning"] | None:
        return "debug" if self.debug else "warning" if self.quiet else None

    def out(self) -> Console:
        return self._console(sys.stdout)

    def err(self) -> Console:
        """Return the console for progress and hints (stderr), which ``--quiet`` silences."""
        return self._console(sys.stderr, quiet=self.quiet)

    @property
    def target(self) -> CommandTarget:
        """The home that suggested commands must refer to."""
        return CommandTarget(
            None if self.home_path is None else str(self.home_path), settings=self.home.config_file
        )

    def hint(self, text: str) -> None:
        """Print a hint on stderr, with its commands adapted to this home."""
        self.err().print(self.target.adapt(text), markup=False, soft_wrap=True)

    def print(self, result: object, text: RenderableType) -> None:
        """Print ``result`` as JSON if ``--json`` was given, and ``text`` otherwise."""
        if self.json:
            # JSON is always UTF-8, regardless of the terminal's encoding.
            sys.stdout.buffer.write(msgspec.json.encode(result) + b"\n")
            sys.stdout.flush()
        else:
            self.out().print(text, soft_wrap=isinstance(text, str))

    def request[T](
        self,
        method: str,
        params: Params | None = None,
        *,
        result_type: type[T] = dict,  # type: ignore[assignment]
        timeout_s: float = 30.0,
    ) -> T:
        """Call a control-socket method of this home's node, waiting for the node if it is still starting."""
        from gossamer.cli.unresponsive import explain_unresponsive, retry_while_starting
        from gossamer.node.daemon.control.socket import call

        socket = self.home.control_socket
        with explain_unresponsive(self.home):
            return retry_while_starting(
                self, lambda: call(socket, method, params, result_type=result_type, timeout_s=timeout_s)
            )

    def warn(self, text: str) -> None:
        """Print a warning on stderr even with ``--quiet``, with its commands adapted to this home."""
        self._console(sys.stderr).print(self.target.adapt(text), markup=False, soft_wrap=True, style="yellow")

    def activity(self, description: str) -> AbstractContextManager[None]:
        """Show ``description`` on stderr if the block takes a while, unless ``--quiet`` or ``--json`` was given."""
        from gossamer.node.daemon.monitoring.activity import ACTIVITY

        def report(text: str, seconds: int) -> None:
            self.err().print(f"{text} ... {seconds} s", markup=False, soft_wrap=True)

        if self.quiet or self.json:
            return nullcontext()
        return ACTIVITY.shown(description, report, in_place=sys.stderr.isatty())

    def doing(self, description: str) -> None:
        """Change the description of the current activity."""
        from gossamer.node.daemon.monitoring.activity import ACTIVITY

        ACTIVITY.set(description)

    def show_log(self, *, brief: bool = False) -> None:
        """Send log output to stderr, for commands that do slow work themselves, such as a download.

        With ``brief``, a terminal gets only the notes and warnings, so the command must show its ``activity``.
        """
        from gossamer.node.daemon.monitoring.logs import set_up_logging

        config = NodeConfig(
            log_level=self.log_level or "info", log_format="auto" if sys.stderr.isatty() else "console"
        )
        set_up_logging(config, color=not self.no_color, details=Path(os.devnull) if brief else None)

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


def _parameters_of(function: Any) -> list[inspect.Parameter]:
    return list(inspect.signature(function, eval_str=True).parameters.values())


def _is_group(parameter: inspect.Parameter) -> bool:
    return isinstance(parameter.annotation, type) and is_dataclass(parameter.annotation)


def _flattened(parameters: list[inspect.Parameter]) -> Iterator[inspect.Parameter]:
    for parameter in parameters:
        if _is_group(parameter):
            yield from _flattened(_parameters_of(parameter.annotation))
        else:
            yield parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)


def _grouped(parameters: list[inspect.Parameter], values: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments for ``parameters``, given the ``values`` of the flattened ones."""
    arguments = {}
    for parameter in parameters:
        if _is_group(parameter):
            group = parameter.annotation
            arguments[parameter.name] = group(**_grouped(_parameters_of(group), values))
        else:
            arguments[parameter.name] = values[parameter.name]
    return arguments


def command[T](
    app: typer.Typer, name: str | None = None, *, is_default: bool = False, **settings: Any
) -> Callable[[T], T]:
    """Register ``function(common, ...)`` as a command, and pass it the global options as ``common``.

    A parameter whose type is a dataclass is a group of options: each field is an option or a further group. With
    ``is_default``, the function runs if ``app`` is called without a subcommand.
    """

    def register(function: Any) -> Any:
        parameters = _parameters_of(function)[1:]
        own = list(_flattened(parameters))

        @functools.wraps(function)
        def run(ctx: typer.Context, **values: Any) -> None:
            before: CommandContext = ctx.find_root().obj or CommandContext()
            after = {parameter.name: values.pop(parameter.name) for parameter in _COMMON_PARAMETERS}
            merged = {key: value or getattr(before, key) for key, value in after.items()}
            values = _grouped(parameters, values)
            if is_default and ctx.invoked_subcommand is not None:
                ctx.find_root().obj = CommandContext(**merged)
                # The options of `swarms --public show NAME` are meant for the subcommand.
                ctx.default_map = {
                    ctx.invoked_subcommand: {key: each for key, each in values.items() if each}
                }
                return
            try:
                function(CommandContext(**merged), **values)
            except UsageError as error:  # typer adds the usage line.
                if error.why or error.fix:
                    raise
                raise typer.BadParameter(error.what) from error

        context = inspect.Parameter("ctx", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context)
        run.__signature__ = inspect.Signature([context, *own, *_COMMON_PARAMETERS])  # type: ignore[attr-defined]
        run.__annotations__ = {p.name: p.annotation for p in [context, *own, *_COMMON_PARAMETERS]}
        (app.callback(invoke_without_command=True) if is_default else app.command(name, **settings))(run)
        return function

    return register


def store_global_options(
    ctx: typer.Context,
    home_path: HomeOption = None,
    json: JsonFlag = False,
    quiet: QuietFlag = False,
    debug: DebugFlag = False,
    no_color: NoColorFlag = False,
) -> None:
    """Store the global options given before the command name. This is the root command's callback."""
    ctx.obj = CommandContext(home_path, json, quiet, debug, no_color)
