"""Commands that need no running node: config, keys, version and help."""

import dataclasses
import os
from importlib.metadata import version as version_of
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, command
from gossamer.cli.views.status import plain_table
from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.common.system import files
from gossamer.common.system.access import PRIVATE
from gossamer.node.home.config import ConfigError, describe_settings, setting_as_toml
from gossamer.node.home.config_file import load_config
from gossamer.node.runs.run_options import load_run_config
from gossamer.node.status import NodeStatus
from gossamer.training.spec.models import HuggingFaceSpec, ModelSpec

config_app = typer.Typer(
    help="Inspect and check this node's settings, paths and limits.", no_args_is_help=True
)
keys_app = typer.Typer(help="Show or replace this node's identity key.", no_args_is_help=True)


@command(config_app, "show")
def config_show(common: CommandContext) -> None:
    """Show every setting with its value and where the value comes from, including the options of the last run.

    A changed setting that the running node has not applied is marked as awaiting a restart.
    """
    try:
        loaded = load_run_config(common.home, common.home.remembered_run(), os.environ)
    except ConfigError:
        # Error messages point to this command for the list of settings, so print the list anyway.
        if not common.json:
            table = plain_table("setting", "example", "description", overflow="fold")
            for key, (about, example) in describe_settings().items():
                table.add_row(key, example, about)
            common.out().print(table)
        raise
    table = plain_table("setting", "value", "from", overflow="fold")
    result = {}
    awaiting = _awaiting_restart(common)
    for key, origin in loaded.origins.items():
        value = getattr(loaded.config, key)
        note = " [yellow](awaits a restart)[/]" if key in awaiting else ""
        table.add_row(key, "" if value is None else escape(setting_as_toml(key, value)), origin + note)
        result[key] = {"value": str(value) if isinstance(value, Path) else value, "origin": origin}
        if key in awaiting:
            result[key]["awaits_restart"] = True
    # Scripts expect a boolean. The origin distinguishes the automatic choice from an explicit false.
    result["compile"]["value"] = bool(loaded.config.compile)
    common.print(result, table)


def _awaiting_restart(common: CommandContext) -> list[str]:
    """Return the changed settings that a running node has not applied."""
    try:
        return common.request("status", result_type=NodeStatus, timeout_s=3.0).awaiting_restart
    except GossamerError:
        return []


@command(config_app, "paths")
def config_paths(common: CommandContext) -> None:
    """Show where this node stores its key, settings, runs and logs."""
    home = common.home
    run = home.remembered_run()
    paths = {
        "config": home.config_file,
        "identity": home.identity_file,
        **({} if run is None else {"swarm key": home.swarm_key_file(run)}),
        "runs": home.runs_folder,
        "logs": home.logs_folder,
        "lock": home.lock_file,
        "control": home.control_socket,
    }
    table = plain_table("name", "path", "", overflow="fold")
    for name, path in paths.items():
        table.add_row(name, escape(str(path)), "" if path.exists() else "not created yet")
    common.print({name: str(path) for name, path in paths.items()}, table)


@command(config_app, "limits")
def config_limits(common: CommandContext) -> None:
    """Show the limits on the memory, traffic and time that a peer can make this node spend."""
    limits = dataclasses.asdict(Limits())
    table = plain_table("limit", "value", overflow="fold")
    for name, value in limits.items():
        table.add_row(name, f"{value:,}")
    common.print(limits, table)


@command(config_app, "check")
def config_check(
    common: CommandContext,
    spec: Annotated[
        Path | None, typer.Argument(metavar="SPEC.toml", help="Run spec to validate as well.")
    ] = None,
) -> None:
    """Validate this node's settings and, optionally, a run spec.

    Prints the run id of a valid spec.
    """
    file = common.home.config_file
    load_config(file, os.environ)
    settings = str(file) if file.exists() else f"{file} (not found: using defaults)"
    result: dict[str, object] = {"config": settings}
    lines = [f"config  {escape(settings)}  ok"]
    if spec is not None:
        from gossamer.node.runs.spec_files import read_in_home
        from gossamer.training.spec.run_spec import run_id

        read = read_in_home(common.home, spec)
        loaded = read.spec
        result |= {"spec": str(spec), "run_id": run_id(loaded).hex(), "parameters": loaded.model.parameters}
        lines.append(
            f"spec    {escape(str(spec))}  ok: {escape(loaded.name)}, {_describe_model(loaded.model)}"
        )
        if loaded.model.parameters:
            lines.append(f"run id  {run_id(loaded).hex()}")
        result["recipe"] = loaded.recipe
        if read.note:
            lines.append(f"note    {escape(read.note)}")
    common.print(result, "\n".join(lines))


def _describe_model(model: ModelSpec) -> str:
    if model.parameters:
        return f"{model.parameters:,} parameters"
    named = model.name if isinstance(model, HuggingFaceSpec) and model.name else "from --base DIRECTORY"
    return f"model {named}; the run id is known once the model is looked up at startup"


@command(keys_app, "show")
def keys_show(common: CommandContext) -> None:
    """Show this node's peer id and the path of its key file.

    The peer id encodes the public key. The private key is never printed.
    """
    from gossamer.p2p.identity.keys import Identity

    file = common.home.identity_file
    peer = Identity.load(file).peer
    common.print(
        {"peer": peer, "file": str(file)},
        f"peer  {peer}\nkey   {escape(str(file))} (private: back it up, never share it)",
    )


@command(keys_app, "renew")
def keys_renew(common: CommandContext) -> None:
    """Replace this home's identity key, for example after copying the home.

    Training progress is kept, and the old key is saved next to the new one. In each stored run of which the old key
    is a steward, the new one becomes a steward too.
    """
    import trio

    from gossamer.node.daemon.context import wall_time_s
    from gossamer.node.runs.succession import appoint_successor
    from gossamer.p2p.identity.keys import Identity

    home = common.home
    file = home.identity_file
    with home.lock(), home.translate_errors():
        old, new = Identity.load(file), Identity.generate()
        former, peer = old.peer, new.peer
        stewarded = trio.run(appoint_successor, home, old, peer, wall_time_s())
        backup = file.with_name(f"identity-{former[-8:]}.key")
        files.replace(file, backup)
        new.save(file)
    common.print(
        {
            "peer": peer,
            "file": str(file),
            "former": {"peer": former, "file": str(backup)},
            "steward_of": stewarded,
        },
        f"peer    {peer}  {escape(str(file))} (new, {PRIVATE}: back it up)\n"
        f"former  {former}  {escape(str(backup))} (do not use it while another node does)",
    )
    if stewarded:
        common.hint(f"steward both keys are now stewards of {', '.join(stewarded)}")
    common.hint("next    resume the same run: gossamer run")


def version(common: CommandContext) -> None:
    """Show the versions of gossamer and its main dependencies."""
    names = ("gossamer", "libp2p", "torch", "trio", "cbor2", "blake3")
    versions = {name: version_of(name) for name in names}
    common.print(versions, "\n".join(f"{name:<9} {number}" for name, number in versions.items()))
