"""Requests that need the model itself, which only the trainer has. ``node.model.service`` answers them.

A request that runs the model comes with its trained weights. Without any, it runs the untrained model.
"""

from pathlib import Path
from typing import Any

import msgspec

from gossamer.node.model import chat_request
from gossamer.node.model.chat_request import Chat, ChatReply
from gossamer.node.model.export_request import Export
from gossamer.node.model.weights import ModelKind, Provenance
from gossamer.training.data.evaluation.sample import Sample
from gossamer.training.inner.document_losses import DocumentLosses
from gossamer.training.models.templates.prompt_style import PromptStyle
from gossamer.training.publish.model_card import TrainingRecord


class ModelFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What the status and the log say about the model and the data. See ``NodeStatus``."""

    device: str
    device_kind: str = ""
    parameters: int
    parameters_trained: int | None = None
    base_precision: str = ""
    unit: str
    vocabulary: int | None = None
    data: str = ""
    held_out_bytes: int | None = None
    held_out_digest: str | None = None
    data_digest: str = ""
    prompt_style: PromptStyle | None = None
    is_chat_run: bool = False
    chats: bool = False
    is_multimodal: bool = False
    has_frozen_experts: bool = False
    packs_documents: bool = True
    trained_tokens: tuple[str, ...] = ()
    unlearnable_tokens: tuple[str, ...] = ()

    @property
    def shown_device(self) -> str:
        """What other members see. Only the built-in trainer reports more than the device's type."""
        return self.device_kind or self.device.partition(":")[0].upper()


def evaluation_reply(
    losses: DocumentLosses,
    facts: ModelFacts,
    bytes_max: int | None,
    which: ModelKind,
    behind: dict[str, int] | None = None,
) -> dict[str, Any]:
    held_out_bytes = facts.held_out_bytes or 0
    return {
        "loss": losses.mean,
        "bits_per_byte": losses.bits_per_byte,
        "unit": facts.unit,
        "held_out_bytes": min(held_out_bytes, bytes_max or held_out_bytes),
        "held_out_digest": facts.held_out_digest,
        "which": which,
        "behind": behind,
    }


COMMANDS = 0
"""For ``StopMeasuring``, this number stands for all work that ``eval`` and ``ballot new`` have asked for."""


class _Request(msgspec.Struct, frozen=True, tag=True):
    pass


class MeasureLoss(_Request, frozen=True):
    """-> DocumentLosses: the held-out losses of the weights. Those of all held-out data come with their scores."""

    bytes_max: int | None
    number: int | None = None
    """Lets ``StopMeasuring`` end it."""


class StopMeasuring(_Request, frozen=True):
    """End the measurement ``number`` with an error, if it has not ended yet."""

    number: int


class ScoreSample(_Request, frozen=True):
    """-> tuple[Scores, bool]: what ``HeldOutScorer.score`` returns for other data than the run's."""

    sample: Sample
    context: int | None


class CompareBases(_Request, frozen=True):
    """-> BaseLosses: those of the weights on the rounded base model, and on the original."""


class AnswerHeldOut(_Request, frozen=True):
    """-> list[Answered]: the answers of the weights to a few held-out questions."""


class AnswerQuestions(_Request, frozen=True):
    """-> list[str]: the whole answers of the weights."""

    questions: list[str]


class WriteExport(_Request, frozen=True):
    """-> dict: write the weights, and summarize the export."""

    export: Export
    weights_hash: bytes
    provenance: Provenance
    record: TrainingRecord
    base_files: list[Path]
    """The user's own copy of the base model, which is never overwritten."""


class WriteSample(_Request, frozen=True):
    """-> dict: the reply to ``sample``."""

    sample: chat_request.Sample


class CheckChat(_Request, frozen=True):
    """-> int: the context length for a chat. Unless it is ``raw``, this fails if the model cannot chat."""

    context: int | None
    raw: bool = False


class BeginAnswer(_Request, frozen=True):
    """-> int: begin answer ``number`` with the weights, and return how many old messages do not fit."""

    number: int
    chat: Chat
    which: ModelKind


class AdvanceAnswer(_Request, frozen=True):
    """-> Generated: the next piece of an answer."""

    number: int


class EndAnswer(_Request, frozen=True):
    number: int


class Generated(msgspec.Struct, frozen=True):
    text: str
    reply: ChatReply | None = None
    """The whole answer, once it is complete."""


ModelRequest = (
    MeasureLoss
    | StopMeasuring
    | ScoreSample
    | CompareBases
    | AnswerHeldOut
    | AnswerQuestions
    | WriteExport
    | WriteSample
    | CheckChat
    | BeginAnswer
    | AdvanceAnswer
    | EndAnswer
)
