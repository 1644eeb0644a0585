"""Describes a run's model and data in one line, from its spec. The result may hold a stranger's text, so escape it."""

from gossamer.common.formatting import format_bytes
from gossamer.training.data.loading.kinds import WANTED
from gossamer.training.spec.models import MlpSpec, describe_model
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.spec.shared_data import SharedDataSpec

GENERAL_TEXT, GENERAL_WEIGHT = "HuggingFaceFW/fineweb-edu:sample-10BT", 10


def model_text(spec: RunSpec) -> str:
    return describe_model(spec.model) + (" in one-byte mode" if spec.one_byte else "")


def data_text(spec: RunSpec) -> str:
    """Return what the run trains on, or what a member has to bring."""
    if spec.shared_data:
        return f"shared by the run: {shared_text(spec)}"
    if spec.is_custom:
        return "whatever each member's own program reads"
    if isinstance(spec.model, MlpSpec):
        sizes = f"{spec.model.inputs:,} features and {spec.model.classes:,} classes"
        return f"each member brings its own: labelled examples with {sizes}, in an .npz file"
    if isinstance(spec.data, TextDataSpec | JsonlDataSpec):
        return f"each member brings its own: {WANTED['text' if isinstance(spec.data, TextDataSpec) else 'jsonl']}"
    return "the source code of Python's standard library, which every member has"


def shared_text(spec: RunSpec) -> str:
    return " and ".join(source_text(source) for source, _ in spec.shared_sources)


def share_text(share: float) -> str:
    return f"{100 * share:.3g}% of the tokens" if share else "only measured"


def source_text(shared: SharedDataSpec) -> str:
    """Return the description, the size and the origin of shared data."""
    origin = "the founder's files"
    if shared.name and shared.revision:
        origin = f"{shared.name}@{shared.revision[:8]} on the Hugging Face Hub"
    facts = f"{format_bytes(shared.size_bytes)}, {'streamed ' if shared.streamed else ''}from {origin}"
    return f"{shared.description} ({facts})" if shared.description else facts


def forgetting_remedy(spec: RunSpec) -> str:
    """Say how a run like ``spec`` gets more general text. The words follow "start a run"."""
    if any(each.share for each in spec.mixed_sources):
        return "that gives general text a larger weight in --mix"
    return general_text_remedy(spec)


def general_text_remedy(spec: RunSpec) -> str:
    """The same for a run that has no general text."""
    if not spec.shared_data:
        return "in which members add general text to their --data folders"
    weights = "".join(f"{(100 - GENERAL_WEIGHT) * share:.3g}," for _, share in spec.shared_sources)
    return f"that adds these options at the end: --data {GENERAL_TEXT} --mix {weights}{GENERAL_WEIGHT}"
