"""Commands that set up and start a node: init, run and join. Their bodies are imported late, to keep --help fast."""

from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from gossamer.cli.commands.hangups import exit_with_parent
from gossamer.cli.commands.node_options import NodeFlags
from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.data_options import mixed_data, single_data
from gossamer.cli.inputs.new_run_options import DataOption, EpsilonOption, NewRunOptions
from gossamer.cli.inputs.swarm_lists import From
from gossamer.common.system.access import PRIVATE

ForProgram = Annotated[bool, typer.Option("--for-program", hidden=True)]
"""Passed by ``gossamer.Swarm``. The node waits for the program to attach, and stops after it has left."""


def init(common: CommandContext) -> None:
    """Create this node's identity key and a commented settings file.

    Existing files are left unchanged.
    """
    from gossamer.node.home.creation import prepare_home

    home = common.home
    peer, new_key, new_config = prepare_home(home)
    lines = [
        f"identity  {peer}  {home.identity_file} ({'created, ' if new_key else 'kept, '}{PRIVATE}: back it up)",
        f"config    {home.config_file} ({'created: defaults, commented' if new_config else 'kept'})",
        common.target.adapt(
            "next      try it on this machine: gossamer testnet up    join others: gossamer join 'INVITE'"
        ),
    ]
    result = {
        "peer": peer,
        "identity": str(home.identity_file),
        "config": str(home.config_file),
        "created": {"identity": new_key, "config": new_config},
    }
    common.print(result, escape("\n".join(lines)))


def run(
    common: CommandContext,
    *,
    new_run: NewRunOptions,
    spec: Annotated[
        str | None,
        typer.Option(
            "--run",
            metavar="SPEC.toml|RUN",
            help="Run spec file, run id, or a run that `gossamer runs` lists. Defaults to the last run of this home.",
        ),
    ] = None,
    private: Annotated[
        bool | None,
        typer.Option(
            "--private/--no-private",
            help="A new run admits only those whom a member invites. With --no-private, anyone who reaches this"
            " node can join it. --private also closes a stored run that is open.",
        ),
    ] = None,
    flags: NodeFlags,
    parent: Annotated[int | None, typer.Option("--parent", hidden=True)] = None,
    key_file: Annotated[Path | None, typer.Option("--swarm-key", hidden=True)] = None,
    for_program: ForProgram = False,
) -> None:
    """Fine-tune or pretrain a model, start a run from a spec, or resume the last run.

    With --model and --data, it plans a run and prints an invite. Repeat the command to resume that run.

    The node trains and merges with the other members until you stop it. In a run of `gossamer.Swarm`, it holds the
    weights and waits for a program.

    Press Ctrl-C once to write a checkpoint and leave cleanly, or twice to exit immediately.
    """
    from gossamer.cli.commands import launch, quick_start

    if parent is not None:
        exit_with_parent(parent)
    new_run.check_without_spec(spec)
    first, others = mixed_data(new_run.data, new_run.mix)
    request = launch.request_of(
        common,
        flags,
        first,
        "program" if for_program else "run",
        epsilon=new_run.epsilon,
        private=private,
        key_file=key_file,
        in_testnet=parent is not None,
    )
    fine_tune = quick_start.request_of(common, request, new_run, others)
    launch.run(common, request, spec, fine_tune)


def join(
    common: CommandContext,
    invite: Annotated[
        str,
        typer.Argument(
            metavar="INVITE|RUN_ID|NAME",
            help="An invite from `gossamer invite` (in quotes, or - to read it from standard input), a run id, "
            "or a name or id that `gossamer swarms` lists.",
        ),
    ],
    *,
    data: DataOption = None,
    epsilon: EpsilonOption = None,
    flags: NodeFlags,
    source: From = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Join a public swarm without looking at it first.")
    ] = False,
    wait: Annotated[
        bool, typer.Option("--wait", help="If the swarm is full, wait up to a day for a seat.")
    ] = False,
    for_program: ForProgram = False,
) -> None:
    """Join a swarm by invite, run id or name.

    Creates an identity if needed, fetches the run spec and the model from the members, and starts training.
    On a terminal, it first shows a swarm that is open to anyone, as `gossamer swarms show` does, and asks.
    """
    from gossamer.cli.commands import launch

    request = launch.request_of(
        common, flags, single_data(data), "program" if for_program else "join", epsilon=epsilon
    )
    launch.join(common, request, invite, source, yes=yes, wait=wait)
