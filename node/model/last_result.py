"""Builds and exports a run's model from its folder while no node is running.

It reads the same files as the node would and modifies none of them. No node may be running that run.
"""

import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.node.base.base import build_builtin_model, files_ref
from gossamer.node.base.base_location import base_files
from gossamer.node.downloads.files import FOLDER
from gossamer.node.history.training_record import training_record
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.model.choosing import choose_merge
from gossamer.node.model.export_request import Export
from gossamer.node.model.initial import read_start
from gossamer.node.model.kept_branches import branch_weights
from gossamer.node.model.one_byte_result import flat_adapters
from gossamer.node.model.requests import WriteExport
from gossamer.node.model.results import with_result, write_result
from gossamer.node.model.rounded_base import choose_base
from gossamer.node.model.stored_weights import open_store, stored_weights
from gossamer.node.model.weights import ModelKind
from gossamer.node.rules.plans import first_plan
from gossamer.node.runs.lineage import training_before
from gossamer.node.runs.past_runs import PastRun, has_base
from gossamer.node.runs.program_state import unmerged_tensors
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import TrainedData, read_trained_data
from gossamer.node.runs.trained_precision import rounding_of_base
from gossamer.p2p.identity.keys import Identity
from gossamer.training.inner.document_losses import BaseLosses
from gossamer.training.inner.initial_weights import trained_shapes, untrained_weights
from gossamer.training.inner.tasks import Task
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.formats.table import BaseDtype
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.one_byte.coordinates import padded_size
from gossamer.training.one_byte.subspace import adapted_layers
from gossamer.training.outer.model_hash import model_hash
from gossamer.training.spec.models import CustomSpec, HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec
from gossamer.training.spec.tensor_table import unpack_table
from gossamer.training.tokens.tokenization import ModelEncoder


async def export_last(
    home: Home,
    run: PastRun,
    request: Export,
    plain_completions: bool,
    compare_bases: Callable[[BaseDtype, dict[str, Tensor]], Awaitable[BaseLosses]],
) -> dict[str, Any]:
    """Export the model of a node that is not running, given the setting ``plain_completions``. Raises GossamerError."""
    if not run.own_step:
        check_has_base(run.spec, home.run_folder(run.id))
    model, layout = await stored_model(home, run, run.spec)
    stored = await StoredRun.open(home, run)
    disk, history = stored.disk, stored.history
    if request.branch is None:
        read = partial(stored_weights, stored, layout)
        which, (values, provenance) = await choose_merge(request.which, stored.chosen_best, read)
        request = replace(request, which=which)
    else:
        values, provenance = await branch_weights(disk, request.branch, trio.to_thread.run_sync)
    if request.merges_adapters(run.spec) and (dtype := rounding_of_base(home.run_folder(run.id))):
        choice = await choose_base(run.spec, dtype, partial(compare_bases, dtype, layout.views(values)))
        provenance = dataclasses.replace(provenance, rounded_base=choice)
    earlier = await training_before(home, first_plan(run.spec))
    digest = provenance.state or model_hash(run.spec, values)
    provenance = with_result(provenance, digest, run.spec, stored.measurements, history)
    curve = history.plans.whole_held_out(provenance.curve.summary())
    record = training_record(history, curve, provenance.merge, earlier)
    return write_result(
        WriteExport(request, digest, provenance, record, list(await base_files(disk))),
        run.spec,
        model,
        unmerged_tensors(home.run_folder(run.id)) | layout.views(values),
        has_plain_completions(run.spec, model, plain_completions),
    )


def check_has_base(spec: RunSpec, run_folder: Path) -> None:
    """Raise GossamerError on a keeper. Even adapters are exported with files of the base model, such as its license."""
    if not has_base(spec, run_folder):
        raise GossamerError(
            "this home lacks the base model, which an export needs",
            why="it was removed, or the node has --no-train and keeps only the merges",
            fix=[
                "export on a member that trains, which fetches the last merge when it starts",
                "or stop this node, and fetch the model: gossamer run --train",
            ],
        )


def has_plain_completions(spec: RunSpec, model: TunedModel | None, setting: bool) -> bool:
    """Return whether completions may have been trained without the chat template, without reading the data."""
    may_have_completions = (
        isinstance(spec.data, JsonlDataSpec) and model is not None and not model.has_plain_template
    )
    return may_have_completions and (spec.shared_data.plain_completions if spec.shared_data else setting)


async def stored_tensors(
    home: Home, run: StoredRun, task: Task | TunedModel | None, layout: ParameterLayout, which: ModelKind
) -> dict[str, Tensor]:
    """The base is the model with which the first run began, as far as it is known. Raises GossamerError."""
    if which != "base":
        return layout.views((await stored_weights(run, layout, which))[0])
    if task and run.spec.starts_after_base:
        return untrained_weights(run.spec, task, trained_shapes(task), "")
    return await stored_initial_weights(home, run, task, layout)


async def stored_initial_weights(
    home: Home, run: PastRun, task: Task | TunedModel | None, layout: ParameterLayout
) -> dict[str, Tensor]:
    """Return the weights with which the run began. Raises GossamerError."""
    spec, store = run.spec, await open_store(LocalDisk(home.run_folder(run.id)))
    if spec.one_byte and spec.lora:
        start = await read_start(store, spec, padded_size(len(adapted_layers(layout)), spec.lora.rank))
        values = None if start is None else await flat_adapters(store, run, layout, start)
    else:
        values = await read_start(store, spec, layout.total)
    if values is not None:
        return layout.views(values)
    peer = Identity.load(home.identity_file).peer if spec.init == "per-peer" else ""
    return untrained_weights(spec, task, trained_shapes(task) if task else {}, peer)


async def stored_model(home: Home, run: PastRun, spec: RunSpec) -> tuple[TunedModel | None, ParameterLayout]:
    """Return the Hugging Face model without its weights (None for a built-in one), and its parameter layout.

    ``spec`` is that of ``run``, or of a run that continues it.
    """
    pretrained = await stored_pretrained(home, run) if isinstance(spec.model, HuggingFaceSpec) else None
    data = await read_trained_data(LocalDisk(home.run_folder(run.id)))
    return model_without_weights(spec, pretrained, home.run_folder(run.id), data)


def model_without_weights(
    spec: RunSpec, pretrained: Pretrained | None, run_folder: Path, data: TrainedData
) -> tuple[TunedModel | None, ParameterLayout]:
    """Do the work of ``stored_model``, which may take seconds but uses no device."""
    if pretrained is not None:
        with closing(ModelEncoder(pretrained)) as encoder:
            tuned = TunedModel(
                spec,
                pretrained,
                encoder.template,
                device=torch.device("meta"),
                folder=run_folder / FOLDER,
                has_conversations=data.is_chat_run(spec),
                prompt_style=data.prompt_style,
            )
        return tuned, ParameterLayout.of(tuned.model, spec.exchange.fragments)
    if isinstance(spec.model, CustomSpec):
        return None, ParameterLayout.of_table(unpack_table(spec.model.tensors))
    return None, ParameterLayout.of(build_builtin_model(spec), spec.exchange.fragments)


async def stored_pretrained(home: Home, run: PastRun) -> Pretrained:
    """Return the model description that the spec refers to, which lists the weight files."""
    store, files = await open_store(LocalDisk(home.run_folder(run.id))), files_ref(run.spec)
    if files is not None:
        with suppress(BlobMissing):
            return Pretrained.from_bytes(await store.get(files))
    return Pretrained.read(home.run_folder(run.id) / FOLDER).for_run(run.spec.model)
