"""Generate docs/CLI.md from the commands' help texts."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import typer

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.weights import MODEL_HELP, WEIGHTS_HELP
from gossamer.cli.main import app
from scripts.reference.rendering import bounds_text, page, prose, table, table_without_repeats

INTRODUCTION = f"""
`gossamer COMMAND --help` prints the same information. Results go to standard output; progress and errors go to
standard error. An option that corresponds to a [setting](SETTINGS.md) overrides it, and
[applies again](JOINING.md#resuming) when the run resumes. "`A` through `B`" stands for those rows of an earlier table.

Several commands take `--which`. {MODEL_HELP}
"""
HEADER = ["Parameter", "Description"]
COMPLETION = ("--install-completion", "--show-completion")
"""Options of the root command that subcommands do not share."""


def render() -> str:
    root: Any = typer.main.get_command(app)
    shared = {parameter.opts[0] for parameter in root.params}.difference(COMPLETION)
    commands = dict(_commands(root, "gossamer"))
    seen: dict[str, str] = {}
    return page(
        "Command reference",
        INTRODUCTION,
        "## Global options",
        f"Every command accepts these, except that `{COMPLETION[0]}` and `{COMPLETION[1]}` are used without a command.",
        table(HEADER, map(_row, root.params)),
        *(block for path, command in commands.items() for block in _section(path, command, shared, seen)),
        "## Exit codes",
        table(["Code", "Meaning"], ([str(code.value), prose(code.meaning)] for code in ExitCode)),
    )


def _commands(group: Any, path: str) -> Iterator[tuple[str, Any]]:
    for name, command in getattr(group, "commands", {}).items():
        if not command.hidden:
            yield f"{path} {name}", command
            yield from _commands(command, f"{path} {name}")


def _section(path: str, command: Any, shared: set[str], seen: dict[str, str]) -> Iterator[str]:
    yield f"{'#' * (path.count(' ') + 1)} {path}"
    yield prose(command.help)
    parameters = [each for each in command.params if not each.hidden and each.opts[0] not in shared]
    parameters.sort(key=_is_argument, reverse=True)
    yield table_without_repeats(HEADER, map(_row, parameters), path, seen)


def _row(parameter: Any) -> list[str]:
    assert parameter.help, f"{parameter.name} has no help text"
    text = parameter.help.removeprefix(MODEL_HELP).removeprefix(WEIGHTS_HELP)
    return [_name(parameter) + _value(parameter), prose(text) + _default(parameter)]


def _is_argument(parameter: Any) -> bool:
    return parameter.param_type_name == "argument"


def _metavar(parameter: Any) -> str:
    return (parameter.metavar or parameter.name.upper()).removeprefix("[").replace("...]", "...").strip("]")


def _name(parameter: Any) -> str:
    if _is_argument(parameter):
        return " or ".join(f"`{word}`" for word in _metavar(parameter).split("|"))
    return ", ".join(f"`{name}`" for name in [*parameter.opts, *parameter.secondary_opts])


def _value(parameter: Any) -> str:
    """Return what follows the name: an option's placeholder or choices, and any bounds."""
    if getattr(parameter, "is_flag", False):
        return ""
    # Older versions of typer keep choices and bounds on a click type, newer ones on the parameter.
    click_type = getattr(parameter, "type", None)
    annotation = getattr(getattr(parameter, "type_descriptor", None), "annotation", None)
    choices = (
        get_args(annotation) if get_origin(annotation) is Literal else getattr(click_type, "choices", ())
    )
    if choices and parameter.show_choices:
        return " " + " or ".join(choices)
    bounded = click_type or parameter
    bounds = bounds_text(getattr(bounded, "min", None), getattr(bounded, "max", None))
    if _is_argument(parameter):
        return bounds
    name = getattr(annotation, "__name__", None) or getattr(click_type, "name", "")
    placeholder = "N" if name.startswith("int") else "NUMBER" if name.startswith("float") else "TEXT"
    return " " + (parameter.metavar or placeholder).replace("|", " or ") + bounds


def _default(parameter: Any) -> str:
    if parameter.required:
        return " Required."
    default = parameter.default
    if default is True:
        return f" Default: `{parameter.opts[0]}`."
    has_default = isinstance(default, str | int | float | Path) and default is not False and default != ""
    return f" Default: `{default}`." if has_default else ""
