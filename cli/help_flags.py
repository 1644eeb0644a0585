"""Stop recent versions of typer from printing ``<bool>`` after flags in ``--help``."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup


class RootGroup(TyperGroup):
    """The top-level ``gossamer`` command."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _hide_flag_types(self, ctx)
        return super().parse_args(ctx, args)


def _hide_flag_types(command: Any, ctx: Any) -> None:
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_types(subcommand, ctx)
