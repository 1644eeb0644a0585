"""Evaluates a run that no node is in, with the data, device and precision with which its trainer would resume."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace
from torch import Tensor

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.model.choosing import choose_weights
from gossamer.node.model.last_result import stored_initial_weights, stored_pretrained, stored_tensors
from gossamer.node.model.requests import evaluation_reply
from gossamer.node.model.service import facts_of
from gossamer.node.model.stored_weights import stored_weights
from gossamer.node.model.weights import ModelKind
from gossamer.node.result.comparison import compare_in_run
from gossamer.node.result.storage import MEASUREMENTS_FILE
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.trainer.building import data_location
from gossamer.node.trainer.resumed_plan import plan_resuming
from gossamer.p2p.identity.keys import Identity
from gossamer.training.chat.graph import allow_graphs
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.document_losses import BaseLosses, HeldOutScorer
from gossamer.training.inner.precision import MixedPrecision
from gossamer.training.inner.tasks import load_data, member_task
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.formats.table import BaseDtype, setting_of
from gossamer.training.outer.model_hash import model_hash
from gossamer.training.spec.models import HuggingFaceSpec


async def evaluate_stored(
    home: Home, run: PastRun, config: NodeConfig, which: ModelKind | None, bytes_max: int | None
) -> dict[str, Any]:
    """Answer as a node would, and likewise store a merge's comparison with the base model. Raises GossamerError."""
    stored, scorer = await StoredRun.open(home, run), await _load(home, run, config)
    facts, layout = facts_of(scorer.task), ParameterLayout.of(scorer.task.model, run.spec.exchange.fragments)
    measure = partial(scorer.losses, bytes_max=bytes_max) if bytes_max else scorer.with_scores
    if which == "base":
        losses = measure(await stored_tensors(home, stored, scorer.task, layout, "base"))
        return evaluation_reply(losses, facts, bytes_max, which)
    which, (values, provenance) = await choose_weights(
        which, stored.chosen_best, partial(stored_weights, stored, layout)
    )
    losses, weights = measure(layout.views(values)), (provenance.state or model_hash(run.spec, values)).hex()
    measurements, is_whole = stored.measurements, which != "live" and bytes_max is None
    if is_whole and not (measurements.is_complete(weights, run.spec) or run.spec.is_closed):
        base = start = None
        if "start" in config.measure:
            start = measure(await stored_initial_weights(home, run, scorer.task, layout))
        if start and run.spec.starts_after_base:
            base = measure(await stored_tensors(home, stored, scorer.task, layout, "base"))
        comparison = compare_in_run(run.spec, base, start, losses, facts.base_precision)
        with suppress(OSError):  # A full disk should not withhold the loss.
            await MEASUREMENTS_FILE.write(stored.disk, measurements.with_comparison(weights, comparison))
    return evaluation_reply(losses, facts, bytes_max, which, provenance.behind)


async def compare_stored_bases(
    home: Home, run: PastRun, config: NodeConfig, dtype: BaseDtype, weights: Mapping[str, Tensor]
) -> BaseLosses:
    """Raises GossamerError."""
    return (await load_rounded(home, run, config, dtype)).compare_bases(weights)


async def load_rounded(home: Home, run: PastRun, config: NodeConfig, dtype: BaseDtype) -> HeldOutScorer:
    """Load the run with its data, and its base model in ``dtype``. Raises GossamerError."""
    return await _load(home, run, replace(config, base_precision=setting_of(dtype)))


async def _load(home: Home, run: PastRun, config: NodeConfig) -> HeldOutScorer:
    spec, folder = run.spec, home.run_folder(run.id)
    pretrained = await stored_pretrained(home, run) if isinstance(spec.model, HuggingFaceSpec) else None
    plan = plan_resuming(config, spec, pretrained.config if pretrained else None, folder)
    with explain_out_of_memory("loading the model", remedy="free the device's memory, and try again"):
        task = member_task(
            spec,
            load_data(spec, data_location(home, config, spec)),
            part=None if spec.shared_data else config.part,
            device=config.device,
            run=run.id,
            peer=Identity.load(home.identity_file).peer,
            plan=plan,
            pretrained=pretrained,
            folder=folder / FOLDER if pretrained else None,
        )
    allow_graphs(task.model, config.fast_paths, config.memory_bytes_max)
    precision = MixedPrecision(task.model, task.device, plan.autocast if plan else None)
    return HeldOutScorer(task, BatchRunner(task.model, precision, plan, batch=spec.train.batch, accumulate=1))
