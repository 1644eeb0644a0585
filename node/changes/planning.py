"""Plans the rest of a running run with changes, for ``gossamer train change``. The node completes the spec."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.errors import GossamerError, UsageError
from gossamer.common.formatting import duration, format_bytes
from gossamer.node.changes.cutting import Part
from gossamer.node.changes.permission import changeable_run
from gossamer.node.changes.sources import SourceEditor, parts_of, reweighted, with_parts
from gossamer.node.changes.undoing import plan_undoing
from gossamer.node.changes.withdrawing import Withdrawals
from gossamer.node.downloads.files import FOLDER
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning.continued_run import remembered_data
from gossamer.node.planning.data_files import DataSummary, locate_data
from gossamer.node.planning.history import with_stated
from gossamer.node.planning.length import (
    SourceReading,
    find_local_model,
    plan_length,
    with_warmup_for,
)
from gossamer.node.planning.mixture import repetition_warnings
from gossamer.node.planning.remaining_run import rest_of, with_steps
from gossamer.node.planning.request import LengthRequest
from gossamer.node.planning.shared_data import stored_location
from gossamer.node.planning.text_checks import PlanWarning, text_warnings
from gossamer.node.rules.plans import (
    Rows,
    first_plan,
    founding_changes,
    steps_before,
    terms_of,
)
from gossamer.node.runs.lineage import peak_rate_of, rate_share
from gossamer.node.runs.plans import stored_plans
from gossamer.node.runs.stored_run import StoredRun, step_at
from gossamer.node.shared_data.pinning_pairs import read_run_pairs, with_pairs, with_pairs_checked_in
from gossamer.node.shared_data.provenance import Provenance
from gossamer.node.status import NodeStatus
from gossamer.training.data.evaluation.pair_columns import PairColumns
from gossamer.training.data.files.fingerprints import file_fingerprint
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.shards.documents import Source
from gossamer.training.spec.card import NO_CARD, CardSpec
from gossamer.training.spec.follows import Change
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, plan_hash
from gossamer.training.spec.sections import with_learning_rate
from gossamer.training.spec.shared_data import ADDED_TEXT, SharedDataSpec
from gossamer.training.spec.withdrawals import WithdrawalSpec

RAISE_FACTOR_MIN = 1.25
FAR_FACTOR, FAR_BELOW_FACTOR = 3.0, 30.0
"""A rate is questioned if it is this many times the one that a user last chose, or this far below the present one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeRequest:
    data: Path | None = None
    removed: tuple[str, ...] = ()
    readmits: bool = False
    repeated: tuple[WithdrawalSpec, ...] = ()
    """The withdrawals of a plan that has lost against another steward's."""
    weights: tuple[float, ...] = ()
    length: LengthRequest = field(default_factory=LengthRequest)
    learning_rate: float | None = None
    pairs: Path | None = None
    pair_columns: PairColumns | None = None
    questions: tuple[str, ...] = ()
    card: CardSpec = NO_CARD

    @property
    def changes_data(self) -> bool:
        return bool(self.data or self.removed or self.repeated or self.weights)


@dataclass(frozen=True, slots=True)
class ChangedPlan:
    before: RunSpec
    """The rest of the run, unchanged."""
    after: RunSpec
    done: int
    step_s: float | None
    """The time in which the swarm advances by one step."""
    added: DataSummary | None = None
    readings: Sequence[SourceReading] = ()
    warnings: Sequence[PlanWarning] = ()
    undone: Change | None = None
    changes: bytes = b""
    """The hash of the plan that it changes."""
    notes: Rows = ()


def plan_undo(home: Home, status: NodeStatus, now_s: float) -> ChangedPlan:
    """Raises GossamerError."""
    run = changeable_run(home, status)
    undoing, done = plan_undoing(home, run, now_s), _done(run, status)
    again = PlanWarning(
        "the last change is undone already, so this undoes an earlier one", "see: gossamer status"
    )
    warnings = [again] if run.spec.is_undoing else []
    before, notes = rest_of(run, done), [("stays", text) for text in undoing.stays]
    return ChangedPlan(
        before,
        undoing.planned,
        done,
        _step_s(status),
        warnings=warnings,
        undone=undoing.change,
        changes=plan_hash(run.spec),
        notes=notes,
    )


def plan_change(
    home: Home, status: NodeStatus, request: ChangeRequest, config: NodeConfig, now_s: float
) -> ChangedPlan:
    """Plan what ``request`` asks of the run that has this ``status``. Raises GossamerError or OSError."""
    run = changeable_run(home, status)
    _check(run.spec, status, request)
    done, step_s = _done(run, status), _step_s(status)
    before = spec = rest_of(run, done)
    model = find_local_model(spec, home.run_folder(run.id) / FOLDER)
    location = spec.shared_data and stored_location(run.spec, home.run_folder(run.id))
    plan = ChangedPlan(before, spec, done, step_s, changes=plan_hash(run.spec))
    if request.changes_data:
        if not (location and model):
            raise GossamerError("this node lacks the run's data or its model", fix="use a node that trains")
        editor = SourceEditor(run.spec, location, model.pretrained, home.runs_folder, config)
        plan, location = _with_sources(
            home, plan, Withdrawals(editor, [*(spec.withdrawals or ())], now_s), request
        )
        spec = with_pairs_checked_in(plan.after, location, home)
    added, warnings = plan.added, list(plan.warnings)
    location = location or locate_data(remembered_data(home, run)[0], config)
    if request.length.epochs is not None:
        asked = LengthRequest(epochs=request.length.epochs)
        spec = plan_length(spec, asked, location, model, config, timed=False).spec
    elif request.length.is_given:
        spec = with_steps(spec, request.length.steps or _steps_in(request.length.time_s, step_s))
    if request.pairs:
        spec = with_pairs(spec, read_run_pairs(request.pairs, request.pair_columns), location, home)
    if request.questions:
        spec = replace(spec, data=replace(spec.data, questions=request.questions))
    peak = run.rate_factor * peak_rate_of(run.spec, run.spec.earlier or None)
    if added and request.learning_rate is None:
        spec = _with_rate_for_new_text(spec, first_plan(run.spec), peak, steps_before(run.spec) + done)
    if (rate := request.learning_rate) is not None:
        warnings += _rate_warnings(rate, before.optimizer.learning_rate, peak)
        spec = replace(spec, optimizer=with_learning_rate(spec.optimizer, rate))
    readings: Sequence[SourceReading] = ()
    if request.changes_data:
        length = plan_length(
            spec, LengthRequest(steps=spec.train.steps), location, model, config, timed=False
        )
        readings, warnings = length.mix, [*warnings, *repetition_warnings(length)]
    if added or spec.train.steps > before.train.steps:
        _check_deadline(status, spec)
    return dataclasses.replace(plan, after=_with_card(spec, request), readings=readings, warnings=warnings)


def _with_sources(
    home: Home, plan: ChangedPlan, withdrawals: Withdrawals, request: ChangeRequest
) -> tuple[ChangedPlan, DataLocation]:
    spec, editor = plan.after, withdrawals.editor
    parts = parts_of(spec, editor.stored)
    for entry in request.repeated:
        parts = withdrawals.repeat(parts, entry)
    if request.removed:
        parts = withdrawals.withdraw(parts, request.removed)
    if request.data is not None:
        plan, part = _with_addition(home, plan, parts, withdrawals, request)
        parts.append(part)
    if request.weights:
        parts = reweighted(parts, request.weights)
    spec, location = with_parts(replace(spec, withdrawals=tuple(withdrawals.entries) or UNSET), parts)
    warnings = [
        *(
            PlanWarning(
                f"{label} is streamed, so it may still have the text", f'to withdraw it: --remove "{label}"'
            )
            for label in withdrawals.unsearched
        ),
        *(
            PlanWarning(
                f"{label} is too large to be recognized in other data", "take care not to add it again"
            )
            for label in withdrawals.unrecognized
        ),
    ]
    return dataclasses.replace(plan, after=spec, warnings=[*plan.warnings, *warnings]), location


def _with_addition(
    home: Home, plan: ChangedPlan, parts: Sequence[Part], withdrawals: Withdrawals, request: ChangeRequest
) -> tuple[ChangedPlan, Part]:
    assert request.data is not None
    editor, notes = withdrawals.editor, []
    given, summary = editor.read(request.data)
    warnings, kind = text_warnings(plan.after, editor.pretrained, summary), summary.source
    if request.readmits:
        withdrawals.admit(editor.cutter.documents(kind, given))
    else:
        withdrawals.admit(withdrawals.corrections_in(given, kind))
        if omitted := _files_shared_before(home, editor, given, kind):
            given, notes = dataclasses.replace(given, omitted=omitted), [f"the files {', '.join(omitted)}"]
    part, left_out = editor.added(parts, given, kind, request.card, withdrawals.text)
    if hub := HubName.of(request.data):
        part = dataclasses.replace(part, section=replace(part.section, made_from=hub.repository))
    notes += [format_bytes(left_out)] * bool(left_out)
    rows = [("left out", f"{each}, which a steward has withdrawn; to admit it: --readmit") for each in notes]
    return dataclasses.replace(plan, added=summary, warnings=warnings, notes=rows), part


def _files_shared_before(
    home: Home, editor: SourceEditor, given: DataLocation, kind: Source
) -> tuple[str, ...]:
    """Version 0.9.0 kept no fingerprints, so what it has withdrawn is known only by the files that had it."""
    spec, runs = editor.past, home.runs_folder
    named = {listing for entry in spec.withdrawals or () for listing in entry.sources}
    if not any("withdraws" in each.what for each in founding_changes(spec)):
        return ()
    sources = {each for past in stored_plans(home, spec) for each, _ in past.spec.shared_sources}
    gone = (each for each in sources if each.listing not in {own.listing for own, _ in spec.shared_sources})
    known = (Provenance.of(runs, each) for each in gone if not each.listing.startswith((*named,)))
    hashes = frozenset[bytes]().union(*(each.files for each in known if each))
    return tuple(
        each.name for each in editor.cutter.records(kind, given).files if file_fingerprint(each, 0) in hashes
    )


def _check_deadline(status: NodeStatus, spec: RunSpec) -> None:
    left_s = status.finish.ends_in_s if status.finish else None
    steps_per_s = status.tokens_per_s * status.step / max(1, status.tokens)
    if left_s is not None and spec.train.steps > left_s * steps_per_s:
        raise GossamerError(
            f"the run ends in {duration(left_s)}, which would cut this change short",
            why=f"a deadline is set, and the new plan has {spec.train.steps:,} more steps",
            fix=[
                "lift it on each node that has asked for it, and repeat the command: gossamer finish --cancel",
                "or make the change after the end: gossamer train continue more.toml",
            ],
        )


def _with_rate_for_new_text(spec: RunSpec, first: RunSpec, peak: float, done: int) -> RunSpec:
    """Return to the rate that one linear decay over the whole run would now have, if that is clearly higher."""
    rate, optimizer = float(f"{peak * rate_share(spec.train.steps, done):.2g}"), spec.optimizer
    if rate < RAISE_FACTOR_MIN * optimizer.learning_rate:
        return spec
    raised = replace(
        with_learning_rate(optimizer, rate),
        min_rate_fraction=optimizer.min_rate_fraction * optimizer.learning_rate / rate,
        warmup_steps=first.optimizer.warmup_steps,
    )
    return with_warmup_for(replace(spec, optimizer=raised), spec.train.steps)


def _rate_warnings(rate: float, present: float, peak: float) -> list[PlanWarning]:
    if rate > FAR_FACTOR * peak:
        what = f"this rate is {rate / peak:,.0f} times the plan's peak of {peak:.3g}, and may ruin the model"
        return [
            PlanWarning(
                what, f"take at most {FAR_FACTOR * peak:.2g}; to return: gossamer train change --undo"
            )
        ]
    if rate < present / FAR_BELOW_FACTOR:
        what = f"this rate is {present / rate:,.0f} times lower than the present one, so the model will hardly learn"
        return [PlanWarning(what, f"take at least {present / FAR_BELOW_FACTOR:.2g}")]
    return []


def _with_card(spec: RunSpec, request: ChangeRequest) -> RunSpec:
    """With ``--data``, an origin and a license are those of the new text. Otherwise they are the founder's data's."""
    if request.data is not None or not (request.card.data_source or request.card.data_license):
        return spec
    stated = with_stated(spec, request.card)
    if not spec.shared_data:
        return stated

    def restated[S: SharedDataSpec](source: S) -> S:
        terms, card = (
            terms_of(source, spec),
            NO_CARD if (source.label or "").startswith(ADDED_TEXT) else request.card,
        )
        return replace(
            source,
            data_source=card.data_source or terms.source,
            data_license=card.data_license or terms.license,
        )

    mixed = tuple(map(restated, spec.mixed_sources)) or UNSET
    return replace(stated, data=replace(spec.data, shared=restated(spec.shared_data), mixed=mixed))


def _done(run: StoredRun, status: NodeStatus) -> int:
    merged = max(run.spec.first_step, step_at(run.spec, run.chain.current_round.point))
    return min(max(merged, status.progress - steps_before(run.spec)), run.spec.train.steps - 1)


def _step_s(status: NodeStatus) -> float | None:
    left = status.steps_total - status.progress
    return status.remaining_s / left if status.remaining_s and left > 0 else None


def _check(spec: RunSpec, status: NodeStatus, request: ChangeRequest) -> None:
    is_tuned = isinstance(spec.model, HuggingFaceSpec)
    if request.readmits and request.data is None:
        raise UsageError("--readmit needs the text to admit: name it with --data")
    if request.changes_data and not (spec.shared_data and is_tuned):
        raise UsageError(
            "--data, --remove and --mix change the data that a run of a Hugging Face model shares."
            " In this run, each member names its own: gossamer stop    then: gossamer run --data PATH"
        )
    if (request.pairs or request.questions) and (spec.privacy or not is_tuned):
        raise UsageError("--pairs and --question need a Hugging Face model, and a run without --epsilon")


def _steps_in(time_s: float | None, step_s: float | None) -> int:
    if not (time_s and step_s):
        raise GossamerError(
            "the swarm's speed is not known yet", fix="set the length in steps: --steps NUMBER"
        )
    return max(1, round(time_s / step_s))
