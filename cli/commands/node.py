"""Commands that make this machine a node: init, run, join.

Only ``run`` and ``join`` import torch and libp2p, and only once everything cheap has been checked; a rendezvous
(``--bootstrap-only``) needs no torch.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from gossamer.cli.commands.hangups import die_with
from gossamer.cli.commands.node_options import (
    Allow,
    Base,
    Bootstrap,
    BootstrapOnly,
    Data,
    Device,
    Dht,
    DisplayName,
    Lan,
    Linger,
    Listen,
    Metrics,
    ParentOption,
    Part,
    Private,
    Public,
    Relays,
    Threads,
    WaitFor,
)
from gossamer.cli.commands.startup import Start
from gossamer.cli.commands.swarms import From, find, listed_for
from gossamer.cli.common import Common, command
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.invites import RUN_ID, given_invite
from gossamer.cli.inputs.public_network import leads_nowhere, members_of, ways_in
from gossamer.cli.inputs.swarm_keys import make_private, take_swarm_key
from gossamer.common.errors import GossamerError

if TYPE_CHECKING:
    from gossamer.node.home.config import NodeConfig
    from gossamer.node.home.folder import Home
    from gossamer.training.spec.run_spec import RunSpec


NAME = "[a-z0-9][a-z0-9._-]{0,47}"
"""Of a run: an invite has a colon in it, and an id is longer."""


def register(app: typer.Typer) -> None:
    """Add this module's commands to ``app``."""
    for name, function in [("init", init), ("run", run), ("join", join)]:
        command(app, name, rich_help_panel="Take part")(function)


def init(common: Common) -> None:
    """Create this node's identity and its commented settings file; never touches existing ones."""
    made = prepare_home(common.home)
    home = common.home
    peer, key, config = made
    lines = [
        f"identity  {peer}  {home.identity_file} ({'created, ' if key else 'kept, '}mode 0600: back it up)",
        f"config    {home.config_file} ({'created: defaults, commented' if config else 'kept'})",
        common.place.typed(
            "next      try it on this machine: gossamer testnet up    join others: gossamer join 'INVITE'"
        ),
    ]
    result = {
        "peer": peer,
        "identity": str(home.identity_file),
        "config": str(home.config_file),
        "created": {"identity": key, "config": config},
    }
    common.print(result, escape("\n".join(lines)))


def run(
    common: Common,
    spec: Annotated[
        str | None,
        typer.Option("--run", metavar="SPEC.toml|RUN_ID", help="The run; the last one when not given."),
    ] = None,
    listen: Listen = None,
    bootstrap: Bootstrap = None,
    private: Private = False,
    public: Public = None,
    relays: Relays = None,
    allow: Allow = None,
    lan: Lan = None,
    dht: Dht = None,
    device: Device = None,
    threads: Threads = None,
    data: Data = None,
    base: Base = None,
    part: Part = None,
    wait_for: WaitFor = None,
    display_name: DisplayName = None,
    metrics_listen: Metrics = None,
    linger: Linger = True,
    bootstrap_only: BootstrapOnly = False,
    parent: ParentOption = None,
) -> None:
    """Run a node: train, exchange, merge, until Ctrl-C (once: checkpoint and goodbye; twice: at once)."""
    from gossamer.p2p.identity.keys import Identity

    if parent is not None:
        die_with(parent)
    home = common.home
    learning = {"device": device, "threads": threads, "data_path": data, "base_path": base, "part": part}
    learning |= {"wait_for": wait_for, "display_name": display_name}
    flags = _flags(listen, public, relays, allow, lan, dht, metrics_listen, learning)
    if bootstrap_only:
        _refuse_for_rendezvous(learning, linger=linger)
    config = _config(common, home, flags)
    if private and config.public:
        raise typer.BadParameter(
            "a swarm is private or public, and not both: leave out --private or --public"
        )
    known, entrances = ways_in(common, config, bootstrap)
    run_spec, run_id = _parse_run(spec)
    # Before the seconds that importing torch takes.
    peer = Identity.load(home.identity_file).peer
    if run_spec is None and run_id is None:
        home.last_run()
    if bootstrap_only and run_spec is not None and _leaves_base_open(run_spec, asked=False):
        raise GossamerError(
            "a rendezvous cannot start a run of a Hugging Face model",
            why="the id of such a run depends on the model, which a rendezvous does not load",
            fix="start the run on a machine that trains, and type here: gossamer join 'INVITE' --bootstrap-only",
        )
    with Start(common, config, trains=not bootstrap_only, supervised=parent is not None) as start:
        start.begin(peer, "" if run_spec is None else run_spec.name)
        if run_spec is not None:
            run_spec = based_on(run_spec, config, asked=base is not None, home=home)
        if run_spec is not None and not bootstrap_only:
            _look_at_past(common, run_spec)
        if private:
            make_private(common, run_spec, run_id)
        _live(
            home,
            config,
            spec=run_spec,
            run=run_id,
            bootstrap=known,
            entrances=entrances,
            linger=linger,
            bootstrap_only=bootstrap_only,
        )


def join(
    common: Common,
    invite: Annotated[
        str,
        typer.Argument(
            metavar="INVITE|RUN_ID|NAME",
            help="What a member's `gossamer invite` printed, in quotes, or - to read it from standard input; "
            "the id of a run; or the name of one on a list of swarms.",
        ),
    ],
    listen: Listen = None,
    bootstrap: Bootstrap = None,
    public: Public = None,
    relays: Relays = None,
    allow: Allow = None,
    lan: Lan = None,
    dht: Dht = None,
    device: Device = None,
    threads: Threads = None,
    data: Data = None,
    base: Base = None,
    part: Part = None,
    wait_for: WaitFor = None,
    display_name: DisplayName = None,
    metrics_listen: Metrics = None,
    linger: Linger = True,
    bootstrap_only: BootstrapOnly = False,
    source: From = None,
) -> None:
    """Join a swarm by invite, id or name: make an identity if there is none, fetch and check the run spec, run."""
    learning = {"device": device, "threads": threads, "data_path": data, "base_path": base, "part": part}
    learning |= {"wait_for": wait_for, "display_name": display_name}
    flags = _flags(listen, public, relays, allow, lan, dht, metrics_listen, learning)
    if bootstrap_only:
        _refuse_for_rendezvous(learning, linger=linger)
    home = common.home
    config = _config(common, home, flags)
    known, entrances = ways_in(common, config, bootstrap)
    # Before anything is drawn: it may be pasted into the terminal.
    given = None if re.fullmatch(NAME, invite) else given_invite(common, invite)
    with Start(common, config, trains=not bootstrap_only) as start:
        start.note("looking for the swarm")
        with common.working("looking for the swarm"):
            invited = None
            if given is None:
                run_id, listed = find(common, invite, source, entrances)
            else:
                invited, run_id = given
                listed = list(invited.addresses) if invited is not None else members_of(run_id, entrances)
                if invited is None and source:
                    listed += listed_for(common, run_id, source)
        addresses = [*listed, *known]
        peer, created, _ = prepare_home(home)
        if not addresses and not config.lan:
            raise leads_nowhere(run_id, entrances)
        err = common.err()
        err.print(f"identity  {peer}{' (new)' if created else ''}")
        err.print(
            f"run       {run_id.hex()[:16]}, by way of {len(addresses)} address{'' if len(addresses) == 1 else 'es'}"
        )
        told = None
        if invited is not None:
            with home.lock():
                told = take_swarm_key(home, invited)
        if told is not None:
            err.print(f"private   {told}", soft_wrap=True)
        start.begin(peer)
        _live(
            home,
            config,
            spec=None,
            run=run_id,
            bootstrap=addresses,
            entrances=entrances,
            linger=linger,
            bootstrap_only=bootstrap_only,
        )


def prepare_home(home: Home) -> tuple[str, bool, bool]:
    """Make what ``home`` lacks; returns the peer id, and whether the key and the settings file are new."""
    from gossamer.common.private_file import create_private
    from gossamer.node.home.config import default_config_text
    from gossamer.p2p.identity.keys import Identity

    home.create()
    with home.explaining():
        new_key = not home.identity_file.exists()
        identity = Identity.create(home.identity_file) if new_key else Identity.load(home.identity_file)
        new_config = not home.config_file.exists()
        if new_config:
            create_private(home.config_file, default_config_text().encode())
    return identity.peer, new_key, new_config


def _refuse_for_rendezvous(learning: Mapping[str, object], *, linger: bool) -> None:
    """What is about learning has no meaning for a node that does not learn."""
    given = [
        f"--{key.removesuffix('_path').replace('_', '-')}"
        for key, value in learning.items()
        if value is not None
    ]
    if not linger:
        given.append("--no-linger")
    if given:
        raise typer.BadParameter(f"--bootstrap-only trains nothing: leave out {', '.join(given)}")


def _flags(
    listen: list[str] | None,
    public: bool | None,
    relays: bool | None,
    allow: list[str] | None,
    lan: bool | None,
    dht: bool | None,
    metrics_listen: str | None,
    learning: Mapping[str, object],
) -> Mapping[str, object]:
    """What stands above config.toml."""
    return {
        "listen": listen or None,
        "public": public,
        "relays": relays,
        "allow": allow or None,
        "lan": lan,
        "dht": dht,
        "metrics_listen": metrics_listen,
        **learning,
    }


def _config(common: Common, home: Home, flags: Mapping[str, object]) -> NodeConfig:
    from gossamer.node.home.config_file import load_config

    return load_config(home.config_file, os.environ, {**flags, "log_level": common.log_level}).config


def _parse_run(text: str | None) -> tuple[RunSpec | None, bytes | None]:
    """A run id in hexadecimal, or a run spec's file, or neither."""
    from gossamer.training.spec.run_spec import load_run_spec

    if text is None:
        return None, None
    if re.fullmatch(RUN_ID, text):
        return None, bytes.fromhex(text)
    return load_run_spec(Path(text)), None


def _leaves_base_open(spec: RunSpec, *, asked: bool) -> bool:
    from gossamer.training.spec.models import HuggingFaceSpec
    from gossamer.training.spec.sections import OneByteSpec

    if isinstance(spec.model, HuggingFaceSpec):
        return not spec.model.files
    if isinstance(spec.one_byte, OneByteSpec):
        return asked and not spec.one_byte.base
    return asked and not spec.start


def based_on(spec: RunSpec, config: NodeConfig, *, asked: bool, home: Home | None = None) -> RunSpec:
    """``spec``, starting from the model at ``base_path``, or on the hub, unless it says itself what it starts from.

    ``asked``: whether the command line names that path, and not a setting that is there for other runs. ``home`` tells
    which runs have begun already.
    """
    import trio

    if not _leaves_base_open(spec, asked=asked):
        return spec
    # Not before, because a rendezvous has no use for torch.
    from gossamer.node.daemon.context import run_telling
    from gossamer.node.daemon.training_setup import check_data
    from gossamer.node.model.base import spec_based_on
    from gossamer.node.model.inspection import check_fits

    def begun(run: bytes) -> bool:
        return home is not None and home.run_folder(run).exists()

    async def find() -> RunSpec:
        if config.base_path is None:
            await check_fits(spec, config)
        return await spec_based_on(spec, config.base_path, begun=begun)

    if home is None:
        return trio.run(find)
    check_data(home, config, spec)
    found: RunSpec | None = trio.run(run_telling, home, config.name, spec, find)
    if found is None:
        raise typer.Exit
    return found


def _look_at_past(common: Common, spec: RunSpec) -> None:
    """Bring along what ``spec`` starts from, if an earlier run here has it.

    Say so where a changed file makes a new run of what looks like the last one.
    """
    from gossamer.node.model.past_runs import bring_along, past_run
    from gossamer.training.spec.run_spec import run_id

    home = common.home
    past, run = past_run(home, home.remembered_run()), run_id(spec)
    is_new = not home.run_folder(run).exists()
    bring_along(home, spec)
    if past is None or past.spec.name != spec.name or past.id == run or not past.step:
        return
    if spec.start or not is_new:
        return
    old, taken = past.id.hex(), min(past.step, past.spec.train.steps)
    common.hint(
        f"new run   the file of {spec.name} has changed, which makes it another run: it begins at step 0"
    )
    common.hint(f"before    {spec.name} ({old[:16]}) had {taken:,} of {past.spec.train.steps:,} steps")
    common.hint(
        f"next      or end this one, and go on from those: gossamer train continue more.toml --run {old}"
    )
    if past.step < past.spec.train.steps:
        common.hint(f"          or end it, and take the last steps of those: gossamer run --run {old}")


def _live(
    home: Home,
    config: NodeConfig,
    *,
    spec: RunSpec | None,
    run: bytes | None,
    bootstrap: Sequence[str],
    entrances: Sequence[str],
    linger: bool,
    bootstrap_only: bool,
) -> None:
    if bootstrap_only:
        from gossamer.node.daemon.rendezvous_daemon import run_rendezvous

        handed_over = run_rendezvous(
            home, config, spec=spec, run=run, bootstrap=bootstrap, entrances=entrances
        )
    else:
        from gossamer.node.daemon.node_daemon import run_node

        handed_over = run_node(
            home, config, spec=spec, run=run, bootstrap=bootstrap, entrances=entrances, linger=linger
        )
    if handed_over:
        raise typer.Exit(ExitCode.HANDED_OVER)
