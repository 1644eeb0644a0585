"""Limits the CPU time spent on the dashboard's sample text, so that generating it does not slow down training."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from gossamer.node.model.chat_request import Sample
from gossamer.training.spec.models import CustomSpec, HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import StdlibDataSpec

SHARE = 1 / 300
"""The maximum average fraction of one CPU core to spend on samples."""
PAUSE_S_MIN = 5.0
WORK_S = 0.25
"""Target CPU time per sample. It is exceeded only if the shortest sample takes longer."""
BYTES_MIN, BYTES_MAX = 16, 200
ANSWER_BYTES_MIN = 120
"""A shorter answer to a question says too little. The pause after it grows with its cost."""


class GeneratedSample(NamedTuple):
    name: str
    """The node's name; empty if there is only one node."""
    text: str
    cpu_s: float
    writers: int = 1
    """The number of nodes that take turns generating."""


def prompt_of(spec: RunSpec) -> str | None:
    """Return the prompt for samples, or None if this run's model cannot generate text."""
    if isinstance(spec.model, MlpSpec | CustomSpec):
        return None
    return "def " if isinstance(spec.data, StdlibDataSpec) else ""


def chat_actions(spec: RunSpec, *, chats: bool) -> list[str]:
    """Return what the page may offer: to ask a question, and to continue a text."""
    if not isinstance(spec.model, HuggingFaceSpec):
        return []
    return ["chat"] * chats + ["sample"] * (spec.measures_forgetting or not chats)


def sample_request(spec: RunSpec, count: int) -> Sample:
    """Return the request for about ``count`` bytes. In a run on conversations, the node chooses the question."""
    return Sample(
        prompt=prompt_of(spec) or "",
        count=max(count, ANSWER_BYTES_MIN) if spec.may_chat else count,
        which="live",
    )


def shown_text(prompt: str, reply: Mapping[str, Any]) -> str:
    """Return the text of a reply to ``sample``, after the question that it answers or the prompt that it continues."""
    question = reply.get("question")
    return f"> {question}\n\n{reply['text']}" if question else f"{prompt}{reply['text']}"


class SampleBudget:
    """Chooses the length of the next sample and the pause before it from the CPU time of the last one."""

    def __init__(self) -> None:
        self.bytes = BYTES_MIN

    def pause_s(self, sample: GeneratedSample | None) -> float:
        """Set the next sample's length, and return how long to wait before generating it."""
        if sample is None:
            return PAUSE_S_MIN
        affordable = int(self.bytes * WORK_S / max(sample.cpu_s, 1e-3))
        self.bytes = max(BYTES_MIN, min(BYTES_MAX, affordable))
        return max(PAUSE_S_MIN, sample.cpu_s / SHARE / sample.writers)
