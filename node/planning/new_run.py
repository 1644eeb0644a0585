"""Plans a new run, for ``gossamer run``, ``train new`` and ``testnet up``."""

import math
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from gossamer.common.errors import UsageError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.node.estimates.cards import crowd_of, parse_cards
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.data_files import (
    DataSummary,
    data_spec,
    inspect_location,
    is_labelled_file,
    labelled_run,
    locate_data,
)
from gossamer.node.planning.fine_tune import (
    FineTune,
    draft_fine_tune,
    fit_to_device,
    inspect_requested_model,
    model_facts,
    own_folder,
)
from gossamer.node.planning.history import with_earlier_tests, with_history_of
from gossamer.node.planning.length import Doing, Length, find_local_model, plan_length
from gossamer.node.planning.mixture import repetition_warnings, with_mixture
from gossamer.node.planning.model_sizes import faster_model
from gossamer.node.planning.plan import DataFacts, RunPlan
from gossamer.node.planning.pretraining import fit_pretraining
from gossamer.node.planning.private_run import (
    draft_private_run,
    not_records,
    with_privacy_facts,
    with_private_length,
)
from gossamer.node.planning.request import STEPS_MAX, RunRequest, with_traffic_budget
from gossamer.node.planning.shared_data import DataToShare
from gossamer.node.planning.shared_machine import check_room
from gossamer.node.planning.step_time import LocalModel
from gossamer.node.planning.teaching.facts import teaching_facts
from gossamer.node.planning.text_checks import text_warnings
from gossamer.node.shared_data.pinning_pairs import read_run_pairs, with_pairs
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.spec import defaults
from gossamer.training.spec.models import MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import with_learning_rate

STEPS_MIN = 20
"""The default length of a fine-tune on very little data."""


def plan_run(request: RunRequest, config: NodeConfig, doing: Doing) -> RunPlan:
    """Read the data, fit a spec to it and to this machine, and choose the length. Raises GossamerError."""
    plan = _plan_job(request, config, doing)
    spec = with_traffic_budget(plan.spec, request.traffic)
    if request.questions:
        spec = msgspec.structs.replace(
            spec, data=msgspec.structs.replace(spec.data, questions=request.questions)
        )
    if request.learning_rate is not None:
        spec = msgspec.structs.replace(
            spec, optimizer=with_learning_rate(spec.optimizer, request.learning_rate)
        )
    return plan.with_spec(spec, config, public=request.public)


def _plan_job(request: RunRequest, config: NodeConfig, doing: Doing) -> RunPlan:
    if request.epsilon:
        return _plan_private(with_private_length(request), config, doing)
    cards = parse_cards(request.cards, DEFAULT_LIMITS.merging_members_max) if request.cards else []
    pairs = read_run_pairs(request.pairs, request.pair_columns) if request.pairs else []
    # A model often is too large to train whole, which the user should learn before any data is downloaded.
    model = inspect_requested_model(request, config) if request.asks_for_all_weights else None
    to_share = DataToShare.of(request.data) if request.share_data else None
    path = to_share.path if to_share else request.data
    if path is not None and request.model is None and is_labelled_file(path):
        return _plan_classifier(request, path, config, doing)
    location = locate_data(path, config, may_shard=request.share_data or not request.one_byte)
    data = None if path is None else inspect_location(location, request.data if location.remote else path)

    if request.model is None:
        spec = request.usage.apply(_builtin_gpt(request.name, data))
        if to_share and data:
            spec = to_share.pinned_in(spec, location, data, None, request.runs_folder)
        plan = _plan_gpt(spec, request, location, config, doing)
    else:
        tune = draft_fine_tune(request, model or inspect_requested_model(request, config), data, config)
        tune.check(data)
        if request.testnet_nodes:
            check_room(request.testnet_nodes, config, tune.spec, tune.work)
        tune = fit_to_device(tune, request, data, config, doing)
        if to_share and data:
            spec = to_share.pinned_in(tune.spec, location, data, tune.model.pretrained, request.runs_folder)
            tune = replace(tune, spec=spec)
        mixed: tuple[DataSummary, ...] = ()
        if request.mix.paths:
            spec, location, mixed = with_mixture(tune.spec, tune.model.pretrained, location, request, config)
            tune = replace(tune, spec=spec)
        if pairs:
            tune = replace(tune, spec=with_pairs(tune.spec, pairs, location, request.home))
        plan_model = _plan_pretraining if tune.pretraining else _plan_fine_tune
        plan = plan_model(tune, request, location, data, config, doing)
        warnings = [*text_warnings(plan.spec, tune.model.pretrained, data), *repetition_warnings(plan.length)]
        plan = replace(_with_history(plan, tune, request, location), warnings=warnings)
        if cards:
            plan = replace(plan, crowd=crowd_of(cards, plan.spec, replace(tune, spec=plan.spec).work))
        if tune.counts and data:
            facts = teaching_facts(plan.spec, tune.model.pretrained, tune.counts, mixed)
            plan = replace(plan, teaching=replace(facts, better_models=tune.better_models(data)))
    return replace(plan, data=DataFacts(data.source, data.description, data.corpus) if data else None)


def _plan_private(request: RunRequest, config: NodeConfig, doing: Doing) -> RunPlan:
    if request.model is None or request.data is None:
        raise UsageError("--epsilon needs a pretrained model and your records: --model NAME --data PATH")
    location = locate_data(request.data, config, may_shard=False)
    data = inspect_location(location, request.data)
    if data.source != "jsonl":
        raise not_records()
    tune = draft_private_run(request, inspect_requested_model(request, config), location, config)
    tune.check(data)
    if request.testnet_nodes:
        check_room(request.testnet_nodes, config, tune.spec, tune.work)
    plan = _with_history(
        _plan_fine_tune(tune, request, location, data, config, doing), tune, request, location
    )
    warnings = text_warnings(plan.spec, tune.model.pretrained, data)
    plan = replace(plan, data=DataFacts(data.source, data.description, data.corpus), warnings=warnings)
    return with_privacy_facts(plan, request, location, data, tune.model.pretrained)


def _with_history(plan: RunPlan, tune: FineTune, request: RunRequest, location: DataLocation) -> RunPlan:
    spec = with_history_of(plan.spec, tune.model.pretrained, request.card)
    spec = with_earlier_tests(spec, request.home, location) if request.home else spec
    return replace(plan, length=replace(plan.length, spec=spec))


def _builtin_length(
    spec: RunSpec, request: RunRequest, location: DataLocation, config: NodeConfig, doing: Doing
) -> Length:
    """A testnet shows no estimate of the time for these small models, so it does not wait for one."""
    timed = not request.testnet_nodes or request.length.time_s is not None
    return plan_length(spec, request.length, location, None, config, doing=doing, timed=timed)


def _plan_gpt(
    spec: RunSpec, request: RunRequest, location: DataLocation, config: NodeConfig, doing: Doing
) -> RunPlan:
    length = _builtin_length(spec, request, location, config, doing)
    return RunPlan(length if request.length.epochs else length.with_usual_epochs_max())


def _plan_fine_tune(
    tune: FineTune,
    request: RunRequest,
    location: DataLocation,
    data: DataSummary | None,
    config: NodeConfig,
    doing: Doing,
) -> RunPlan:
    spec, model = tune.spec, model_facts(tune, request, config)
    local_model = find_local_model(spec, model.folder)
    measure = partial(plan_length, spec, request.length, location, local_model, config, doing=doing)
    if request.length.is_given or data is None:
        length = measure()
    elif tune.sizing.for_gpus:
        length = _one_epoch(measure(read_all=True), steps_max=STEPS_MAX)
    else:  # A whole epoch could take a CPU weeks.
        length = _one_epoch(measure(), steps_max=spec.train.steps)
    if request.length.epochs is None:
        length = length.with_usual_epochs_max()
    if not request.length.is_given:
        length = length.with_few_epochs_max()
    return RunPlan(length, context=tune.context, model=model, sizing=tune.sizing)


def _plan_pretraining(
    tune: FineTune,
    request: RunRequest,
    location: DataLocation,
    data: DataSummary | None,
    config: NodeConfig,
    doing: Doing,
) -> RunPlan:
    assert tune.pretraining is not None
    asked = request.length
    text_tokens = data.text_bytes / tune.counts.bytes_per_token if data and tune.counts else math.inf
    fit = partial(fit_pretraining, tune.pretraining, asked, text_tokens=text_tokens)
    local_model: LocalModel | None = LocalModel(
        tune.model.pretrained, None
    )  # Random weights take as long as any.
    if tune.spec.lora:
        local_model = find_local_model(tune.spec, own_folder(request, tune.model))
    length = plan_length(tune.spec, asked, location, local_model, config, doing=doing, read_all=True, fit=fit)
    if asked.steps or asked.time_s:
        length = length.with_usual_epochs_max()
    tune, faster = replace(tune, spec=length.spec), None
    if (
        request.from_scratch
        and length.duration_s
        and not (asked.is_given or tune.sizing.is_for_other_machines)
    ):
        faster = faster_model(tune.spec, tune.work, length.duration_s, config)
    model = model_facts(tune, request, config)
    return RunPlan(length, context=tune.context, model=model, sizing=tune.sizing, faster=faster)


def _plan_classifier(request: RunRequest, path: Path, config: NodeConfig, doing: Doing) -> RunPlan:
    spec = request.usage.apply(labelled_run(request.name, path))
    assert isinstance(spec.model, MlpSpec)
    length = _builtin_length(spec, request, locate_data(path, config), config, doing)
    description = f"examples with {spec.model.inputs:,} features, of {spec.model.classes:,} classes"
    return RunPlan(length, DataFacts("npz", description))


def _builtin_gpt(name: str, data: DataSummary | None) -> RunSpec:
    spec = defaults.default_run(name)
    if data is None:
        return spec
    return defaults.for_new_run(msgspec.structs.replace(spec, data=data_spec(data)))


def _one_epoch(length: Length, *, steps_max: int) -> Length:
    """Set the steps to one epoch, from STEPS_MIN to ``steps_max``. Data that cannot be measured is too small."""
    # With shared data, the limit on the epochs shortens the run for the members that really come.
    planned = replace(length, members=1) if length.spec.shared_data else length
    epoch_steps = 0 if length.epochs is None else planned.steps_for_epochs(1)
    return length.with_steps(min(steps_max, max(STEPS_MIN, epoch_steps)))
