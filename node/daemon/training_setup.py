"""Obtains a node's base model and shared data, and sets up its trainer. The node does not exist yet."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import NoneType
from typing import Any

import structlog
import torch
import trio
from msgspec import structs
from torch import Tensor

from gossamer.common.background import in_thread
from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.node.base.base import files_ref, start_ref, weights_ref
from gossamer.node.base.base_location import remember_base
from gossamer.node.base.base_source import BaseSource
from gossamer.node.base.footprints import keeping_footprint
from gossamer.node.changes.entering import enter_plan
from gossamer.node.compute import Compute
from gossamer.node.daemon.context import AGENT, DaemonContext, book_with
from gossamer.node.daemon.join_costs import is_first_join, log_costs, log_costs_without_trainer
from gossamer.node.daemon.model_access import (
    ModelAccess,
    OwnModel,
    ProgramsModel,
    TrainersModel,
    UnloadedModel,
)
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.own_data import OwnData
from gossamer.node.daemon.trainer_process import TrainerProcess
from gossamer.node.downloads.plan_follower import PlanFollower
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.estimates.member_needs import Footprint
from gossamer.node.factory import build_adapter_learner
from gossamer.node.model.layouts import facts_without_model, fetch_layout, read_layout, store_layout
from gossamer.node.model.notes import log_model_notes
from gossamer.node.model.one_byte_result import subspace_ref
from gossamer.node.model.service import ModelService
from gossamer.node.node import LATE_S_MAX
from gossamer.node.peers.contact import parse_bootstrap
from gossamer.node.rules.plans import holds_out_alike
from gossamer.node.runs.subspace_files import own_subspace
from gossamer.node.shared_data.location import FOLDER as DATA_FOLDER
from gossamer.node.shared_data.origins import origin_of
from gossamer.node.shared_data.pairs import obtain_pairs
from gossamer.node.shared_data.source import DataSource, names_data_set, warn_of_unused_setting
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.trainer.building import check_data, data_location, warn_of_unused_gpu
from gossamer.node.trainer.builtin_handle import BuiltinHandle, MirroredReader
from gossamer.node.trainer.link import Link, TrainerPaused
from gossamer.node.trainer.program_handle import ProgramHandle
from gossamer.node.trainer.protocol import (
    Build,
    Built,
    Estimate,
    Peek,
    Plan,
    Prepare,
    Progress,
    Redraw,
    Restore,
    Skip,
)
from gossamer.training.devices.allocator import limit_allocator
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.tasks import Task, load_data
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.formats.base_weights import BaseError, shapes_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.adapter_learner import AdapterLearner
from gossamer.training.one_byte.learner import OneByteLearner, build_one_byte_task
from gossamer.training.one_byte.subspace import Subspace, adapted_layers
from gossamer.training.outer.state import outer_optimizer_of
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id

HOLDERS_KNOWN_MAX = 16


log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Training:
    learner: BuiltinHandle | ProgramHandle | OneByteLearner | AdapterLearner
    model: ModelAccess
    launcher: TrainerLauncher | None = None
    prepare_plan: Callable[[RunSpec], Awaitable[None]] | None = None


@asynccontextmanager
async def open_training(
    context: DaemonContext,
    store: BlobStore,
    compute: Compute,
    downloading: Callable[[], AbstractContextManager[None]] = nullcontext,
    process: TrainerProcess | None = None,
    *,
    paused: bool = False,
) -> AsyncIterator[Training]:
    """Build the learner, and put the base files that others may need in ``store``. Raises GossamerError."""
    spec, config = context.spec, context.config
    if config.forward_only and not spec.one_byte:
        log.warning(
            "forward_only applies only to one-byte mode: this run backpropagates",
            fix="start a run in that mode: gossamer run --model NAME --data PATH --one-byte",
        )
    providers = await _holders(context)
    if spec.is_custom:
        await log_costs(context, providers, keeping_footprint(spec.model.parameters))
        program = ProgramHandle(spec, compute, folder := context.home.run_folder(run_id(spec)))
        yield Training(program, ProgramsModel(spec, folder, lambda: program.program_device))
        return
    source = BaseSource(path=config.base_path, store=store, providers=providers, downloading=downloading)
    if spec.pairs:
        await obtain_pairs(context.home, spec.pairs, store, providers)
    with ExitStack() as stack:
        if spec.probes_weights:
            learner = await _build_one_byte(context, source)
            service = ModelService(spec, learner.scorer, context.identity.peer)
            training = Training(learner, OwnModel(service, compute))
            log_model_notes(training.model.facts, is_one_byte=True)
        else:
            launcher = TrainerLauncher(context, source, process)
            stack.callback(launcher.close)
            training = await (launcher.start_paused if paused else launcher.start)(compute)
            if spec.one_byte:
                training = replace(
                    training, learner=await _adapter_learner(context, source, launcher.trainer)
                )
        await remember_base(context.disk, spec, config.base_path)
        yield training


class TrainerLauncher:
    """Implements ``node.trainer.launcher.Launcher`` with real processes."""

    def __init__(self, context: DaemonContext, source: BaseSource, process: TrainerProcess | None) -> None:
        self._context = context
        self._source = source
        self._process = process
        self._unloaded = UnloadedModel(context, source)
        self.gpus: Sequence[str] = ()
        """Those of the latest trainer, also during a pause."""

    async def start(self, compute: Compute) -> Training:
        process = self._process = self._process or TrainerProcess(self._context.home.adapt_commands)
        built = await _load_model(self._context, self._source, process)
        training = self._open(built.layout, compute)
        await self._on_built(built)
        await self.trainer.between_steps(partial(self.trainer.attach, process.link))
        await self.begin_afresh()
        return training

    async def start_paused(self, compute: Compute) -> Training:
        """Start no trainer. A node that will train later obtains its files now, and serves them meanwhile."""
        self.close()
        context, source, spec = self._context, self._source, self._context.spec
        pretrained = None if (files := files_ref(spec)) is None else await source.pretrained(files, spec)
        layout = await read_layout(context.disk, spec)
        # Merges confirm a layout, because the sizes of their blobs follow from it.
        if pretrained and not context.config.train and not (layout and await context.disk.list(RECORDS)):
            layout = await fetch_layout(source.providers, spec, layout)
        if context.config.train:
            await _obtain_files(context, source, pretrained)
        layout = layout or (await self._unloaded.build())[1]
        await store_layout(context.disk, layout)
        if context.config.train:
            await _initial_weights(context, source, layout)
        else:
            await log_costs(context, source.providers, keeping_footprint(layout.total))
        training = self._open(layout, compute)
        self.trainer.is_released = True
        self.trainer.privacy = Ledger(context.home.privacy_folder).spent(run_id(spec))
        return training

    def _open(self, layout: ParameterLayout, compute: Compute) -> Training:
        context, spec = self._context, self._context.spec
        self.trainer = BuiltinHandle(spec, layout, compute, context.home.run_folder(run_id(spec)))
        self._model = TrainersModel(self.trainer, facts_without_model(spec, layout), self._unloaded)
        return Training(self.trainer, self._model, self if context.config.train else None, self.prepare_plan)

    async def prepare_plan(self, plan: RunSpec) -> None:
        """Implements ``Plans.prepare``."""
        context, source = self._context, self._source
        self.close()
        with context.home.translate_errors():
            await trio.to_thread.run_sync(enter_plan, context.home, plan)
            source.store.forget_files(DATA_FOLDER)
            context.startup.spec = plan
            source.providers.follower = _follower(context)
            if plan.pairs:
                await obtain_pairs(context.home, plan.pairs, source.store, source.providers)
            for download_data in await _find_shared_data(context, source) if context.config.train else ():
                await download_data()

    async def _on_built(self, built: Built) -> None:
        """Take over what only a trainer can tell about the model and the data, unless it is known."""
        context, trainer = self._context, self.trainer
        self.gpus = built.gpus
        trainer.base_precision = built.base_precision
        trainer.forward_only = built.forward_only
        if built.privacy:
            trainer.privacy = built.privacy
            log.info(
                "differential privacy", budget=built.privacy.text, brief=[("privacy", built.privacy.text)]
            )
        known = self._model.facts = structs.replace(self._model.facts, base_precision=built.base_precision)
        if known.device and (known.data_digest, known.held_out_digest) == (
            built.facts.data_digest,
            built.facts.held_out_digest,
        ):
            return
        await store_layout(context.disk, built.layout)
        if built.layout != trainer.layout:
            raise GossamerError(
                "the model's weights have other shapes than this node had stored",
                fix="restart the node: gossamer stop    then: gossamer run",
            )
        self._model.facts, trainer.has_held_out_data = built.facts, bool(built.facts.held_out_bytes)
        trainer.vocabulary = built.facts.vocabulary
        trainer.held_out_digest = built.facts.held_out_digest or ""
        if built.sequences is not None and known.data_digest != built.facts.data_digest:
            trainer.reader = MirroredReader(
                built.sequences,
                run=context.spec.train.reading_key(run_id(context.spec)),
                peer=context.identity.peer,
            )
        log_model_notes(built.facts, is_one_byte=bool(context.spec.one_byte))

    async def begin_afresh(self) -> None:
        trainer = self.trainer
        weights = await _initial_weights(self._context, self._source, trainer.layout)
        await trainer.between_steps(
            trainer.keep_trainers_weights if weights is None else partial(trainer.write, weights)
        )

    async def initial_weights(self) -> Tensor:
        assert self._process is not None
        layout, link = self.trainer.layout, self._process.link
        if (weights := await _initial_weights(self._context, self._source, layout)) is not None:
            return weights
        _, values = await in_thread(lambda: link.send(Peek(0, layout.total)).wait())
        return torch.frombuffer(values, dtype=torch.float32)

    async def wait_ended(self) -> GossamerError:
        return TrainerPaused() if self._process is None else await self._process.wait_ended()

    async def relaunch(self) -> Link:
        self.close()
        context = self._context  # The files may have changed since the start.
        await in_thread(OwnData(context.home, context.config, context.spec).refuse_protected_records)
        self._process = TrainerProcess(self._context.home.adapt_commands)
        await self._on_built(await _load_model(self._context, self._source, self._process))
        return self._process.link

    async def move(self, command: Restore | Skip, payload: Sequence[Data] = ()) -> None:
        assert self._process is not None
        progress = await self._process.ask(command, Progress, payload)
        if self.trainer.is_released and self.trainer.reader and progress.reading:
            self.trainer.reader.restore(progress.reading)

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process = None


async def _obtain_files(context: DaemonContext, source: BaseSource, pretrained: Pretrained | None) -> None:
    await in_thread(check_data, context.home, context.config, context.spec)
    await log_costs_without_trainer(context, source.providers, pretrained)
    if pretrained is not None:
        await _model_folder(context, source, pretrained)
    for download_data in await _find_shared_data(context, source):
        await download_data()


async def _load_model(context: DaemonContext, source: BaseSource, process: TrainerProcess) -> Built:
    spec = context.spec
    home, peer = context.home, context.identity.peer
    setup = Prepare(canonical_bytes(spec), context.config, home, home.run_folder(run_id(spec)), peer)
    downloads = await _find_shared_data(context, source)
    await process.ask(setup, NoneType)
    folder = await _plan_and_obtain_model(context, source, process)
    for download_data in downloads:
        await download_data()
    return await process.ask(Build(folder), Built)


async def _plan_and_obtain_model(
    context: DaemonContext, source: BaseSource, process: TrainerProcess
) -> Path | None:
    """Return the folder of the base model, if the run has one."""
    spec = context.spec
    pretrained = None if (files := files_ref(spec)) is None else await source.pretrained(files, spec)
    ACTIVITY.set("loading the model")
    plan = partial(process.ask, Plan(), NoneType, [pretrained.to_bytes()] if pretrained else [])
    if pretrained and not (is_first_join(context) or spec.is_from_scratch):
        # Importing the model's libraries is slow, so overlap it with checking or downloading its files.
        return (await _gather(plan, partial(_model_folder, context, source, pretrained)))[1]
    await plan()
    if is_first_join(context):
        await log_costs(context, source.providers, await process.ask(Estimate(), Footprint), pretrained)
    return await _model_folder(context, source, pretrained, process) if pretrained else None


async def _find_shared_data(context: DaemonContext, base: BaseSource) -> list[Callable[[], Awaitable[None]]]:
    """Obtain the listings of the run's shared data, and return the calls that download the files."""
    downloads: list[Callable[[], Awaitable[None]]] = []
    for number, (shared, _) in enumerate(context.spec.shared_sources):
        is_first = not number and holds_out_alike(context.spec)
        own = context.config.data_path if is_first else origin_of(context.home, shared)
        if shared.streamed:  # The trainer downloads what it reads.
            if own and not names_data_set(own, shared):
                warn_of_unused_setting(own)
            continue
        source = DataSource(
            spec=context.spec,
            shared=shared,
            path=own,
            home=context.home,
            store=base.store,
            providers=base.providers,
            downloading=base.downloading,
            config=context.config,
            configured=context.start.configured,
            base=base,
        )
        downloads.append(partial(source.download, await source.listing()))
        ACTIVITY.set("loading the model")
    return downloads


async def _initial_weights(
    context: DaemonContext, source: BaseSource, layout: ParameterLayout
) -> Tensor | None:
    """Return None if the trainer needs none. In one-byte mode, the node has them."""
    if context.spec.one_byte or (start := start_ref(context.spec, layout.total)) is None:
        return None
    try:
        return await source.start(start, layout, context.spec)
    except BaseError as error:
        if not await _can_resume_without_start(context):
            raise
        log.warning("resuming from the last checkpoint without the run's initial weights", reason=error.what)
        return None


async def _model_folder(
    context: DaemonContext, source: BaseSource, pretrained: Pretrained, process: TrainerProcess | None = None
) -> Path:
    """Random weights are drawn in the trainer's ``process``, or else in a temporary one, which frees their memory."""

    async def draw(folder: Path) -> None:
        drawing = process or TrainerProcess(context.home.adapt_commands)
        try:
            await drawing.ask(
                Redraw(canonical_bytes(context.spec), folder), NoneType, [pretrained.to_bytes()]
            )
        finally:
            if process is None:
                drawing.kill()

    folder = await source.folder(
        context.home.run_folder(run_id(context.spec)), pretrained, context.spec, draw
    )
    ACTIVITY.set("loading the model")
    return folder


async def _can_resume_without_start(context: DaemonContext) -> bool:
    """Return whether there is a checkpoint and, if merges exchange pseudo-gradients, a committed merge."""
    merged = outer_optimizer_of(context.spec.outer) is None or await context.disk.list(RECORDS)
    return bool(merged) and await Checkpoints(context.disk).load() is not None


async def _gather[S, T](first: Callable[[], Awaitable[S]], second: Callable[[], Awaitable[T]]) -> tuple[S, T]:
    """Run both calls concurrently and return their results. A GossamerError in one cancels the other and is raised."""
    failures: list[GossamerError] = []
    results: dict[str, Any] = {}

    async def run(name: str, call: Callable[[], Awaitable[object]]) -> None:
        try:
            results[name] = await call()
        except GossamerError as error:
            failures.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, "first", first)
        nursery.start_soon(run, "second", second)
    if failures:
        raise failures[0]
    return results["first"], results["second"]


async def _adapter_learner(
    context: DaemonContext, source: BaseSource, trainer: BuiltinHandle
) -> AdapterLearner:
    spec = context.spec
    assert spec.lora is not None
    layers = adapted_layers(trainer.layout)
    packed = await source.subspace(subspace_ref(spec, layers), own_subspace(context.home, spec))
    subspace = await in_thread(Subspace, packed, layers, spec.lora)
    ref = start_ref(spec, subspace.size)
    start = None if ref is None else await replace(source, path=None).start(ref, trainer.layout, spec)
    return build_adapter_learner(spec, trainer, subspace, packed=packed, start=start)


async def _build_one_byte(context: DaemonContext, source: BaseSource) -> OneByteLearner:
    await in_thread(warn_of_unused_gpu, context.config, context.home.adapt_commands)
    await in_thread(check_data, context.home, context.config, context.spec)
    with explain_out_of_memory("loading the model", remedy="use a machine with more memory"):
        return await _load_one_byte(context, source)


async def _load_one_byte(context: DaemonContext, source: BaseSource) -> OneByteLearner:
    spec = context.spec
    files, ref = files_ref(spec), weights_ref(spec)
    pretrained = None if files is None else await source.pretrained(files, spec)
    await log_costs_without_trainer(context, source.providers, pretrained)
    log.info("loading the model and the data", activity=True)
    task = await in_thread(_one_byte_task_of, context, pretrained)
    if ref is None:
        base = {name: parameter.detach().cpu().clone() for name, parameter in task.model.named_parameters()}
    else:
        base = await source.weights(ref, shapes_of(task.model), pretrained)
    return await trio.to_thread.run_sync(partial(OneByteLearner, spec, task, run=run_id(spec), base=base))


def _one_byte_task_of(context: DaemonContext, pretrained: Pretrained | None) -> Task:
    config = context.config
    limit_allocator(resolve_device(config.device))
    return build_one_byte_task(
        context.spec,
        load_data(context.spec, data_location(context.home, config, context.spec)),
        run=run_id(context.spec),
        peer=context.identity.peer,
        part=config.part,
        device=config.device,
        threads=config.threads or None,
        pretrained=pretrained,
    )


def _follower(context: DaemonContext) -> PlanFollower:
    startup = context.startup
    return PlanFollower(
        context.spec, context.disk, context.identity, startup.follow_plan, lambda: not startup.is_over
    )


async def _holders(context: DaemonContext) -> BaseProviders:
    given = parse_bootstrap(context.bootstrap, context.limits)
    book = await book_with(given, context.disk, context.identity.peer, context.limits)
    others = [peer for peer in reversed(book.peers()) if all(peer != each.peer for each in given)]
    known = [record for peer in others[:HOLDERS_KNOWN_MAX] if (record := book.get(peer)) is not None]
    limiter = RateLimiter(0, late_s_max=LATE_S_MAX)
    context.settings.follow(lambda config: limiter.set_rate(config.download_bytes_per_s_max))
    return BaseProviders(
        transport=context.transport,
        seeds=[*given, *known],
        run=run_id(context.spec),
        agent=AGENT,
        limits=context.limits,
        limiter=limiter,
        is_slow=bool(context.spec.one_byte and context.spec.lora),
        follower=_follower(context),
    )
