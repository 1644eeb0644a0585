"""Plans a run that starts from the result of an earlier one, for ``gossamer train continue``."""

import contextlib
import dataclasses
import os
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import asdict, replace

from gossamer.common.errors import GossamerError, UsageError
from gossamer.common.system import shell
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import AlreadyRunning, Home
from gossamer.node.planning.context import plan_context
from gossamer.node.planning.data_files import (
    DataSummary,
    configured_data,
    detect_source,
    inspect_location,
    locate_data,
    resolve_data_path,
)
from gossamer.node.planning.history import measuring_text_of, with_card
from gossamer.node.planning.length import Doing, Length, find_local_model, plan_length
from gossamer.node.planning.plan import RunPlan
from gossamer.node.planning.pretraining import default_tokens, with_default_length
from gossamer.node.planning.private_run import with_privacy_facts
from gossamer.node.planning.remaining_run import remaining_spec, with_budget_after, with_reading_of
from gossamer.node.planning.request import RunRequest, with_context
from gossamer.node.planning.shared_data import DataToShare, stored_location, with_shared_data
from gossamer.node.planning.teaching.added_text import DividedText, with_earlier_split
from gossamer.node.planning.teaching.facts import teaching_facts
from gossamer.node.planning.teaching.token_counts import COUNTED_EXCERPTS, TokenCounts
from gossamer.node.planning.text_checks import text_warnings
from gossamer.node.runs.lineage import continued_rate, with_earlier, with_rate_in_force
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.run_options import load_run_config
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.shared_data.pinning_pairs import trained_documents, with_pairs_checked_in
from gossamer.node.shared_data.withdrawals import withdrawn_text
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec import defaults
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS, with_tuning_steps
from gossamer.training.spec.card import CardSpec
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import RunSpec, own_part
from gossamer.training.spec.sections import JsonlDataSpec, StdlibDataSpec, TextDataSpec, with_learning_rate
from gossamer.training.tokens.run_rules import may_shard, with_run_rules


def check_continuable(home: Home, past: PastRun, request: RunRequest) -> None:
    """Raise GossamerError if ``request`` does not suit the run."""
    if request.epsilon and not past.spec.privacy:
        raise UsageError(
            f"--epsilon cannot protect the records that {past.spec.name} has learned without it. To tune its result"
            " on other records, export it, and run: gossamer run --model EXPORT --data PATH --epsilon NUMBER"
        )
    if past.spec.one_byte and request.length.patience:
        raise UsageError("one-byte mode does not support --patience")
    if past.spec.probes_weights and request.share_data:
        raise UsageError("one-byte mode without adapters does not support --share-data")
    if home.lock_holder() is not None:
        raise AlreadyRunning(
            "the node in this home is running",
            why="the new run starts from the weights on disk, and a home trains one run at a time",
            fix="stop it: gossamer stop",
        )
    if request.usage.context and not isinstance(past.spec.model, HuggingFaceSpec):
        raise UsageError("--context cannot change for a built-in model, whose weights depend on it")


def remembered_data(home: Home, past: PastRun) -> tuple[Path | None, Columns | None]:
    """Return this node's own data in the run ``past`` and its columns, if it still exists."""
    if past.spec.shared_data or isinstance(past.spec.data, StdlibDataSpec):
        return None, None
    with contextlib.suppress(GossamerError):  # The node reports broken settings when it starts.
        config = load_run_config(home, past.id, os.environ).config
        if path := configured_data(config):
            return path, Columns.parse(config.columns)
    return None, None


def plan_continued_run(
    home: Home, past: StoredRun, trained: EarlierSpec, request: RunRequest, config: NodeConfig, doing: Doing
) -> RunPlan:
    """Fit the spec of ``past`` to the data and the length of ``request``. Raises GossamerError.

    ``trained`` describes the weights that the new run starts from.
    """
    if past.spec.privacy:
        return _plan_private(home, past, with_earlier(own_part(past.spec), trained), request, config, doing)
    keeps_data = past.spec.shared_data is not None and request.data is None
    has_same_data = keeps_data or _is_own_data_of(home, past, request.data)
    earlier = with_rate_in_force(past)
    to_share = DataToShare.of(request.data) if request.share_data and not keeps_data else None
    if keeps_data:
        spec, location = defaults.for_new_run(earlier), _shared_data(home, past)
    else:
        spec, location = _with_new_data(earlier, to_share, request, config)
    if not (keeps_data or to_share):
        _refuse_withdrawn(home, spec, location)
    if spec.card and not has_same_data:  # The source and the license stay with the earlier run.
        spec = with_card(spec, CardSpec(languages=spec.card.languages))
    model, context = find_local_model(past.spec, home.run_folder(past.id) / FOLDER), None
    summary = None
    if model is not None:
        has_data = location.path and location.path.exists() and not isinstance(spec.data, StdlibDataSpec)
        summary = inspect_location(location) if has_data else None
        if summary and not summary.is_plain_text and is_pretraining(past.spec):
            spec = measuring_text_of(past.id.hex(), _as_fine_tune(spec, past.spec.name, summary, request))
        context = plan_context(spec, model.pretrained, summary, config, asked=request.usage.context)
        context.check()
        spec = with_context(spec, context.context)
    warnings = text_warnings(spec, model.pretrained, summary) if model else []
    teaches, added = is_pretraining(past.spec) and is_pretraining(spec), None
    if to_share:  # Which records are shared depends on the context.
        pretrained = model.pretrained if model else None
        spec = to_share.pinned_in(spec, location, inspect_location(location), pretrained, request.runs_folder)
        if divided := _divided(home, past, spec, pretrained, new_first=teaches and bool(pretrained)):
            spec, location, summary, added = divided.spec, divided.location, divided.first, divided.facts
    length = plan_length(
        request.usage.apply(spec), request.length, location, model, config, doing=doing, read_all=teaches
    )
    if added and added.new_bytes and length.epoch_tokens and not request.length.is_given:
        length = _for_new_text(length, request)
    elif request.length.epochs is None and (request.length.is_given or not keeps_data):
        length = length.with_usual_epochs_max()
    spec = length.spec
    if teaches:  # Fine-tunes keep their rate.
        spec = replace(spec, optimizer=with_learning_rate(spec.optimizer, continued_rate(spec, trained)))
    may_overlap = has_same_data or _shares_same_files(past.spec, spec) or (teaches and not spec.shared_data)
    if may_overlap and _has_same_sequences(past.spec, spec):
        spec = with_reading_of(past, spec)
    spec = spec if keeps_data else with_pairs_checked_in(spec, location, home)
    spec = with_earlier(with_budget_after(past.spec, spec, request), trained)
    plan = RunPlan(dataclasses.replace(length, spec=spec), context=context, added=added, warnings=warnings)
    if teaches and model and summary and spec.lora:
        counts = TokenCounts.of(summary.lengths.excerpts(COUNTED_EXCERPTS), model.pretrained.open_tokenizer())
        return dataclasses.replace(plan, teaching=teaching_facts(spec, model.pretrained, counts))
    return plan


def _refuse_withdrawn(home: Home, spec: RunSpec, location: DataLocation) -> None:
    """A member's own files are read as they are, so nothing can be left out of them."""
    withdrawn = withdrawn_text(home.runs_folder, spec.withdrawals or ())
    if withdrawn and any(map(withdrawn.spans_in, trained_documents(spec, location))):
        raise GossamerError(
            f"this data has text that was withdrawn from {spec.name}",
            why="only shared data can be trained without a part of its files",
            fix=["delete that text from the files", "or add --share-data, which leaves it out"],
        )


def _divided(
    home: Home, past: PastRun, spec: RunSpec, pretrained: Pretrained | None, *, new_first: bool
) -> DividedText | None:
    """Members download a data set on the hub as it is, so only the founder's files can be divided."""
    earlier, shared = past.spec.shared_data, spec.shared_data
    if not (earlier and shared) or earlier.name or shared.name or _shares_same_files(past.spec, spec):
        return None
    stored = stored_location(past.spec, home.run_folder(past.id))
    return (
        with_earlier_split(spec, past.spec, stored, pretrained, home.runs_folder, new_first=new_first)
        if stored
        else None
    )


def _for_new_text(length: Length, request: RunRequest) -> Length:
    """Give the run the length and the patience that its new text would get in a first run."""
    assert length.epoch_tokens
    spec, tokens = length.spec, default_tokens(length.spec, length.epoch_tokens, USUAL_TOKENS)
    spec = replace(spec, train=replace(spec.train, patience=request.length.patience or UNSET))
    return with_default_length(dataclasses.replace(length, spec=spec), tokens)


def _plan_private(
    home: Home, past: PastRun, spec: RunSpec, request: RunRequest, config: NodeConfig, doing: Doing
) -> RunPlan:
    """The run keeps its context and its batch, because its spec must not follow the records."""
    assert spec.privacy
    assert request.epsilon
    spec = replace(spec, privacy=replace(spec.privacy, epsilon=request.epsilon))
    location = locate_data(request.data or config.data_path, config, may_shard=False)
    model = find_local_model(past.spec, home.run_folder(past.id) / FOLDER)
    if model and request.usage.context:
        plan_context(spec, model.pretrained, None, None, asked=request.usage.context)
    spec = replace(request.usage.apply(spec), train=spec.train)
    spec = with_budget_after(past.spec, spec, request)
    plan = RunPlan(plan_length(spec, request.length, location, model, config, doing=doing))
    if not (model and location.path):
        return plan
    return with_privacy_facts(plan, request, location, inspect_location(location), model.pretrained)


def _is_own_data_of(home: Home, past: PastRun, data: Path | None) -> bool:
    if data is None:
        return True
    remembered, _ = remembered_data(home, past)
    if remembered is None:  # The data has probably moved. If it is other data, the node notices that.
        return past.spec.shared_data is None
    return os.path.realpath(data) == os.path.realpath(remembered)


def _shares_same_files(earlier: RunSpec, spec: RunSpec) -> bool:
    return bool(spec.shared_data) and _listings(earlier) == _listings(spec)


def _listings(spec: RunSpec) -> list[str]:
    return [source.listing for source, _ in spec.shared_sources]


def _has_same_sequences(earlier: RunSpec, spec: RunSpec) -> bool:
    """Return whether the same files give the same sequences in both runs, so that a place in them keeps its meaning."""

    def reading(run: RunSpec) -> object:
        return with_run_rules(DataLocation(None, may_shard=True), run), _listings(run)

    return not spec.one_byte and reading(earlier) == reading(spec)


def _as_fine_tune(spec: RunSpec, earlier: str, data: DataSummary, request: RunRequest) -> RunSpec:
    """Return a pretraining ``spec`` with settings for conversations. Raises GossamerError unless it has adapters."""
    if spec.lora:
        return with_tuning_steps(spec)
    folder, path = f"./{earlier}-pretrained", shell.quote(str(request.data or "PATH"))
    raise GossamerError(
        f"the pretraining run {earlier} cannot continue on {data.amount}",
        why="its learning rate and its steps are far too large for a fine-tune",
        fix=[
            f"export the model: gossamer export --run {earlier} --out {folder}",
            f"then fine-tune it: gossamer run --model {folder} --full --data {path}",
        ],
    )


def plan_remaining_run(
    home: Home,
    past: StoredRun,
    done: int,
    trained: EarlierSpec,
    request: RunRequest,
    config: NodeConfig,
    doing: Doing,
) -> RunPlan:
    """Plan the rest of ``past``, from weights that have ``done`` steps. Raises GossamerError."""
    spec = remaining_spec(past, done, trained, request)
    if request.data is not None:
        resolve_data_path(spec, request.data, {})
    if spec.privacy:
        return _plan_private(home, past, spec, request, config, doing)
    location = (
        _shared_data(home, past)
        if spec.shared_data
        else locate_data(request.data or config.data_path, config)
    )
    model = find_local_model(spec, home.run_folder(past.id) / FOLDER)
    return RunPlan(plan_length(spec, request.length, location, model, config, doing=doing))


def _shared_data(home: Home, past: PastRun) -> DataLocation:
    if (location := stored_location(past.spec, home.run_folder(past.id))) is None:
        raise GossamerError(
            f"the shared data of {past.spec.name} is no longer in this home",
            why="the new run would train on it again, but it was deleted, or had text that was withdrawn",
            fix="add the files to this command: --data PATH --share-data",
        )
    return location


def _with_new_data(
    earlier: RunSpec, to_share: DataToShare | None, request: RunRequest, config: NodeConfig
) -> tuple[RunSpec, DataLocation]:
    """Return the spec of a new run that suits the data, and where that is. Only --data is ever shared."""
    spec = defaults.for_new_run(with_shared_data(earlier, None))
    if to_share:
        spec = defaults.for_shared_data(spec)
    path = to_share.path if to_share else request.data
    if path is not None:
        resolve_data_path(spec, path, {})
    location = locate_data(path or config.data_path, config, may_shard=may_shard(spec))
    return _with_source_of(location, spec), location


def _with_source_of(location: DataLocation, spec: RunSpec) -> RunSpec:
    """Return ``spec`` with the ``data.source`` that suits the new data: text or records."""
    if (
        location.path is None
        or not location.path.exists()
        or not isinstance(spec.data, TextDataSpec | JsonlDataSpec)
    ):
        return spec
    kind = JsonlDataSpec if detect_source(with_run_rules(location, spec)) == "jsonl" else TextDataSpec
    return replace(spec, data=kind(**asdict(spec.data)))
