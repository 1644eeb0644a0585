"""The ``gossamer`` program: assembles the commands, and turns every error into three lines and an exit code.

Starting must stay quick: torch and libp2p are imported by ``gossamer run`` alone, trio by what talks to a node.
"""

from __future__ import annotations

import io
import os
import sys
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import typer
from rich.console import Console

from gossamer.cli.checks import doctor
from gossamer.cli.commands import control, node, swarms, train
from gossamer.cli.commands import home as home_commands
from gossamer.cli.common import Common, remember_global_options
from gossamer.cli.exit_codes import ExitCode, exit_code_of
from gossamer.cli.help_flags import RootGroup
from gossamer.cli.service import commands as service_commands
from gossamer.cli.sim import commands as sim_commands
from gossamer.cli.sim import compare as sim_compare
from gossamer.cli.testnet import commands as testnet
from gossamer.cli.views.advice import Place
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.process.heap import use_large_pages

app = typer.Typer(
    name="gossamer",
    help="Train neural networks over a peer-to-peer network with no central server.\n\n"
    "Try it on this machine: [bold]gossamer testnet up[/bold]",
    cls=RootGroup,
    callback=remember_global_options,
    no_args_is_help=True,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
node.register(app)
swarms.register(app)
train.register(app)
control.register(app)
testnet.register(app)
sim_commands.register(app)
sim_compare.register(sim_commands.sim_app)
doctor.register(app)
service_commands.register(app)
home_commands.register(app)

_Misuse: Any = typer.BadParameter.__base__
"""What typer raises for any command line that it cannot use; it exports no name for it."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command line; returns its exit code. Never raises, and never shows a traceback unasked."""
    arguments = sys.argv[1:] if arguments is None else list(arguments)
    if arguments[:1] == ["--version"]:  # As other programs have it.
        arguments[0] = "version"
    use_large_pages()
    if isinstance(sys.stdout, io.TextIOWrapper):
        # A bar that a Latin-1 terminal cannot show is no reason to show nothing.
        sys.stdout.reconfigure(errors="replace")
    try:
        code = app(args=arguments, prog_name="gossamer", standalone_mode=False)
    except SystemExit as end:
        code = end.code
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    except _Misuse as misuse:
        if text := misuse.format_message():  # else its help has been shown instead
            _print_error(_usage(text, misuse.ctx, arguments), ExitCode.USAGE, arguments)
        return ExitCode.USAGE
    except BaseException as error:
        return _explain(error, arguments)
    return code if isinstance(code, int) else ExitCode.OK


def _usage(text: str, context: typer.Context | None, arguments: Sequence[str]) -> GossamerError:
    if context is None:
        # An option that is the last word and lacks its value: the parser does not say of which command.
        fix = " ".join(["gossamer", *_command_in(arguments), "--help"])
        return GossamerError(text, why="the line ends where its value should come", fix=fix)
    form = " ".join(context.get_usage().split()).removeprefix("Usage: ")
    return GossamerError(text, why=f"the form is: {form}", fix=f"{context.command_path} --help")


def _command_in(arguments: Sequence[str]) -> Iterator[str]:
    """The words of ``arguments`` that name a command."""
    group: Any = typer.main.get_command(app)
    for word in arguments:
        commands = getattr(group, "commands", {})
        if word in commands:
            yield word
            group = commands[word]


def _explain(error: BaseException, arguments: Sequence[str]) -> ExitCode:
    """Print ``error``, with the errors in groups of it, and choose the exit code."""
    causes = list(_causes(error))
    if any(isinstance(cause, KeyboardInterrupt) for cause in causes):
        return ExitCode.INTERRUPTED
    if "--debug" in arguments:
        traceback.print_exception(error)
    readable = [cause for cause in causes if isinstance(cause, GossamerError)]
    if len(readable) == len(causes):
        code, shown = exit_code_of(readable[0]), readable[0]
    else:
        code, shown = ExitCode.FAILED, _unexpected(error)
    _print_error(shown, code, arguments)
    return code


def _print_error(shown: GossamerError, code: ExitCode, arguments: Sequence[str]) -> None:
    """For a person, or as JSON for a program; on stderr."""
    place = _place(arguments)
    what, why, fix = (place.typed(text) for text in (shown.what, shown.why, shown.fix))
    if "--json" in arguments:
        about = {"code": int(code), "what": what, "why": why, "fix": fix}
        sys.stderr.write(msgspec.json.encode({"error": about}).decode() + "\n")
        return
    console: Console = Common(no_color="--no-color" in arguments).err()
    for label, style, text in [
        ("error", "bold red", what),
        ("why", "bold", why),
        ("fix", "bold green", fix),
    ]:
        if text:
            console.print(f"[{style}]{label:<5}[/]", end=" ")
            console.print(text, markup=False, soft_wrap=True)


def _place(arguments: Sequence[str]) -> Place:
    """What the command line is about, for the commands that are printed."""
    from gossamer.node.home.folder import Home

    named = Place.named_in(arguments)
    if named.testnet is not None and "--parent" not in arguments:
        return named  # whose nodes have settings of their own
    home = Home.locate(Path(named.home) if named.home else None, os.environ)
    return Place(named.home, named.testnet, home.config_file)


def _unexpected(error: BaseException) -> GossamerError:
    # That of torch has no other base than RuntimeError, and torch is not imported for it.
    if any(type(cause).__name__ in ("OutOfMemoryError", "MemoryError") for cause in _causes(error)):
        return GossamerError(
            "there is not enough memory",
            why="another program uses it too, or the model needs more than was estimated",
            fix="free some (of a GPU, nvidia-smi says who has it), then go on from the last checkpoint: gossamer run",
        )
    try:
        with tempfile.NamedTemporaryFile(
            "w", prefix="gossamer-error-", suffix=".txt", encoding="utf-8", delete=False
        ) as file:
            file.write("".join(traceback.format_exception(error)))
        report = file.name
    except OSError:  # no room for a file, or no folder that takes one
        report = "what the same command prints with --debug"
    return GossamerError(
        f"unexpected {type(error).__name__}: {error}",
        why="this is a bug in gossamer, not something you did",
        fix=f"please report it with {report}",
    )


def _causes(error: BaseException) -> Iterator[BaseException]:
    """The errors inside nurseries' groups, or ``error`` itself."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _causes(inner)
    else:
        yield error
