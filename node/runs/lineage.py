"""Sums up the training behind a continued run's initial weights.

The spec holds that summary, so it reaches all members and outlasts the earlier runs. For a spec without one, it is
derived from the runs that are still in the home.
"""

import math

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from gossamer.gossip.presence.names import shown_id
from gossamer.node.data_text import data_text, source_text
from gossamer.node.history.training_record import members_in, summed
from gossamer.node.home.folder import Home
from gossamer.node.rules.plans import first_plan, has_withdrawn_text, rank_of, terms_of
from gossamer.node.runs.past_runs import PastRun, continued_run, past_run
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.training.inner.optimizers import learning_rate
from gossamer.training.publish.history import History
from gossamer.training.publish.model_card import TrainingRecord
from gossamer.training.spec.card import NO_CARD
from gossamer.training.spec.earlier import (
    DATA_CHARS_MAX,
    SOURCES_MAX,
    EarlierMember,
    EarlierRun,
    EarlierSource,
    EarlierSpec,
    PrivateRun,
    distinct_runs,
)
from gossamer.training.spec.models import HuggingFaceSpec, MlpSpec
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import RunSpec, own_part, run_id
from gossamer.training.spec.sections import CONTINUED_RUNS_MAX, with_learning_rate

NO_TRAINING = EarlierSpec(tokens=0, length=0, peak_rate=0.0, planned_rate=0.0, runs=(), members=())
RATE_TOLERANCE = 0.1
"""Derived rates are rounded to two digits, and the counts behind them may have grown since."""


def rate_share(tokens: int, earlier_tokens: int) -> float:
    """Return the share of the peak rate at which one linear decay over all the tokens would be by now."""
    return tokens / (earlier_tokens + tokens)


def continued_rate(spec: RunSpec, earlier: EarlierSpec) -> float:
    """Return the peak rate for further pretraining. A short run could not make up for a return to the full rate."""
    share = rate_share(spec.train.steps * spec.step_tokens, earlier.length)
    return float(f"{earlier.peak_rate * share:.2g}")


def rate_reached(spec: RunSpec, step: int) -> float:
    """Return the learning rate at ``step``, or the peak during the warm-up."""
    own = own_part(spec)
    return learning_rate(
        own.optimizer, own.train.steps, max(step - spec.first_step, own.optimizer.warmup_steps)
    )


def with_rate_in_force(run: StoredRun) -> RunSpec:
    """Return the steps of the present plan of ``run``, with the peak rate to which its repairs have lowered it."""
    spec = own_part(run.spec)
    if run.rate_factor == 1:
        return spec
    rate = run.rate_factor * spec.optimizer.learning_rate
    return replace(spec, optimizer=with_learning_rate(spec.optimizer, rate))


def peak_rate_of(spec: RunSpec, before: EarlierSpec | None) -> float:
    """Return the peak rate that a user has last chosen, without any repairs."""
    if spec.plan:
        return spec.plan.peak_rate
    rate = spec.optimizer.learning_rate
    return before.peak_rate if before and rate == before.planned_rate else rate


def with_earlier(spec: RunSpec, earlier: EarlierSpec) -> RunSpec:
    """Record ``earlier`` in ``spec``, whose rate no user has changed yet."""
    return replace(spec, earlier=replace(earlier, planned_rate=spec.optimizer.learning_rate))


async def training_before(home: Home, spec: RunSpec, depth: int = 0) -> EarlierSpec | None:
    """Return the training behind the initial weights of ``spec``, or None if there is no record of any."""
    if spec.earlier:
        return _with_private_runs(home, spec, spec.earlier)
    past = continued_run(home, spec)
    if past is None or past.spec.start == spec.start or depth == CONTINUED_RUNS_MAX:
        return None
    earlier = await training_through(home, past, depth=depth + 1)
    reached = rate_reached(past.spec, max(0, past.spec.train.steps - spec.train.steps))
    rate = spec.optimizer.learning_rate
    derived = [reached, continued_rate(spec, earlier)] if is_pretraining(spec) else [reached]
    is_derived = any(math.isclose(rate, each, rel_tol=RATE_TOLERANCE) for each in derived)
    return replace(earlier, planned_rate=rate if is_derived else 0.0)


def _with_private_runs(home: Home, spec: RunSpec, earlier: EarlierSpec) -> EarlierSpec:
    """Add the budgets that a spec does not list. Only private runs can be continued as one."""
    if earlier.private_runs or earlier.exported:  # An export lists them itself.
        return earlier
    runs = []
    for run in earlier.runs:
        past = past_run(home, bytes.fromhex(run.id))
        if past is not None and past.spec.privacy:
            runs.append(_private_run(past.spec))
        elif past is None and spec.privacy:
            runs.append(PrivateRun(run.name, run.id))
    return replace(earlier, private_runs=tuple(runs) or UNSET)


def private_runs_through(spec: RunSpec, earlier: EarlierSpec | None) -> tuple[PrivateRun, ...]:
    """Return the runs with differential privacy among the ``earlier`` ones and that of ``spec``."""
    before = (earlier.private_runs or ()) if earlier else ()
    return distinct_runs([*before, *([_private_run(spec)] if spec.privacy else [])])


def _private_run(spec: RunSpec) -> PrivateRun:
    assert spec.privacy
    return PrivateRun(spec.name, run_id(spec).hex(), spec.privacy.epsilon)


async def training_through(
    home: Home, past: PastRun, *, is_best: bool = False, depth: int = 0
) -> EarlierSpec:
    """Return the training behind the last or the best weights of ``past``, including the runs before it."""
    run = await StoredRun.open(home, past)
    before = await training_before(home, past.spec, depth)
    return training_after(run, before, (await read_trained_data(run.disk)).has_conversations, is_best=is_best)


def training_after(
    run: StoredRun,
    before: EarlierSpec | None,
    has_conversations: bool,
    *,
    is_best: bool = False,
) -> EarlierSpec:
    """Add the training of ``run`` to that ``before`` it."""
    spec, before = run.spec, before or NO_TRAINING
    members = _members(run, is_best)
    tokens = sum(member.tokens for member in members)
    continued = first_plan(spec).earlier if rank_of(spec) else before
    runs = (*(continued.runs if continued else ()), _summary(spec, run.history.plans.tokens + tokens))
    return EarlierSpec(
        tokens=before.tokens + tokens,
        length=before.length + _trained_length(run, is_best),
        peak_rate=run.rate_factor * peak_rate_of(spec, before),
        planned_rate=0.0,
        runs=runs[-CONTINUED_RUNS_MAX:],
        members=summed([*before.members, *members]),
        private_runs=private_runs_through(spec, before) or UNSET,
        sources=_sources_through(spec, before),
        conversations=has_conversations or before.conversations,
        withdrawn=has_withdrawn_text(spec) or before.withdrawn,
    )


def _sources_through(spec: RunSpec, before: EarlierSpec) -> tuple[EarlierSource, ...] | UnsetType:
    card = spec.card or NO_CARD
    own = [terms for _, terms in stated_sources(spec)] or [EarlierSource(card.data_source, card.data_license)]
    withdrawn = spec.earlier.sources if spec.earlier and rank_of(spec) else ()
    later = spec.plan.sources if spec.plan else ()
    sources = dict.fromkeys([*(before.sources or ()), *(withdrawn or ()), *later, *own])
    return tuple(each for each in sources if each.source or each.license)[-SOURCES_MAX:] or UNSET


def stated_sources(spec: RunSpec) -> list[tuple[str, EarlierSource]]:
    """Describe the shared data, in one entry for each origin and license."""
    texts: dict[EarlierSource, list[str]] = {}
    for source, _ in spec.shared_sources:
        texts.setdefault(terms_of(source, spec), []).append(source_text(source))
    return [(" and ".join(each), terms) for terms, each in texts.items()]


def _members(run: StoredRun, is_best: bool) -> list[EarlierMember]:
    best = run.curve.best
    return members_in(run.history, best.point.height if is_best and best else None)


def _summary(spec: RunSpec, tokens: int) -> EarlierRun:
    card = spec.card or NO_CARD
    sources = stated_sources(spec) or [(data_text(spec), EarlierSource(card.data_source, card.data_license))]
    facts = (
        fact
        for text, terms in sources
        for fact in (
            text,
            terms.license and f"license: {terms.license}",
            terms.source and f"source: {terms.source}",
        )
    )
    return EarlierRun(
        name=spec.name,
        id=run_id(spec).hex(),
        data="; ".join(filter(None, facts))[:DATA_CHARS_MAX],
        tokens=tokens,
        closed=spec.is_closed or UNSET,
    )


def exported_history(spec: RunSpec, record: TrainingRecord) -> History:
    """Return the training behind an export. A whole peer id would let its readers look for the member's address."""
    before = record.earlier or NO_TRAINING
    members = summed([*before.members, *record.credited])
    tokens = sum(member.tokens for member in record.credited)
    training = replace(
        NO_TRAINING,
        tokens=before.tokens + tokens,
        runs=(*before.runs, _summary(spec, tokens))[-CONTINUED_RUNS_MAX:],
        sources=_sources_through(spec, before),
        withdrawn=has_withdrawn_text(spec) or before.withdrawn,
        members=tuple(replace(member, peer=shown_id(member.peer)) for member in members),
    )
    return History(
        training=training,
        unit="records" if spec.privacy else "tokens",
        languages=(spec.card or NO_CARD).languages,
        taught_by=run_id(spec).hex() if is_pretraining(spec) else spec.measured_run,
        context=spec.model.context if isinstance(spec.model, HuggingFaceSpec) else UNSET,
    )


def _trained_length(run: StoredRun, is_best: bool) -> int:
    """Return how much of its planned length ``run`` has trained. Members divide that length if the data is shared."""
    if isinstance(run.spec.model, MlpSpec):
        return 0
    counts = [member.tokens or 0 for member in run.history.members.values()]
    reported = sum(counts) if run.spec.shared_data else max(counts, default=0)
    step_tokens = run.spec.step_tokens
    steps_max = run.best_step if is_best else run.spec.train.steps
    return min(max(reported, run.own_step * step_tokens), steps_max * step_tokens)
