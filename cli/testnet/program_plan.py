"""Turns the options of ``testnet up -- PROGRAM`` into a ``LaunchPlan``."""

import shutil

import typer

from gossamer.cli.inputs.new_run_options import NewRunOptions, as_arguments
from gossamer.cli.testnet.options import UpOptions
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.common.errors import GossamerError


def prepare_program(options: UpOptions, new_run: NewRunOptions, program: list[str]) -> LaunchPlan:
    """Raises GossamerError or BadParameter."""
    of_run = as_arguments(
        ("--run", options.run),
        ("--seed", options.seed),
        ("--base", options.base),
        ("--device", options.device),
        ("--columns", options.columns),
        ("--public", options.public),
    )
    if flags := [word for word in (*of_run, *new_run.arguments()) if word.startswith("--")]:
        raise typer.BadParameter(
            f"{', '.join(flags)} cannot describe a program: put its own options after it"
        )
    if shutil.which(program[0]) is None:
        raise GossamerError(
            f"there is no command {program[0]}",
            fix="name your program in full: gossamer testnet up -- python train.py",
        )
    (folder := options.folder.resolve()).mkdir(parents=True, exist_ok=True)
    return LaunchPlan(
        folder=folder,
        spec=None,
        nodes=options.nodes,
        alone=options.alone,
        keep=options.keep or options.detach,
        kill_demo=options.kill_demo,
        fresh=options.fresh,
        program=tuple(program),
    )
