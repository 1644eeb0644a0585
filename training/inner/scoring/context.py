"""Chooses how many preceding tokens a model sees while it is scored."""

from gossamer.training.inner.tasks import TaskError
from gossamer.training.models.description import as_trained, positions_of, trained_context
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

CONTEXT_MAX = 8192
"""The default for models with a longer context, which would gain little and cost much memory."""
SCORING_REMEDY = "pass a shorter context, such as --context 1024"


def scored_context(model: Pretrained, wanted: int | None) -> int:
    """Return ``wanted`` or the model's own context, and never more than the model supports."""
    limit = positions_of(model)
    context = wanted or min(CONTEXT_MAX, trained_context(model) or CONTEXT_MAX)
    return min(context, limit or context)


def run_context(spec: RunSpec, base: Pretrained | None, wanted: int | None) -> int:
    """Return ``wanted`` or the context of the run, as for its export. Raises TaskError for a classifier."""
    if isinstance(spec.model, GptSpec):
        return min(wanted or spec.model.context, spec.model.context)
    if not (isinstance(spec.model, HuggingFaceSpec) and base):
        raise TaskError(
            "this run's model cannot score text",
            why="it is not a language model",
            fix="measure its held-out loss instead: gossamer eval",
        )
    described = as_trained(base, context=spec.model.context, is_new=spec.is_from_scratch, chats=True)
    return scored_context(described, wanted or spec.model.context)
