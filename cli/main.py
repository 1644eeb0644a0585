"""The ``gossamer`` entry point: registers the commands and turns errors into a message and an exit code.

Startup must stay fast, so commands import torch, libp2p and trio only when they need them.
"""

import copy
import io
import os
import sys
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import typer
from typer.core import TyperGroup

from gossamer.cli.ballot.commands import ballot_app
from gossamer.cli.changes.commands import change, notice
from gossamer.cli.checks.doctor import doctor
from gossamer.cli.commands import (
    chat,
    control,
    dashboard,
    data,
    evaluate,
    export,
    home,
    invite,
    log,
    moderation,
    node,
    pause,
    runs,
    sample_data,
    swarms,
    top,
    train,
)
from gossamer.cli.commands.unprotect import unprotect
from gossamer.cli.common import CommandContext, command, store_global_options
from gossamer.cli.exit_codes import ExitCode, exit_code_of
from gossamer.cli.service.commands import service_app
from gossamer.cli.service.update import update
from gossamer.cli.service.volunteer import volunteer
from gossamer.cli.sim.commands import sim_app
from gossamer.cli.sim.compare import compare
from gossamer.cli.testnet.commands import testnet_app
from gossamer.cli.views.advice import CommandTarget
from gossamer.cli.views.model_text import model_text
from gossamer.cli.views.status import plain_table
from gossamer.common.errors import REPORT_BUG, GossamerError, leaves
from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.common.system.terminal import prepare_output
from gossamer.node.heap import use_large_pages
from gossamer.node.home.folder import Home

_PANELS: dict[str, dict[str, Any]] = {
    "Fine-tune or train a model": {
        "run": node.run,
        "join": node.join,
        "volunteer": volunteer,
        "invite": invite.invite,
        "data": data.data_app,
        "train": train.train_app,
    },
    "Use the result": {
        "chat": chat.chat,
        "export": export.export,
        "eval": evaluate.evaluate,
        "sample": chat.sample,
        "ballot": ballot_app,
    },
    "Try a swarm on this machine": {"testnet": testnet_app, "sim": sim_app},
    "Watch and control a node": {
        "status": control.status,
        "top": top.top,
        "dashboard": dashboard.dashboard,
        "picture": dashboard.picture,
        "peers": moderation.peers_app,
        "notice": notice,
        "start": control.start,
        "pause": pause.pause,
        "resume": pause.resume,
        "finish": control.finish,
        "stop": control.stop,
        "merge": control.merge_app,
        "log": log.log_app,
    },
    "Public swarms": {"swarms": swarms.swarms_app, "advertise": swarms.advertise},
    "This machine": {
        "doctor": doctor,
        "runs": runs.runs_app,
        "init": node.init,
        "service": service_app,
        "config": home.config_app,
        "keys": home.keys_app,
        "update": update,
        "version": home.version,
    },
}
"""The commands and command groups in each panel of ``--help``."""
_NAMES = (*(name for entries in _PANELS.values() for name in entries), "help")

_INTRODUCTION = f"""Fine-tune and train models together over the internet, with no central server.

\b
Get sample data:    gossamer data sample chats.jsonl
Start a fine-tune:  gossamer run --model {sample_data.SMALL_MODEL} --data FILE
Join a friend's:    gossamer join INVITE --data FILE
Talk to the result: gossamer chat
"""


class _RootGroup(TyperGroup):
    def list_commands(self, ctx: Any) -> list[str]:
        """Keep the order of the panels. Typer would list all groups after all commands."""
        return sorted(self.commands, key=_NAMES.index)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _tidy_help(self, ctx)
        return super().parse_args(ctx, args)


def _tidy_help(group: Any, ctx: Any) -> None:
    """Stop recent versions of typer from printing ``<bool>`` after flags, and a docstring's line breaks."""
    for parameter in group.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(group, "commands", {}).values():
        subcommand.help = "\n\n".join(
            " ".join(each.split()) for each in (subcommand.help or "").split("\n\n")
        )
        _tidy_help(subcommand, ctx)


app = typer.Typer(
    name="gossamer",
    help=_INTRODUCTION,
    cls=_RootGroup,
    callback=store_global_options,
    no_args_is_help=True,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
for panel, entries in _PANELS.items():
    for name, entry in entries.items():
        if isinstance(entry, typer.Typer):
            app.add_typer(entry, name=name, rich_help_panel=panel)
        else:
            command(app, name, rich_help_panel=panel)(entry)
command(data.data_app)(sample_data.sample)
command(data.data_app)(unprotect)
command(train.train_app)(change)
command(sim_app, "compare")(compare)
command(control.merge_app, "rollback")(moderation.rollback)

_UsageError: Any = typer.BadParameter.__base__
"""The base class of typer's usage errors, which typer does not export."""


@command(app, "help", rich_help_panel="This machine")
def show_help(
    common: CommandContext,
    topic: Annotated[
        Literal[("exit-codes", *_NAMES)] | None,  # type: ignore[valid-type]
        typer.Argument(metavar="TOPIC", help="A command, or exit-codes.", show_choices=False),
    ] = None,
    subcommand: Annotated[
        str | None, typer.Argument(metavar="SUBCOMMAND", help="One of that command's subcommands.")
    ] = None,
) -> None:
    """Show the help of a command, or the exit codes."""
    if topic == "exit-codes" or (topic is None and common.json):  # Scripts read the codes from `help --json`.
        table = plain_table("code", "meaning", overflow="fold")
        for code in ExitCode:
            table.add_row(str(int(code)), code.meaning)
        common.print({str(int(code)): code.meaning for code in ExitCode}, table)
    else:
        raise typer.Exit(main([*filter(None, (topic, subcommand)), "--help"]))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line and return its exit code. Never raises; prints tracebacks only with ``--debug``."""
    arguments = sys.argv[1:] if arguments is None else list(arguments)
    if arguments[:1] == ["--version"]:  # The conventional spelling.
        arguments[0] = "version"
    # Windows runs gossamer.exe as an archive. importlib.metadata would keep it open, and no update could replace it.
    sys.path[:] = [entry for entry in sys.path if not entry.lower().endswith(".exe")]
    use_large_pages()
    prepare_output()
    if isinstance(sys.stdout, io.TextIOWrapper):
        # On a Latin-1 terminal, replace characters such as progress bars instead of failing.
        sys.stdout.reconfigure(errors="replace")
    try:
        code = _app_for(arguments)(args=arguments, prog_name="gossamer", standalone_mode=False)
    except SystemExit as end:
        code = end.code
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    except _UsageError as error:
        if text := error.format_message():  # Empty if the help was printed instead.
            text = text.replace(": Value error, ", ": ", 1)  # Typer's validator adds that.
            _print_error(_usage(text, error.ctx, arguments), ExitCode.USAGE, arguments)
        return ExitCode.USAGE
    except BaseException as error:
        return _explain(error, arguments)
    return code if isinstance(code, int) else ExitCode.OK


def _app_for(arguments: Sequence[str]) -> typer.Typer:
    """Return ``app`` with only the command that ``arguments`` begin with, because typer builds every parser first."""
    commands = [each for each in app.registered_commands if each.name in arguments[:1]]
    groups = [each for each in app.registered_groups if each.name in arguments[:1]]
    if not commands and not groups:
        return app
    narrowed = copy.copy(app)
    narrowed.registered_commands, narrowed.registered_groups = commands, groups
    return narrowed


def _usage(text: str, context: typer.Context | None, arguments: Sequence[str]) -> GossamerError:
    if context is None:
        # The last option lacks its value. In this case the parser does not report the command.
        fix = " ".join(["gossamer", *_command_in(arguments), "--help"])
        return GossamerError(text, why="the command line ends before the option's value", fix=fix)
    form = " ".join(context.get_usage().split()).removeprefix("Usage: ")
    return GossamerError(text, why=f"usage: {form}", fix=f"{context.command_path} --help")


def _command_in(arguments: Sequence[str]) -> Iterator[str]:
    group: Any = typer.main.get_command(app)
    for word in arguments:
        commands = getattr(group, "commands", {})
        if word in commands:
            yield word
            group = commands[word]


def _explain(error: BaseException, arguments: Sequence[str]) -> ExitCode:
    """Print ``error``, which may be an exception group, and return its exit code."""
    causes = list(leaves(error))
    if any(isinstance(cause, KeyboardInterrupt) for cause in causes):
        return ExitCode.INTERRUPTED
    if "--debug" in arguments:
        traceback.print_exception(error)
    expected = [cause for cause in causes if isinstance(cause, GossamerError)]
    if len(expected) == len(causes):
        code, shown = exit_code_of(expected[0]), expected[0]
    else:
        code, shown = ExitCode.FAILED, _unexpected(error)
    _print_error(shown, code, arguments)
    return code


def _print_error(shown: GossamerError, code: ExitCode, arguments: Sequence[str]) -> None:
    target = _command_target(arguments)
    what, why, fix = (target.adapt(text) for text in (shown.what, shown.why, shown.fix))
    if "--json" in arguments:
        fields = {"code": int(code), "what": what, "why": why, "fix": fix}
        sys.stderr.write(msgspec.json.encode({"error": fields}).decode() + "\n")
        return
    console = CommandContext(no_color="--no-color" in arguments).err()
    for label, style, text in [("error", "bold red", what), ("why", "bold", why), ("fix", "bold green", fix)]:
        if text:
            console.print(f"[{style}]{label:<5}[/]", end=" ")
            console.print(model_text(text), markup=False, soft_wrap=True)  # An error may quote a peer.


def _command_target(arguments: Sequence[str]) -> CommandTarget:
    """Return the home or testnet that the command line refers to, for use in suggested commands."""
    named = CommandTarget.from_arguments(arguments)
    if named.testnet is not None and "--parent" not in arguments:
        return named  # Each node of a testnet has its own settings file.
    home = CommandTarget.from_arguments([word for word in arguments if word != "--parent"]).home
    settings = Home.locate(Path(home) if home else None, os.environ).config_file
    return CommandTarget(named.home, named.testnet, settings, named.model_option)


def _unexpected(error: BaseException) -> GossamerError:
    if any(map(is_out_of_memory, leaves(error))):
        return GossamerError(
            "out of memory",
            why="another program is using memory too, or the model needs more than estimated",
            fix="free some memory (for a GPU, see nvidia-smi), then resume from the last checkpoint: gossamer run",
        )
    try:
        with tempfile.NamedTemporaryFile(
            "w", prefix="gossamer-error-", suffix=".txt", encoding="utf-8", delete=False
        ) as file:
            file.write("".join(traceback.format_exception(error)))
        report = file.name
    except OSError:  # The disk is full, or no temporary folder is writable.
        report = "the output of the same command with --debug"
    return GossamerError(
        f"unexpected {type(error).__name__}: {error}",
        why="this is a bug in gossamer, not something you did",
        fix=f"{REPORT_BUG}, and attach {report}",
    )
