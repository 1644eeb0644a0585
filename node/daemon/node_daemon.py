"""The entry point of ``gossamer run``: builds a node from real components and runs it."""

import gc
import random
from collections.abc import Awaitable, Callable
from dataclasses import fields, replace
from functools import partial
from typing import Any, cast

import structlog
import torch
import trio

from gossamer.common.background import in_thread, open_service_nursery
from gossamer.common.buffers import use_scratch_folder
from gossamer.gossip.presence.start_gate import StartGate
from gossamer.node.changes.entering import enter_plan
from gossamer.node.compute import ThreadCompute
from gossamer.node.costs import Costs
from gossamer.node.daemon.context import AGENT, DaemonContext, wall_time_s
from gossamer.node.daemon.control.socket import GetStatus
from gossamer.node.daemon.handlers import NodeHandlers
from gossamer.node.daemon.interim_measuring import InterimMeasurer, end_commands_at_stop
from gossamer.node.daemon.join_costs import is_first_join
from gossamer.node.daemon.lifecycle import run_daemon, serve_daemon, start_daemon
from gossamer.node.daemon.lobby import Lobby, LobbyOptions, load_gate_state
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.monitoring.milestones import Milestones
from gossamer.node.daemon.monitoring.progress_log import RunSummary, progress_percent, progress_text
from gossamer.node.daemon.monitoring.recorder import HistoryRecorder
from gossamer.node.daemon.monitoring.terminal import TERMINAL
from gossamer.node.daemon.node_start import NodeStart, StartedBy
from gossamer.node.daemon.overview import OverviewServer
from gossamer.node.daemon.own_data import OwnData, check_data_is_used
from gossamer.node.daemon.plan_keeper import PlanKeeper
from gossamer.node.daemon.process.keep_awake import keep_awake, system_lock
from gossamer.node.daemon.process.machine_watch import MachineWatch
from gossamer.node.daemon.program_gateway import ProgramGateway
from gossamer.node.daemon.result_recorder import ResultRecorder
from gossamer.node.daemon.trainer_process import TrainerProcess
from gossamer.node.daemon.training_setup import Training, open_training
from gossamer.node.daemon.withdrawal_keeper import keep_withdrawals
from gossamer.node.downloads.progress import log_download
from gossamer.node.estimates.storage_needs import initial_quota, size_storage
from gossamer.node.factory import build_node
from gossamer.node.heap import keep_freed_memory, trim_heap
from gossamer.node.history.run_history import read_history
from gossamer.node.home.config import LIVE_SETTINGS, NodeConfig
from gossamer.node.home.hours import Hours
from gossamer.node.home.startup_marker import remove_startup_marker
from gossamer.node.mode import Mode
from gossamer.node.node import Node, open_blobs
from gossamer.node.peers.contact import parse_bootstrap
from gossamer.node.progress.pause import check_standby, check_trains, starts_paused
from gossamer.node.result.examples import read_examples
from gossamer.node.result.storage import read_measurements
from gossamer.node.rules.plans import first_plan
from gossamer.node.runs.lineage import training_before
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.plans import read_earlier_plans
from gossamer.node.runs.trained_data import DataRecorder, TrainedData
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.node.state.persistent_state import begin_incarnation
from gossamer.node.status import NodeStatus, Phase, phase_text
from gossamer.training.inner.optimizers import extra_state
from gossamer.training.spec.run_spec import (
    JOIN_WITH_PROGRAM,
    RunSpec,
    SpecError,
    check_custom,
    needs_program,
    run_id,
)

log = structlog.get_logger()

PROGRESS_EVERY_S = 30.0
ARRIVAL_EVERY_S = 3.0
ACTIVITY_EVERY_S = 1.0
RESULT_EVERY_S = 1.0


def run_node(start: NodeStart, trainer: TrainerProcess | None) -> bool:
    """Run a node until it stops. Return whether it handed over, or raise GossamerError."""
    keep_freed_memory()
    check_spec = partial(_check_start, start)
    return run_daemon(
        start.home, partial(start_daemon, start, partial(serve_node, trainer=trainer), check_spec)
    )


def _check_start(start: NodeStart, spec: RunSpec) -> None:
    _check_started_by(start.started_by, start.config, spec)
    check_data_is_used(start, spec)


def _check_started_by(started_by: StartedBy, config: NodeConfig, spec: RunSpec) -> None:
    """Raise SpecError if a command joins a run that needs a program, or a program joins any other run.

    The same holds if the run cannot give the privacy that the member requires.
    """
    check_standby(spec, trains=config.train, hours=Hours.parse(config.hours))
    if config.epsilon and config.train and not spec.privacy:
        raise SpecError(
            f"the run {spec.name} has no differential privacy, but this node requires an epsilon of {config.epsilon:g}",
            why="its members would learn from your records without noise",
            fix=[
                "ask its founder for a run with --epsilon",
                "or, to train without the guarantee, leave out --epsilon and remove epsilon from config.toml",
            ],
            setting="epsilon",
        )
    if started_by == "program":
        check_custom(spec)
        check_trains(config.train)
    elif started_by == "join" and spec.is_custom and config.train:
        rendezvous = "or only introduce its members to each other: gossamer join 'INVITE' --bootstrap-only"
        keeper = "or keep and serve its merges: gossamer join 'INVITE' --no-train"
        raise needs_program(spec, "needs its training program", fix=[JOIN_WITH_PROGRAM, keeper, rendezvous])


async def serve_node(context: DaemonContext, trainer: TrainerProcess | None = None) -> bool:
    remove_startup_marker(context.home)
    context.settings.check = partial(_check_started_by, context.start.started_by, spec=context.spec)
    ACTIVITY.follows_log = True
    ACTIVITY.set("loading the model" if context.config.train else "starting")
    if context.spec.plan:
        await trio.to_thread.run_sync(enter_plan, context.home, context.spec)
    own_data = OwnData(context.home, context.config, context.spec)
    await in_thread(partial(own_data.check_at_start, is_first_join=is_first_join(context)))
    lobby = await _open_lobby(context)
    machine = MachineWatch(context.spec, lambda: context.config, context.home.adapt_commands)
    async with open_service_nursery() as services:
        services.start_soon(lobby.run)
        services.start_soon(
            keep_awake, system_lock(), partial(_current_status, context), machine.saves_battery
        )
        gateway = ProgramGateway(
            context.spec,
            context.identity.peer,
            services,
            owns_node=context.start.started_by == "program",
            trains=context.config.train,
        )
        context.startup.handlers["attach"] = gateway.attach
        return await _load_and_run(context, lobby, gateway, trainer, services, machine)


async def _current_status(context: DaemonContext) -> NodeStatus:
    """Return the status as the control socket would, which also works before the node is built."""
    return cast(NodeStatus, await context.startup.handlers["status"](GetStatus()))


async def _open_lobby(context: DaemonContext) -> Lobby:
    stored = await load_gate_state(context.disk)
    if stored.started and context.config.wait_for:
        log.info("not waiting for members: this run has already begun", brief=True)
    bootstrap = parse_bootstrap(context.bootstrap, context.limits)
    others = [record for record in bootstrap if record.peer != context.identity.peer]
    lobby = Lobby(
        context.transport,
        context.disk,
        StartGate(stored, wait_for=context.config.wait_for, joining=bool(others)),
        LobbyOptions(
            run=run_id(context.spec),
            agent=AGENT,
            limits=context.limits,
            name=context.config.display_name,
            bootstrap=others,
            adapt_commands=context.home.adapt_commands,
            trains=context.config.train,
        ),
    )
    context.startup.lobby = lobby
    context.startup.handlers["start"] = lobby.start
    return lobby


async def _load_and_run(
    context: DaemonContext,
    lobby: Lobby,
    gateway: ProgramGateway,
    trainer: TrainerProcess | None,
    services: trio.Nursery,
    machine: MachineWatch,
) -> bool:
    config = context.config
    if not context.spec.probes_weights:
        torch.set_num_threads(1)  # The other cores are the trainer's.
    state = await begin_incarnation(context.disk, wall_time_s=wall_time_s())
    runtime = Runtime(
        transport=context.transport,
        disk=context.disk,
        compute=ThreadCompute(),
        signer=context.identity,
        rng=random.Random(),
        wall_time_s=wall_time_s,
        costs=Costs(),
    )
    options = NodeOptions(
        agent=AGENT,
        bootstrap=context.bootstrap,
        has_joined=context.start.started_by == "join",
        store_bytes_max=initial_quota(config.disk_bytes_max),
        small_data_epochs=config.small_data_epochs,
        limits=context.limits,
        allowed=context.allowed,
        swarm_key=context.swarm_key,
        dht=config.dht and context.swarm_key is None,
        advertise=context.about,
        # A joining node should contribute to the next merge, so it defers measuring the initial loss unless
        # the swarm is waiting anyway.
        measures=[loss for loss in config.measure if loss != "start" or not context.bootstrap],
        trains=config.train,
        **_live_options(config),
    )
    run_folder = context.home.run_folder(run_id(context.spec))
    use_scratch_folder(run_folder)
    # Serve blobs before the model loads, which may take minutes: nodes that start together need these files.
    blobs = open_blobs(context.transport, context.disk, options)
    context.settings.follow(lambda config: setattr(blobs.yielder, "is_enabled", config.yield_uplink))
    await blobs.store.load()
    blobs.serve()
    services.start_soon(blobs.yielder.run)
    paused = bool(machine.demands) or await starts_paused(runtime, options)
    async with open_training(
        context, blobs.store, runtime.compute, lobby.downloading, trainer, paused=paused
    ) as training:
        if not paused and (context.spec.is_custom or not training.model.facts.held_out_bytes):
            options = replace(options, measures=())
            if context.spec.train.patience:
                log.warning("this node has no held-out data, so it never votes to stop the run early")
        elif not paused and lobby.gate.waiting:
            options = replace(options, measures=config.measure)
        node = build_node(
            runtime, options, spec=context.spec, state=state, learner=training.learner, blobs=blobs
        )
        context.settings.follow(lambda config: node.reconfigure(replace(options, **_live_options(config))))
        if not context.spec.one_byte and (layout := node.mode.layout()) is not None:
            extra = extra_state(context.spec.optimizer, layout)
            size_storage(
                blobs.store,
                run_folder,
                setting=config.disk_bytes_max,
                trained=layout.total,
                extra_state=extra,
            )
        machine.attach(node)
        return await _run(context, node, training, lobby, gateway, machine)


def _live_options(config: NodeConfig) -> dict[str, Any]:
    """Return the node's options that may change while it runs."""
    names = [field.name for field in fields(NodeOptions) if field.name in LIVE_SETTINGS]
    hours = Hours.parse(config.hours) if config.train else None
    return {name: getattr(config, name) for name in names} | {"hours": hours}


async def _run(
    context: DaemonContext,
    node: Node[Mode],
    training: Training,
    lobby: Lobby,
    gateway: ProgramGateway,
    machine: MachineWatch,
) -> bool:
    config, linger = context.config, context.start.linger
    # Everything allocated so far is long-lived. Freezing it cuts a full garbage collection from 130 ms to 1 ms.
    gc.collect()
    gc.freeze()
    trim_heap()
    lobby.attach(node)
    node.get_device_kind = lambda: training.model.facts.shown_device
    recorder = await _open_recorder(context, node)
    measurements = await read_measurements(context.disk)
    results = ResultRecorder(node, training.model, recorder.history, measurements, config.measure)
    earlier = await training_before(context.home, first_plan(context.spec))
    if training.prepare_plan and (plans := node.mode.plans()):
        plans.prepare = training.prepare_plan
    commands: NodeHandlers = NodeHandlers(
        node,
        training.model,
        lobby,
        recorder,
        results,
        config.name,
        gateway.attach,
        earlier,
        keeper := PlanKeeper(context, node, lambda: commands.snapshot()),
        context.home.run_folder(run_id(context.spec)),
    )
    summary = RunSummary(context.spec, config, context.home.adapt_commands)
    data = _data_recorder(context, node, training)
    background: list[Callable[[], Awaitable[None]]] = [
        data.run,
        keeper.run,
        partial(keep_withdrawals, context.home, node),
        InterimMeasurer(node, training.model, results).run,
        partial(end_commands_at_stop, node, training.model),
        OverviewServer(node, commands.snapshot).run,
        partial(_log_progress, node, commands),
        partial(_show_activity, context, commands, results, summary),
        partial(_finish, node, commands, results, summary, data, linger=linger),
        partial(_log_arrivals, commands),
        partial(recorder.run, commands.snapshot),
        partial(machine.run, lambda: training.launcher.gpus if training.launcher else ()),
    ]
    if training.launcher is not None:
        background.append(partial(node.mode.supervise, training.launcher))
    if (programs := node.mode.programs()) is not None:
        await gateway.open(programs, commands.snapshot)
    handed_over = await serve_daemon(
        node,
        context,
        kind="node",
        make_handlers=commands.with_stop_now,
        status_text=lambda: node.current_problem() or progress_text(commands.snapshot()),
        background=background,
    )
    await data.record()
    await recorder.finish(commands.snapshot())
    if not (handed_over or node.contact.is_following) and (linger or not summary.announced):
        summary.stopped(commands.snapshot(), node.mode.unshared_work())
    log.info("node down", step=node.step, checkpoint=node.checkpoints.step)
    if node.has_persisted and (failure := node.mode.save_failure()):
        raise failure
    return handed_over


async def _open_recorder(context: DaemonContext, node: Node[Mode]) -> HistoryRecorder:
    history = await read_history(context.disk)
    history.plans = await read_earlier_plans(context.home, context.spec)
    context.startup.history = history
    return HistoryRecorder(
        history,
        spec=lambda: node.spec,
        chain=node.mode.merge_chain(),
        folder=context.home.run_folder(run_id(context.spec)),
        wall_time_s=wall_time_s,
    )


def _data_recorder(context: DaemonContext, node: Node[Mode], training: Training) -> DataRecorder:
    def current() -> TrainedData:
        facts = training.model.facts
        return TrainedData(facts.data_digest, facts.is_chat_run, facts.prompt_style)

    past = past_run(context.home, run_id(context.spec))
    return DataRecorder(context.disk, current, past.own_step if past else 0, lambda: node.step)


async def _finish(
    node: Node[Mode],
    commands: NodeHandlers,
    results: ResultRecorder,
    summary: RunSummary,
    data: DataRecorder,
    *,
    linger: bool,
) -> None:
    """Announce the end of the run, and again if its losses change: after a pause, or with a late member's work."""
    announced = None
    while not node.is_stopping:
        await node.mode.wait_finished()
        await results.measure_final(commands.snapshot())
        status = commands.snapshot()
        if (result := status.result) and (losses := (result.loss_before, result.loss_after)) != announced:
            if announced is None and data.has_only_resumed:
                summary.already_finished(data_changed=await data.has_changed())
            summary.finished(status, await read_examples(node.runtime.disk), linger=linger)
            announced = losses
        if announced and not linger:
            node.stop()
        await trio.sleep(RESULT_EVERY_S)


async def _show_activity(
    context: DaemonContext, commands: NodeHandlers, results: ResultRecorder, summary: RunSummary
) -> None:
    ACTIVITY.follows_log = False
    milestones, skip_wait = Milestones(), context.home.adapt_commands("skip: gossamer start")
    while ACTIVITY.is_shown:
        status = commands.snapshot()
        TERMINAL.show(milestones.since_last(status))
        if status.measuring or (status.phase == "finished" and not summary.announced):
            kind = f"measuring {results.measured}"
            ACTIVITY.set(kind, f"{kind}: {ACTIVITY.of_trainer}".removesuffix(": "))
        elif status.phase != "finished":
            kind, text = phase_text(status) if status.pause else status.phase, progress_text(status)
            if status.phase == "waiting" and status.waiting and TERMINAL.is_brief:
                text = f"{text}; {skip_wait}"
            is_idle = status.pause is not None and status.pause.stage == "paused"
            ACTIVITY.set(kind, text, idle=is_idle, percent=progress_percent(status))
        else:
            ACTIVITY.set(status.phase, "finished; Ctrl-C stops the node", idle=True)
        await trio.sleep(ACTIVITY_EVERY_S)


async def _log_progress(node: Node[Mode], commands: NodeHandlers) -> None:
    """Log training progress periodically. Individual mixes are logged only at debug level."""
    while True:
        await trio.sleep(PROGRESS_EVERY_S)
        total = node.spec.train.steps
        if node.phase != Phase.TRAINING:
            continue
        facts: dict[str, float] = {"step": min(node.step, total)}
        if not node.spec.is_custom:
            facts["of"] = total
        if node.step > total:
            facts["extra_steps"] = node.step - total
        if node.loss is not None:
            facts["loss"] = round(node.loss, 4)
        if node.spec.is_custom:
            facts["steps_per_s"] = round(node.steps_per_s, 3)
        elif node.loss is not None:
            facts["tokens_per_s"] = round(node.tokens_per_s)
        status = commands.snapshot()
        if status.changes:
            facts["of"] = status.steps_total
        if status.progress != status.step:
            facts["run_step"] = status.progress
        if status.remaining_s:
            facts["remaining_s"] = round(status.remaining_s)
        counters = {"mixes": status.mixes, "records": status.records.applied if status.records else 0}
        facts |= {name: count for name, count in counters.items() if count}
        log.info("training", **facts, peers=len(node.contact.members.alive(trio.current_time())))


async def _log_arrivals(commands: NodeHandlers) -> None:
    waited = False
    while True:
        await trio.sleep(ARRIVAL_EVERY_S)
        arrival = commands.snapshot().arrival
        if arrival is not None and waited:
            log_download(
                "fetching the merged weights",
                arrival.received,
                arrival.total,
                arrival.remaining_s,
                holders=len(arrival.holders),
            )
        waited = arrival is not None
