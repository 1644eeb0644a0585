"""Builds a node's model, data and trainer. The node does not exist yet, so progress is reported through the log."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import structlog
import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.discovery.address_book import AddressBook
from gossamer.gossip.merge.chain import RECORDS
from gossamer.node.checkpoints import Checkpoints
from gossamer.node.contact import parse_bootstrap
from gossamer.node.daemon.context import AGENT, DaemonContext
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.hub_data import local_data
from gossamer.node.model.base import files_ref, start_ref, weights_ref
from gossamer.node.model.base_location import remember_base
from gossamer.node.model.base_source import BaseSource
from gossamer.node.model.execution_plan import plan_execution
from gossamer.node.model.notes import log_model_notes
from gossamer.node.model.providers import BaseProviders
from gossamer.node.node import rate_limiter_for
from gossamer.training.data.columns import Columns
from gossamer.training.data.corpus import DataLocation, UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.inner.language_task import source_of
from gossamer.training.inner.memory_plan import MemoryPlan, smaller_weights_remedy
from gossamer.training.inner.tasks import Task, TaskData, build_task, load_data
from gossamer.training.inner.trainer import Trainer, init_generator, resolve_device, unused_gpu
from gossamer.training.models.base_weights import BaseError, shapes_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.tuned_model import TunedModel
from gossamer.training.one_byte.learner import OneByteLearner, build_one_byte_task
from gossamer.training.outer.state import outer_optimizer_of
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.sections import OneByteSpec, StdlibDataSpec, reader_of

HOLDERS_KNOWN_MAX = 16

S = TypeVar("S")
T = TypeVar("T")

log = structlog.get_logger()


async def build_learner(
    context: DaemonContext,
    store: BlobStore,
    downloading: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> Trainer | OneByteLearner:
    """Build the learner, and put the base files that others may need in ``store``. Raises GossamerError."""
    # Most integrated graphics can never be used, which is not worth a warning at every start.
    if (unused := await _in_thread(unused_gpu, context.config.device)) and unused.fix:
        log.warning(
            f"training on the CPU: {unused.what}", why=unused.why, fix=context.home.adapt_commands(unused.fix)
        )
    await _in_thread(check_data, context.home, context.config, context.spec)
    source = BaseSource(
        path=context.config.base_path, store=store, providers=await _holders(context), downloading=downloading
    )
    learner: Trainer | OneByteLearner
    if isinstance(context.spec.one_byte, OneByteSpec):
        with explain_out_of_memory("loading the model", remedy="use a machine with more memory"):
            learner = await _build_one_byte(context, source)
    else:
        learner = await _build_trainer(context, source)
    await remember_base(context.disk, context.spec, context.config.base_path)
    if isinstance(learner.task, TunedModel):
        await log_model_notes(learner.task, context.disk)
    return learner


async def _in_thread(work: Callable[..., T], *arguments: object) -> T:
    """Run ``work`` in a thread. It may take minutes, so cancellation abandons it."""
    return await trio.to_thread.run_sync(partial(work, *arguments), abandon_on_cancel=True)  # type: ignore[call-arg]


async def _build_trainer(context: DaemonContext, source: BaseSource) -> Trainer:
    spec, config = context.spec, context.config
    files = files_ref(spec)
    make_task: Callable[..., Task] = build_task
    if files is None:
        fit = await _in_thread(plan_execution, config, spec)
    else:
        pretrained = await source.pretrained(files, spec)
        # Importing the model's libraries is slow, so overlap it with the download.
        fit, folder = await _gather(
            partial(_in_thread, plan_execution, config, spec, pretrained.config),
            partial(_model_folder, context, source, pretrained),
        )
        make_task = partial(build_task, pretrained=pretrained, folder=folder)
    log.info("loading the model and the data")
    remedy = smaller_weights_remedy(resolve_device(config.device).type, fit)
    with explain_out_of_memory("loading the model", remedy=remedy):
        trainer = await _in_thread(_trainer_of, context, make_task, fit)
    if (start := start_ref(spec, trainer.layout.total)) is not None:
        try:
            await trio.to_thread.run_sync(trainer.write, await source.start(start, trainer.layout))
        except BaseError as error:
            if not await _can_resume_without_start(context):
                raise
            log.warning(
                "resuming from the last checkpoint without the run's initial weights", reason=error.what
            )
    return trainer


async def _model_folder(context: DaemonContext, source: BaseSource, pretrained: Pretrained) -> Path:
    folder = await source.folder(context.home.run_folder(run_id(context.spec)), pretrained, context.spec)
    ACTIVITY.set("loading the model")
    return folder


async def _can_resume_without_start(context: DaemonContext) -> bool:
    """Return whether there is a checkpoint and, if merges exchange pseudo-gradients, a committed merge."""
    merged = outer_optimizer_of(context.spec.outer) is None or await context.disk.list(RECORDS)
    return bool(merged) and await Checkpoints(context.disk).load() is not None


async def _gather(first: Callable[[], Awaitable[S]], second: Callable[[], Awaitable[T]]) -> tuple[S, T]:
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


def _trainer_of(context: DaemonContext, make_task: Callable[..., Task], fit: MemoryPlan | None) -> Trainer:
    spec, config, run, peer = context.spec, context.config, run_id(context.spec), context.identity.peer
    data = _load_data(context)
    task = make_task(
        spec,
        data,
        part=config.part,
        seed=run + peer.encode(),
        generator=init_generator(spec, peer),
        device=resolve_device(config.device),
        base_dtype=fit.base_dtype if fit else "fp32",
    )
    if task.summary:
        log.info("learning from", data=task.summary)
    if fit:
        log.info("training", how=fit.summary)
    ACTIVITY.set("loading the model")
    if config.threads:
        torch.set_num_threads(config.threads)
    return Trainer(
        spec,
        data,
        run=run,
        peer=peer,
        part=config.part,
        device=config.device,
        task=task,
        plan=fit,
    )


def check_data(home: Home, config: NodeConfig, spec: RunSpec) -> None:
    """Raise DataError if a Hugging Face run has no usable data, before minutes are spent on loading the model."""
    source = source_of(spec.data)
    if isinstance(spec.model, HuggingFaceSpec) and source != "stdlib":
        next(UserData(source, data_location(home, config, spec), ReadReport()).documents(ReadReport()))


def data_location(home: Home, config: NodeConfig, spec: RunSpec) -> DataLocation:
    if isinstance(spec.data, StdlibDataSpec):
        return DataLocation(config.data_path, cache=home.data_folder / "tokens")
    return DataLocation(
        config.data_path and local_data(config.data_path),
        cache=home.data_folder / "tokens",
        exclude=home.data_folder,
        columns=Columns.parse(config.columns),
        plain_completions=config.plain_completions,
    ).with_reader(reader_of(spec.data))


def _load_data(context: DaemonContext) -> TaskData:
    return load_data(context.spec, data_location(context.home, context.config, context.spec))


async def _build_one_byte(context: DaemonContext, source: BaseSource) -> OneByteLearner:
    spec = context.spec
    files, ref = files_ref(spec), weights_ref(spec)
    pretrained = None if files is None else await source.pretrained(files, spec)
    log.info("loading the model and the data")
    task = await _in_thread(_one_byte_task_of, context, pretrained)
    if ref is None:
        base = {name: parameter.detach().cpu().clone() for name, parameter in task.model.named_parameters()}
    else:
        base = await source.weights(ref, shapes_of(task.model), pretrained)
    return await trio.to_thread.run_sync(partial(OneByteLearner, spec, task, run=run_id(spec), base=base))


def _one_byte_task_of(context: DaemonContext, pretrained: Pretrained | None) -> Task:
    config = context.config
    return build_one_byte_task(
        context.spec,
        _load_data(context),
        run=run_id(context.spec),
        peer=context.identity.peer,
        part=config.part,
        device=config.device,
        threads=config.threads or None,
        pretrained=pretrained,
    )


async def _holders(context: DaemonContext) -> BaseProviders:
    book = AddressBook(context.disk, local=context.identity.peer, limits=context.limits, rng=random.Random())
    await book.load()
    known = [record for peer in book.peers()[:HOLDERS_KNOWN_MAX] if (record := book.get(peer)) is not None]
    return BaseProviders(
        transport=context.transport,
        seeds=[*parse_bootstrap(context.bootstrap, context.limits), *known],
        run=run_id(context.spec),
        agent=AGENT,
        limits=context.limits,
        limiter=rate_limiter_for(context.config.download_bytes_per_s_max),
    )
