"""Prints what has been decided about a start. Nothing here changes it."""

import structlog
import trio

from gossamer.cli.common import CommandContext
from gossamer.cli.custom_runs import custom_spec
from gossamer.common.system.access import PRIVATE
from gossamer.gossip.membership.agent import VISIBLE
from gossamer.gossip.stewards.stewardship import FILE as DECISIONS
from gossamer.node.daemon.monitoring.logs import announce, short_peer
from gossamer.node.daemon.monitoring.terminal import TERMINAL
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.runs.past_runs import PastRun, past_run
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.starting.preparing import Prepared
from gossamer.node.starting.privacy import KeyOutcome
from gossamer.node.starting.resolving import StartRequest
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.defaults import is_for_strangers
from gossamer.training.spec.run_spec import RunSpec

_KEY_NOTES: dict[KeyOutcome, str] = {
    "ticket": "will hold the swarm key, once a member has accepted the invite",
    "new": f"(new, {PRIVATE}), from the invite: both are secret",
    "replaced": f"(replaced, {PRIVATE}), from the invite: both are secret",
    "same": "matches the invite",
    "kept": "is used, although the invite is for an open swarm; to join that, delete this file",
}


def detail(common: CommandContext, text: str) -> None:
    """Print a hint that brief output leaves to the log."""
    if TERMINAL.is_brief:
        structlog.get_logger().info("start", text=text)
    else:
        common.hint(text)


def print_succession(common: CommandContext, closed: PastRun, successor: bytes, *, is_new: bool) -> None:
    old, new = closed.id.hex()[:16], successor.hex()[:16]
    if is_new:
        common.warn(
            f"new run   {closed.spec.name} has the rules of an earlier version, so it trains on as the run {new}\n"
            f"          the closed run is kept: gossamer export --run {old} --out closed"
        )
    else:
        detail(common, f"run       {new}, which continues the closed run {old}")


def print_resolved(common: CommandContext, start: NodeStart) -> None:
    """Say what is known before the model is loaded, so that the user can stop early."""
    if start.config.public and start.started_by != "program":
        if start.spec is not None:
            _warn_without_stewards(common, start.spec)
            _recommend_keeper(common, start.join_options)
        elif past := past_run(start.home, start.run_id):
            _warn_without_stewards(common, past.spec)
    print_public_network(common, start.config)
    if flags := start.inherited.as_flags():
        announce("remembered options", [("options", f"as before: {flags}")], options=flags)
    _print_dropped(common, start)
    if start.spec and start.spec.needs_subspace and start.bootstrap:
        common.warn(
            "warning   the run is calibrated on this machine's data, so its file starts another run elsewhere\n"
            "fix       to train with others, stop, and use their invite: gossamer join 'INVITE'"
        )
    if start.spec is None and start.config.train and start.started_by == "run" and not start.is_rendezvous:
        _explain_custom_run(common, start.run_id)


def print_prepared(common: CommandContext, prepared: Prepared) -> None:
    spec = prepared.start.spec
    if prepared.superseded:
        print_superseded(common, prepared.superseded)
    if spec and spec.stewards and not prepared.start.bootstrap:
        _warn_unless_steward(common, spec, prepared.start.run_id)


def print_access(common: CommandContext, prepared: Prepared, request: StartRequest) -> None:
    start = prepared.start
    key_file = start.home.swarm_key_file(start.run_id)
    if prepared.has_new_key and start.spec is None:
        common.hint(
            "private   the run has a new key, so its other members need a new invite: gossamer invite"
        )
    if prepared.has_new_key and (start.bootstrap or start.config.lan):
        common.warn(
            "warning   this new run is private, so it does not meet others who have started the same spec\n"
            "fix       let one member start it, and join with that member's invite: gossamer join 'INVITE'"
        )
    if key_file.exists() and start.config.advertise:
        common.hint("advertise this setting has no effect, because the run is private")
    spec = start.spec or ((past := past_run(start.home, start.run_id)) and past.spec)
    is_meant_open = start.config.public or request.private is False or (spec and is_for_strangers(spec))
    if not (key_file.exists() or start.config.allow or is_meant_open):
        common.warn(
            "open      anyone who reaches this node can join the run, and gets its model and any shared data\n"
            "fix       to close it, stop, and then: gossamer run --private\n"
            "          the other members then need a new invite: gossamer invite"
        )


def _warn_unless_steward(common: CommandContext, spec: RunSpec, run: bytes) -> None:
    """A spec may have been written in another home, or with an earlier key. Stored decisions may appoint this one."""
    peer = Identity.load(common.home.identity_file).peer
    if peer not in (spec.stewards or ()) and not (common.home.run_folder(run) / DECISIONS.path).exists():
        common.warn(
            f"warning   this node is not a steward of {spec.name}, so it cannot end the run or block a member\n"
            f'fix       if the run is yours, stop, and add "{peer}" to the stewards in its spec'
        )


def print_joining(
    common: CommandContext, start: NodeStart, key: KeyOutcome | None, peer: str, *, is_new: bool
) -> None:
    detail(common, f"identity  {peer}{' (new)' if is_new else ''}")
    count = len(start.bootstrap)
    detail(
        common, f"run       {start.run_id.hex()[:16]}, by way of {count} address{'' if count == 1 else 'es'}"
    )
    if key is not None:
        note = f"private   {start.home.swarm_key_file(start.run_id)} {_KEY_NOTES[key]}"
        if key in ("ticket", "new", "same"):
            detail(common, note)
        else:
            common.hint(note)
    _print_dropped(common, start)
    if not start.config.display_name:
        TERMINAL.show(
            [("name", f"others see you as {short_peer(peer)}; choose a name with --display-name NAME")]
        )
    common.hint(f"visible   {VISIBLE}")


def _recommend_keeper(common: CommandContext, options: str) -> None:
    common.hint("keeper    while this node is off, volunteers may have to wait, and their work may be lost")
    common.hint(f"          on a machine that is always on, run: gossamer join 'INVITE' --no-train{options}")


def print_public_network(common: CommandContext, config: NodeConfig) -> None:
    if not (config.public or config.relays):
        return
    if config.public:
        common.hint(
            "public    anyone on the public libp2p network can see this node's id and addresses,"
            " and that its swarm is public"
        )
    else:
        common.hint(
            "relays    public libp2p relays see this node's id, its IP address and who connects to it"
        )
    option = "--no-public" if config.public else "--no-relays"
    common.hint(f"          to turn this off: {option}")


def print_superseded(common: CommandContext, past: PastRun) -> None:
    old, stored = past.id.hex(), trio.run(StoredRun.open, common.home, past)
    common.hint(
        f"new run   the file of {past.spec.name} has changed, so this is a new run that starts at step 0"
    )
    common.hint(f"before    {past.spec.name} ({old[:16]}) had {stored.progress_text}")
    common.hint(f"next      or stop, and build on those steps: gossamer train continue more.toml --run {old}")
    if not stored.is_finished:
        common.hint(f"          or stop, and return to the earlier run: gossamer run --run {old}")


def _print_dropped(common: CommandContext, start: NodeStart) -> None:
    if flags := start.dropped.as_flags():
        common.hint(f"options   not kept from the last start: {flags}; to keep them, stop and add them")


def _explain_custom_run(common: CommandContext, run: bytes) -> None:
    if (spec := custom_spec(common.home, run)) is None:
        return
    home = "" if common.target.home is None else f", home={common.target.home!r}"
    common.hint(
        f"idle      your own program trains {spec.name}; until one attaches, this node only holds the weights"
    )
    common.hint(f"next      start a program that uses: gossamer.Swarm({spec.name!r}, model, optimizer{home})")


def _warn_without_stewards(common: CommandContext, spec: RunSpec) -> None:
    if is_for_strangers(spec) and not spec.stewards:
        common.warn(
            f"warning   anyone can join, and {spec.name} has no stewards: visitors that earn a vote could end it\n"
            "fix       for a run that belongs to you: gossamer train new public.toml --public"
        )
