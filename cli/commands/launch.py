"""The bodies of ``run`` and ``join``: name a target, have ``node/starting/`` decide the start, report it and serve it.

torch and libp2p are imported only after all cheap checks have passed. A rendezvous never imports torch.
"""

import contextlib
import os
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from gossamer.cli.changes.following import follow
from gossamer.cli.commands import quick_start, start_notices
from gossamer.cli.commands.node_options import NodeFlags
from gossamer.cli.commands.startup import StartupReporter
from gossamer.cli.commands.swarm_preview import confirm_joining
from gossamer.cli.commands.welcome import welcome
from gossamer.cli.common import CommandContext
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.confirmation import agrees, can_ask
from gossamer.cli.inputs.invites import RUN_ID
from gossamer.cli.inputs.public_network import no_members_error
from gossamer.cli.inputs.published_name import published_name
from gossamer.cli.inputs.run_ids import find_run, names_a_run
from gossamer.cli.inputs.swarm_lists import FoundSwarm, find_swarm, read_swarm
from gossamer.common.background import in_thread
from gossamer.common.imports import large_imports
from gossamer.node.daemon.node_start import NodeStart, PlanChanged, StartedBy
from gossamer.node.downloads.meter import HubMeter
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.planning.request import RunRequest
from gossamer.node.runs.past_runs import past_run
from gossamer.node.starting.base_model import StoppedEarly
from gossamer.node.starting.bootstrap import split_bootstrap
from gossamer.node.starting.gated import check_sharing
from gossamer.node.starting.planner import Planner
from gossamer.node.starting.preparing import prepare_start
from gossamer.node.starting.privacy import accept_invite
from gossamer.node.starting.remembering import OptionsKeeper
from gossamer.node.starting.resolving import StartRequest, resolve_start
from gossamer.node.starting.target import FromSpec, Join, Resume, Target, target_of_file
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import run_id

if TYPE_CHECKING:
    from gossamer.node.daemon.context import DaemonContext
    from gossamer.node.daemon.trainer_process import TrainerProcess


def request_of(
    common: CommandContext,
    flags: NodeFlags,
    data: str | None,
    started_by: StartedBy,
    *,
    epsilon: float | None = None,
    private: bool | None = None,
    key_file: Path | None = None,
    in_testnet: bool = False,
) -> StartRequest:
    flags.check(data)
    return StartRequest(
        settings=flags.settings(data) | {"epsilon": epsilon, "log_level": common.log_level},
        bootstrap=flags.bootstrap or (),
        private=private,
        key_file=key_file,
        linger=flags.linger,
        is_rendezvous=flags.bootstrap_only,
        started_by=started_by,
        is_supervised=in_testnet or started_by == "program",
    )


def run(
    common: CommandContext, request: StartRequest, named: str | None, fine_tune: RunRequest | None
) -> None:
    """Start the run that ``--run`` has ``named``, or ``fine_tune``, or else the home's last run."""
    target = None if named is None else _parse_run(common.home, named)
    _following(common, request, partial(_run, common, request, target, fine_tune))


def _following(common: CommandContext, request: StartRequest, node: Callable[[], None]) -> None:
    """Call ``node``, and start again whenever a start meets a later plan."""
    while True:
        try:
            return node()
        except PlanChanged as changed:
            left = changed.run
        successor = follow(common, left)
        if successor.shared_data and run_id(successor) != left:  # It has its own copy of the records.
            request = replace(request, settings={**request.settings, "data_path": None, "columns": None})
        node = partial(_run, common, request, Resume(run_id(successor)), None)


def _run(
    common: CommandContext, request: StartRequest, target: Target | None, fine_tune: RunRequest | None
) -> None:
    home = common.home
    is_first_run = (fine_tune or isinstance(target, FromSpec)) and home.remembered_run() is None
    # In a home that has been used, a missing key is an error: a new one would make this node another member.
    if is_first_run or request.started_by == "program":
        prepare_home(home)
    peer = Identity.load(home.identity_file).peer
    config = request.config(home)
    with (
        HubMeter.of(home).installed(),
        _reporter(common, config, request) as startup,
        contextlib.suppress(StoppedEarly),
        contextlib.closing(Planner(then_trains=True)) as planner,
    ):
        if fine_tune is not None:
            startup.note("inspecting the model and the data", peer=peer)
            startup.open_log()
            target = target_of_file(
                home, quick_start.spec_file_for(common, fine_tune, config, planner), fine_tune.model
            )
        elif target is None:
            target = Resume(home.last_run())
        target = _beyond_closed(common, target, request, startup)
        start = resolve_start(home, target, request)
        startup.begin(start, peer)
        start_notices.print_resolved(common, start)
        with OptionsKeeper(start) as options:
            options.store(target.earlier if isinstance(target, FromSpec) else target.run)
            with prepare_start(start, target, request, planner) as prepared:
                options.store(prepared.start.run_id)  # That of a new run depends on its model.
                check_sharing(prepared.start, agrees)
                start_notices.print_prepared(common, prepared)
                start_notices.print_access(common, prepared, request)
                on_up = partial(_on_up, common, options, prints_invite=fine_tune is not None)
                serve(replace(prepared.start, on_up=on_up), prepared.trainer)


def join(
    common: CommandContext,
    request: StartRequest,
    text: str,
    lists: Sequence[str] | None,
    *,
    yes: bool,
    wait: bool,
) -> None:
    _following(common, request, partial(_join, common, request, text, lists, yes=yes, wait=wait))


def _join(
    common: CommandContext,
    request: StartRequest,
    text: str,
    lists: Sequence[str] | None,
    *,
    yes: bool,
    wait: bool,
) -> None:
    home = common.home
    config = request.config(home)
    _, public_peers = split_bootstrap(config, request.bootstrap)
    start_notices.print_public_network(common, config)
    named = read_swarm(common, text)  # This comes before any progress, because the user may have to paste it.
    with HubMeter.of(home).installed(), _reporter(common, config, request) as startup:
        startup.note("looking for the swarm")
        with common.activity("looking for the swarm"):
            swarm = find_swarm(common, named, lists, public_peers)
        joining = _beyond_closed(common, Join(swarm.run, swarm.addresses), request, startup)
        if isinstance(joining, Resume):
            swarm = FoundSwarm(joining.run, swarm.addresses)
        if not yes and _needs_consent(common, request, config, swarm):
            startup.note("waiting for an answer in its terminal")
            confirm_joining(common, config, swarm)
        is_new_member = not (home.run_folder(swarm.run) / SPEC_FILE).exists()
        if (
            is_new_member
            and not (yes or common.json)
            and published_name(config.display_name) != config.display_name
        ):
            request = replace(request, settings={**request.settings, "display_name": ""})

        peer, is_new, _ = prepare_home(home)
        if swarm.invite and swarm.invite.credential:
            request = replace(request, private=True)
        start = resolve_start(home, Join(swarm.run, swarm.addresses), request)
        if not start.bootstrap and not config.lan:
            raise no_members_error(swarm.run, public_peers)
        with OptionsKeeper(start) as options:
            options.store(swarm.run)
            key = accept_invite(home, swarm.invite) if swarm.invite else None
            if swarm.invite and key == "ticket":
                start = replace(start, ticket=swarm.invite.ticket)
            startup.begin(start, peer)
            start_notices.print_joining(common, start, key, peer, is_new=is_new)
            on_up = partial(_on_up, common, options, prints_invite=False)
            serve(replace(start, waits_for_seat=wait, on_up=on_up))


async def _on_up(
    common: CommandContext, options: OptionsKeeper, context: DaemonContext, *, prints_invite: bool
) -> None:
    await in_thread(options.confirm, context)
    await welcome(common, context, prints_invite=prints_invite)


def _beyond_closed(
    common: CommandContext, target: Target, request: StartRequest, startup: StartupReporter
) -> Target:
    """Return the successor of a closed run, and any other ``target`` as it is."""
    if isinstance(target, FromSpec):
        if target.note:
            common.hint(f"note      {target.note}")
        return target
    past = past_run(common.home, target.run)
    if past is None or not past.spec.is_closed:
        return target
    from gossamer.node.starting.closed_runs import succession_of

    startup.note("continuing a closed run")
    with common.activity("continuing a closed run"):
        succession = succession_of(common.home, past, request)
    start_notices.print_succession(common, past, succession.successor, is_new=succession.is_new)
    return _beyond_closed(common, Resume(succession.successor), request, startup)


def serve(start: NodeStart, trainer: TrainerProcess | None = None) -> None:
    if start.is_rendezvous:
        from gossamer.node.daemon.rendezvous_daemon import run_rendezvous

        handed_over = run_rendezvous(start)
    else:
        with large_imports():
            from gossamer.node.daemon.node_daemon import run_node

        handed_over = run_node(start, trainer)
    if handed_over:
        raise typer.Exit(ExitCode.HANDED_OVER)


def _reporter(common: CommandContext, config: NodeConfig, request: StartRequest) -> StartupReporter:
    return StartupReporter(common, config, trains=not request.is_rendezvous, supervised=request.is_supervised)


def _parse_run(home: Home, text: str) -> Target:
    """Parse ``--run``, which is a run id, one of the home's runs or a run spec file."""
    if re.fullmatch(RUN_ID, text):
        return Resume(bytes.fromhex(text))
    if not os.path.isfile(text) and names_a_run(home, text):
        return Resume(find_run(home, text, earlier_plan="run").id)
    return target_of_file(home, Path(text))


def _needs_consent(
    common: CommandContext, request: StartRequest, config: NodeConfig, swarm: FoundSwarm
) -> bool:
    """Return whether a user at a terminal is about to join strangers in a run that is new to this home."""
    if request.is_supervised or request.is_rendezvous or not config.train:
        return False
    is_open = swarm.invite is not None and swarm.invite.credential is None
    is_public = bool(swarm.addresses) and (is_open or swarm.is_listed or config.public)
    is_attended = can_ask() and sys.stderr.isatty() and not common.json
    return is_public and is_attended and not (common.home.run_folder(swarm.run) / SPEC_FILE).exists()
