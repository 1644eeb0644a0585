"""Gives a new run the history of the export that it starts from, and what its founder says about the data."""

import re

import msgspec
import structlog
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from gossamer.node.home.folder import Home
from gossamer.node.runs.pair_files import intact_pairs_file
from gossamer.node.runs.past_runs import past_run
from gossamer.node.shared_data.pinning_pairs import with_pairs_checked_in
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.publish.history import History, history_in
from gossamer.training.spec.card import LANGUAGES_MAX, NO_CARD, CardSpec
from gossamer.training.spec.earlier import EarlierSpec
from gossamer.training.spec.run_spec import RunSpec

_LANGUAGE_CONFIG = re.compile(r"([a-z]{3})_[A-Z][a-z]{3}")
"""How FineWeb-2, HPLT and others name their configs."""

log = structlog.get_logger()


def with_history_of(spec: RunSpec, model: Pretrained, card: CardSpec) -> RunSpec:
    history = None if spec.is_from_scratch else _readable_history(model)
    languages = (*(history.languages if history else ()), *(card.languages or _named_languages(spec)))
    spec = with_card(spec, replace(card, languages=tuple(dict.fromkeys(languages))[-LANGUAGES_MAX:]))
    if history is None:
        return spec
    is_comparable = (history.unit == "records") == bool(spec.privacy)
    training = history.training if is_comparable else _without_counts(history.training)
    earlier = EarlierSpec(
        tokens=training.tokens,
        length=0,
        peak_rate=0.0,
        planned_rate=0.0,
        runs=training.runs,
        members=training.members,
        sources=training.sources,
        exported=True,
    )
    return measuring_text_of(history.taught_by, replace(spec, earlier=earlier))


def with_stated(spec: RunSpec, stated: CardSpec) -> RunSpec:
    """Add what the founder of a continued run says about its data."""
    card = spec.card or NO_CARD
    return with_card(
        spec,
        CardSpec(
            languages=tuple(dict.fromkeys((*card.languages, *stated.languages)))[-LANGUAGES_MAX:],
            data_source=stated.data_source or card.data_source,
            data_license=stated.data_license or card.data_license,
        ),
    )


def with_card(spec: RunSpec, card: CardSpec) -> RunSpec:
    return replace(spec, card=UNSET if card == NO_CARD else card)


def measuring_text_of(run: str | UnsetType, spec: RunSpec) -> RunSpec:
    """Return ``spec`` with a result that covers the held-out text of an earlier ``run``, if it can have one."""
    if spec.privacy or spec.one_byte or spec.is_from_scratch:
        return spec
    return replace(spec, data=replace(spec.data, measure_earlier=run))


def with_earlier_tests(spec: RunSpec, home: Home, data: DataLocation) -> RunSpec:
    """Take over the pairs and the questions of the runs behind an export, if ``home`` was in them.

    The run trains on ``data``. Raises GossamerError.
    """
    runs = spec.earlier.runs if spec.earlier and spec.measured_run else ()
    for past in filter(None, (past_run(home, bytes.fromhex(each.id)) for each in reversed(runs))):
        if past.spec.questions and not spec.questions:
            spec = replace(spec, data=replace(spec.data, questions=past.spec.questions))
        if intact_pairs_file(home, past.spec) and not spec.pairs:
            log.info(
                f"the result reports the sentence pairs of {past.spec.name}, which all members receive",
                brief=True,
            )
            spec = with_pairs_checked_in(
                replace(spec, data=replace(spec.data, pairs=past.spec.pairs)), data, home
            )
    return spec


def _readable_history(model: Pretrained) -> History | None:
    try:
        return history_in(model)
    except msgspec.ValidationError:
        log.warning(
            "the model's record of its earlier training is damaged, so the model card will not credit it",
            fix="export the model again",
        )
        return None


def _named_languages(spec: RunSpec) -> list[str]:
    configs = (source.config or "" for source, share in spec.shared_sources if share)
    return [match[1] for match in map(_LANGUAGE_CONFIG.fullmatch, configs) if match]


def _without_counts(training: EarlierSpec) -> EarlierSpec:
    """A private run counts records, which cannot be added to tokens."""
    return replace(
        training,
        tokens=0,
        runs=tuple(replace(run, tokens=0) for run in training.runs),
        members=tuple(replace(member, tokens=0) for member in training.members),
    )
