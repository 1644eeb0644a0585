"""Plans the context of a fine-tune from its data, its model and this machine's memory."""

import contextlib
from bisect import bisect_left
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from gossamer.node.base.execution_plan import memory_hardship
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.data_files import DataSummary
from gossamer.training.data.documents import (
    Conversation,
    Document,
    Encoder,
    RefusedDocument,
    Text,
    TokenizedDocument,
)
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.huggingface import inspect_config
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.defaults import CONTEXT_MAX, CPU_CONTEXT_MAX
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, SpecError
from gossamer.training.tokens.context_choice import MULTIPLE, needed_context, packed_context
from gossamer.training.tokens.long_records import LongRecords, fit_record, nothing_fits
from gossamer.training.tokens.tokenization import ModelEncoder


class _Sampled(NamedTuple):
    document: Document
    whole: TokenizedDocument
    weight: int


@dataclass(frozen=True, slots=True)
class ContextPlan:
    context: int
    records: LongRecords = field(default_factory=LongRecords)
    basis: str = ""
    """Where the counts come from, unless they are exact."""
    remedy: str = ""
    cut_texts: int = 0
    """The records of plain text that continue in another sequence."""
    refused: int = 0
    """The conversations that the chat template cannot express."""
    is_empty: bool = False
    """True if no record can be trained on."""

    def check(self) -> None:
        """Raise DataError if the run would have nothing to train on."""
        if self.is_empty:
            raise nothing_fits(self.context, self.remedy)


def plan_context(
    spec: RunSpec,
    pretrained: Pretrained,
    data: DataSummary | None,
    config: NodeConfig | None,
    *,
    asked: int | None,
    short: int | None = None,
) -> ContextPlan:
    """Return the ``asked`` context, or else that of ``spec``, raised as far as the records need. Raises GossamerError.

    If all documents fit into a ``short`` context, that replaces the one of ``spec``. ``config`` is None
    if the run is meant for other machines, so that the device and the memory of this one do not matter.
    """
    assert isinstance(spec.model, HuggingFaceSpec)
    positions = inspect_config(pretrained.config, spec.model.context).trainable_positions
    if asked and positions and asked > positions:
        raise SpecError(
            f"this model supports at most {positions:,} tokens, but --context is {asked:,}",
            why="it has no position embeddings beyond that",
            fix=[f"pass --context {positions}", "or choose a model with a longer context"],
        )
    if data is None:
        return ContextPlan(asked or spec.model.context)
    with contextlib.closing(ModelEncoder(pretrained, plain_completions=data.plain_completions)) as encoder:
        sample, refused = _tokenized(data, encoder)
        records = [each for each in sample if not isinstance(each.document, Text)]
        context, cause = asked or spec.model.context, ""
        if not asked:
            if short and data.source == "jsonl" and all(each.whole.length <= short for each in sample):
                context = short
            if records:
                context, cause = _choose(
                    spec,
                    pretrained,
                    records,
                    least=context,
                    positions=positions,
                    config=config,
                )
        counts = LongRecords()
        for document, whole, weight in records:
            counts.add(whole, fit_record(document, whole, encoder, context), weight)
    texts = sum(
        each.weight for each in sample if isinstance(each.document, Text) and each.whole.length > context
    )
    remedy = _remedy([each.whole.length for each in records], context, positions, cause)
    return ContextPlan(
        context,
        counts,
        _basis(data),
        remedy,
        texts,
        refused,
        is_empty=0 < counts.left_out == data.lengths.count - refused,
    )


def _tokenized(data: DataSummary, encoder: Encoder) -> tuple[list[_Sampled], int]:
    """Tokenize the sample, and count the refused documents. The lengths of text files do not matter."""
    sample = [
        each for each in data.lengths.weighted() if data.source == "jsonl" or not isinstance(each[0], Text)
    ]
    results = encoder.try_encode([document for document, _ in sample])
    usable = [
        _Sampled(document, result, weight)
        for (document, weight), result in zip(sample, results, strict=True)
        if not isinstance(result, RefusedDocument)
    ]
    return usable, sum(weight for _, weight in sample) - sum(each.weight for each in usable)


def _choose(
    spec: RunSpec,
    pretrained: Pretrained,
    records: list[_Sampled],
    *,
    least: int,
    positions: int | None,
    config: NodeConfig | None,
) -> tuple[int, str]:
    """Return the context, and the drawback of a longer one."""
    assert isinstance(spec.model, HuggingFaceSpec)
    lengths = np.repeat([each.whole.length for each in records], [each.weight for each in records])
    needed = max(least, needed_context(lengths, free=spec.train.batch * spec.model.context))
    allowed = (
        CPU_CONTEXT_MAX if config is None or resolve_device(config.device).type == "cpu" else CONTEXT_MAX
    )
    allowed = max(least, min(allowed, positions or allowed))
    most = _longest_in_memory(spec, pretrained, config, least, allowed) if config else allowed
    if needed > most:  # Conversations are split into longer pieces then, but single answers gain nothing.
        useful = (
            each.whole.length for each in records if each.whole.length <= most or _has_turns(each.document)
        )
        needed = max(least, max(useful, default=most))
    cause = (
        "needs more memory than is free here"
        if most < min(allowed, lengths.max())
        else "makes every step slower"
    )
    return packed_context(lengths, least=needed, most=most), cause


def _has_turns(document: Document) -> bool:
    return isinstance(document, Conversation) and sum(m.role == "assistant" for m in document.messages) > 1


def _longest_in_memory(
    spec: RunSpec, pretrained: Pretrained, config: NodeConfig, least: int, most: int
) -> int:
    """Return the longest context that fits in memory, without streaming a model that is resident with ``least``."""
    work = workload_of(spec, pretrained.config)
    assert work is not None

    def hardship(context: int) -> int:
        return memory_hardship(config, spec, replace(work, context=context))

    # If not even the shortest context fits, the run is meant for other machines, and nothing is harder.
    contexts: list[int] = [*range(least, most, MULTIPLE), most]
    count = bisect_left(contexts, hardship(least) + 1, key=hardship)
    return contexts[count - 1]


def _basis(data: DataSummary) -> str:
    if data.is_sampled:
        return f"in a sample of {data.lengths.count:,} records"
    return "estimated from a sample" if len(data.lengths.weighted()) < data.lengths.count else ""


def _remedy(lengths: list[int], context: int, positions: int | None, cause: str) -> str:
    if (longest := max(lengths, default=0)) <= context:
        return ""
    if positions and longest > positions:
        possible = max((length for length in lengths if length <= positions), default=0)
        more = f"; --context {possible} holds all that the model supports" if possible > context else ""
        return (
            f"the longest has {longest:,} tokens and the model supports {positions:,}:"
            f" shorten the records, or choose a model with a longer context{more}"
        )
    return f"to train all of them whole, pass --context {longest}" + (f", which {cause}" if cause else "")
