"""Plans the same job for several models, for ``gossamer data show``. No weights are downloaded."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.node.estimates.member_needs import MemberNeeds
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning.epoch import Epoch
from gossamer.node.planning.length import Doing
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import RunRequest


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    model: str
    error: str | None = None
    """Why the job cannot be planned for this model. The other fields are then empty."""
    tokens: int | None = None
    """Of one pass over the training data."""
    epochs: float | None = None
    duration_s: float | None = None
    """On this machine. None if the job does not fit it."""
    member_needs_bytes: MemberNeeds | None = None


def compare_models(
    models: Sequence[str], data: Path, home: Home, config: NodeConfig, doing: Doing
) -> list[Candidate]:
    """Raises GossamerError if none of the models can be planned for."""
    request = RunRequest(name="new", data=data, epsilon=config.epsilon, home=home)
    candidates, errors = [], []
    for model in models:
        doing(f"planning for {model}")
        try:
            candidates.append(_candidate(replace(request, model=model, lora=True), config))
        except GossamerError as error:
            errors.append(error)
            candidates.append(Candidate(model=model, error=error.what))
    if len(errors) == len(models):
        raise errors[0]
    return candidates


def _candidate(request: RunRequest, config: NodeConfig) -> Candidate:
    plan = plan_run(request, config, lambda _: None)
    length = plan.length
    if not isinstance(length.epoch, Epoch):
        raise length.epoch.as_error()
    assert plan.model is not None
    return Candidate(
        model=str(request.model),
        tokens=round(length.epoch.tokens),
        epochs=length.epochs,
        duration_s=length.duration_s,
        member_needs_bytes=plan.model.needs,
    )
