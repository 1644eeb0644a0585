"""Plans a run with differential privacy.

All members see the spec, so it depends on the founder's records only through their rounded number. In particular,
the context does not follow the records' lengths, and the length does not follow a timed step.
"""

import contextlib
import dataclasses

from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.base.inspection import ModelInfo
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.context import plan_context
from gossamer.node.planning.data_files import DataSummary
from gossamer.node.planning.fine_tune import FineTune
from gossamer.node.planning.plan import PrivacyFacts, RunPlan
from gossamer.node.planning.request import RunRequest
from gossamer.node.planning.step_size import Sizing
from gossamer.node.planning.text_checks import PlanWarning
from gossamer.training.data.documents import DataError
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.privacy.accountant import epsilon_of
from gossamer.training.privacy.budget import Terms
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.privacy.spent import epsilon_text
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.privacy import PRIVATE_EPOCHS, PRIVATE_RANK, RECORDS_MIN, private_batch
from gossamer.training.spec.run_spec import TOKENS_PER_STEP_MAX, RunSpec
from gossamer.training.tokens.private_records import estimated_length_warning, survey_records
from gossamer.training.tokens.tokenization import ModelEncoder


def draft_private_run(
    request: RunRequest, model: ModelInfo, location: DataLocation, config: NodeConfig
) -> FineTune:
    """Choose everything but the length. Raises GossamerError."""
    assert request.epsilon
    sizing = Sizing.of(request.sized_for, model.config_info.parameters, config)
    usual = defaults.tuning_context(model.config_info.positions, accelerated=sizing.for_gpus)
    section = model.spec(lora=True, context=usual)
    if not model.adapter_lora:
        section = replace(section, lora=defaults.adapters_of_rank(request.rank or PRIVATE_RANK))
    spec = defaults.private_run(request.name, model=section, epsilon=request.epsilon)
    context = plan_context(spec, model.pretrained, None, None, asked=request.usage.context)
    spec = request.usage.apply(spec)
    records = survey_records(spec, location).public_count
    batch = min(private_batch(records), TOKENS_PER_STEP_MAX // context.context)
    return FineTune(replace(spec, train=replace(spec.train, batch=batch)), model, context, sizing)


def with_private_length(request: RunRequest) -> RunRequest:
    if request.length.is_given:
        return request
    return dataclasses.replace(request, length=dataclasses.replace(request.length, epochs=PRIVATE_EPOCHS))


def with_privacy_facts(
    plan: RunPlan, request: RunRequest, location: DataLocation, data: DataSummary, model: Pretrained
) -> RunPlan:
    """Add the terms on which this machine would train. Raises GossamerError if its data has no budget left."""
    spec, records = plan.spec, survey_records(plan.spec, location)
    assert isinstance(spec.model, HuggingFaceSpec)
    with contextlib.closing(ModelEncoder(model, plain_completions=location.plain_completions)) as encoder:
        too_long = estimated_length_warning(data.lengths.weighted(), encoder, spec.model.context)
    accounts = dict(Ledger(request.ledger).accounts_with(records.searched_keys)) if request.ledger else {}
    terms = Terms.of(spec, b"", records.public_count, accounts, request.epsilon)
    spent = epsilon_of(terms.history, terms.delta)
    if not terms.steps:
        raise _no_budget(spec, spent)
    warnings = [PlanWarning(*too_long)] if too_long else []
    if records.public_count < RECORDS_MIN:
        warnings.append(
            PlanWarning(
                f"about {records.public_count:,} records are too few to learn much through the noise",
                f"collect at least {RECORDS_MIN:,}, invite more members, or train alone without --epsilon",
            )
        )
    facts = PrivacyFacts(
        records=records.public_count, delta=terms.delta, noise=terms.noise, spent_before=spent
    )
    return dataclasses.replace(plan, privacy=facts, warnings=[*plan.warnings, *warnings])


def not_records() -> DataError:
    return DataError(
        "differential privacy needs records, and this data has plain text",
        why="the guarantee protects single records, and a text file does not say where one ends",
        fix='write each as one line of a .jsonl file, such as {"text": "..."}, or as one row of a .csv file',
    )


def _no_budget(spec: RunSpec, spent: float) -> GossamerError:
    assert spec.privacy
    return GossamerError(
        f"a total epsilon of {spec.privacy.epsilon:g} leaves nothing for {spec.train.steps:,} more steps",
        why=f"earlier runs have spent {epsilon_text(spent)} on these records, and all runs on a record add up",
        fix=["raise the total with --epsilon, which weakens the guarantee", "or train on other records"],
    )
