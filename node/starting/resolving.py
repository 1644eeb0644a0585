"""Combines a target, the command line, the settings and the remembered options into one ``NodeStart``."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.common.errors import GossamerError, UsageError
from gossamer.node.daemon.access import check_may_be_listed
from gossamer.node.daemon.node_start import NodeStart, StartedBy
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import continued_run, past_run
from gossamer.node.runs.run_options import (
    RunOptions,
    dropped_options,
    given_options,
    member_options,
    options_in_force,
    read_options,
)
from gossamer.node.starting.base_model import needs_base_model
from gossamer.node.starting.bootstrap import split_bootstrap
from gossamer.node.starting.target import FromSpec, Join, Resume, Target
from gossamer.training.spec.run_spec import RunSpec, run_id


@dataclass(frozen=True, slots=True, kw_only=True)
class StartRequest:
    """What the command line says about a node, apart from its run."""

    settings: Mapping[str, object]
    """The values that override config.toml. None stands for an option that was not given."""
    bootstrap: Sequence[str]
    private: bool | None
    key_file: Path | None = None
    """The swarm key that a testnet gives to all of its nodes."""
    linger: bool
    is_rendezvous: bool
    started_by: StartedBy
    is_supervised: bool
    """True if a testnet or a program starts the node. They pass all of its options each time."""

    def config(self, home: Home, remembered: Mapping[str, object] = {}) -> NodeConfig:
        """Return the settings with these options. Raises ConfigError or UsageError."""
        config = load_config(home.config_file, os.environ, {**self.settings, **remembered}).config
        if self.settings.get("hours") and not config.train:
            raise UsageError("--hours has no effect, because this node is set to --no-train: add --train")
        if self.private and config.public:
            raise UsageError(
                "a swarm cannot be both private and public: leave out --private, or pass --no-public"
            )
        return config


def resolve_start(home: Home, target: Target, request: StartRequest) -> NodeStart:
    """Decide everything that needs neither the model nor the network. Raises GossamerError."""
    remembered = _remembered_options(home, target, request)
    configured = load_config(home.config_file, os.environ)
    kept = options_in_force(remembered.settings, configured, request.settings)
    config = request.config(home, {key: option.value for key, option in kept.items()})

    inherited_entry, entry = [], remembered.public_bootstrap
    if config.public or config.relays:
        if request.bootstrap:
            entry = list(request.bootstrap)
        else:
            inherited_entry = entry
    peers, public_peers = split_bootstrap(config, request.bootstrap or inherited_entry)
    settings = kept | given_options(config, configured, request.settings)

    spec_file = remembered.spec_file
    match target:
        case FromSpec():
            check_may_be_listed(target.spec, config)
            run, spec_file = _run_of(target, request, config), run_id(target.spec).hex()
            if target.model is not None:  # The setting may name the model of another run.
                config = msgspec.structs.replace(config, base_path=None)
        case Resume():
            run = target.run
        case Join():
            run, peers = target.run, [*target.addresses, *peers]
    options = RunOptions(settings=settings, public_bootstrap=entry, spec_file=spec_file)
    return NodeStart(
        home,
        config,
        run,
        configured=configured,
        bootstrap=peers,
        public_bootstrap=public_peers,
        may_change_port=configured.may_change_port and "listen" not in settings,
        started_by=request.started_by,
        is_rendezvous=request.is_rendezvous,
        linger=request.linger,
        inherited=RunOptions(settings=kept, public_bootstrap=inherited_entry),
        dropped=_dropped_options(home, target, request, config).without(*settings),
        to_remember=None if request.is_supervised else options,
        earlier=remembered.settings,
    )


def _remembered_options(home: Home, target: Target, request: StartRequest) -> RunOptions:
    if request.is_supervised:
        return RunOptions()
    if isinstance(target, Resume | Join):
        options = read_options(home, target.run)
    else:
        options = read_options(home, target.earlier)
        if options == RunOptions() and (
            past := continued_run(home, target.spec)
        ):  # It has never been started.
            options = member_options(home, past.id).for_spec(target.spec)
    return options.without("public") if request.private else options


def _dropped_options(home: Home, target: Target, request: StartRequest, config: NodeConfig) -> RunOptions:
    """An invite or a new spec may replace the last run, so the user should know which options it leaves behind."""
    stored = target.earlier if isinstance(target, FromSpec) else target.run
    if request.is_supervised or isinstance(target, Resume) or past_run(home, stored):
        return RunOptions()
    dropped = dropped_options(home, config)
    return dropped.without("public") if request.private else dropped


def _run_of(target: FromSpec, request: StartRequest, config: NodeConfig) -> RunSpec | bytes:
    """Return the spec, or the id of its earlier run if the base model is not to be hashed again."""
    if target.earlier and target.model is not None:
        return (
            target.earlier
        )  # It has its own copy of the model, and must not follow changes to the original.
    if not needs_base_model(target.spec, explicit=False):
        return target.spec
    if request.is_rendezvous:
        raise GossamerError(
            "a rendezvous cannot start a run of a Hugging Face model",
            why="the id of such a run depends on the model, which a rendezvous does not load",
            fix="start the run on a machine that trains, then run here: gossamer join 'INVITE' --bootstrap-only",
        )
    if target.earlier and not config.train:
        return target.earlier
    check_can_found(config)
    return target.spec


def check_can_found(config: NodeConfig) -> None:
    """Raise GossamerError unless a node with these settings can start a run of a Hugging Face model."""
    if not config.train:
        raise GossamerError(
            "a node with --no-train cannot start a run of a Hugging Face model",
            why="the id of such a run depends on the model, which this node does not load",
            fix="start the run on a machine that trains, then run here: gossamer join 'INVITE' --no-train",
        )
