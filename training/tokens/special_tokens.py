"""Finds the special tokens that a run uses although its base model has not learned them."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.training.data.documents import ChatMessage, Conversation, Text, TokenizedDocument
from gossamer.training.models import huggingface
from gossamer.training.models.adapters.token_deltas import supports_deltas
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.loading.embedding_rows import EmbeddingRows
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates.conversation_text import ANSWER, QUESTION
from gossamer.training.spec.models import TRAIN_TOKENS_MAX, HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec
from gossamer.training.tokens.tokenization import ModelEncoder

_CONVERSATIONS = (
    Conversation((QUESTION, ANSWER)),
    Conversation((ChatMessage("system", "Be brief."), QUESTION, ANSWER)),
)


def check_embedded(spec: RunSpec, pretrained: Pretrained) -> None:
    """Raise PretrainedError if every document of a new run would have a token beyond the model's vocabulary."""
    if not (missing := pretrained.tokens_without_embeddings()):
        return
    with closing(ModelEncoder(pretrained)) as encoder:
        texts = [encoder.template.special_tokens.get("eos_token", "")]
        texts += [
            encoder.tokenizer.decode(each.tokens.tolist(), skip_special_tokens=False)
            for each in _typical_documents(spec, encoder)
        ]
    if used := [token for token in missing if any(token in text for text in texts)]:
        raise PretrainedError(
            f"the model has no embedding for {token_list(used)}, which training would use",
            why="tokens were added to the tokenizer, but the model was not resized; once it is, the run trains them",
            fix=pretrained.resize_advice(is_new=spec.is_from_scratch),
        )


def with_untrained_tokens(spec: RunSpec, pretrained: Pretrained, folder: Path) -> RunSpec:
    """Add the untrained tokens of the model in ``folder`` to ``model.lora.train_tokens``, unless that is empty."""
    model = spec.model
    assert isinstance(model, HuggingFaceSpec)
    if model.lora is UNSET or model.lora.train_tokens == () or spec.one_byte:
        return spec
    if not supports_deltas(huggingface.skeleton_of(pretrained.config)):
        return spec
    with closing(ModelEncoder(pretrained)) as encoder:
        found = _untrained(spec, encoder, EmbeddingRows(pretrained.config, pretrained.weights_in(folder)))
        in_rows = set(model.lora.row_ids)
        found = [token for token in found if encoder.tokenizer.token_to_id(token) not in in_rows]
    tokens = tuple(dict.fromkeys([*(model.lora.train_tokens or ()), *found]))[:TRAIN_TOKENS_MAX]
    return replace(spec, model=replace(model, lora=replace(model.lora, train_tokens=tokens or UNSET)))


def token_list(tokens: Sequence[str]) -> str:
    """Name a few ``tokens`` in a message."""
    return ", ".join(repr(token[:80]) for token in tokens[:8]) + (", ..." if len(tokens) > 8 else "")


def _typical_documents(spec: RunSpec, encoder: ModelEncoder) -> list[TokenizedDocument]:
    conversations = _CONVERSATIONS if isinstance(spec.data, JsonlDataSpec) else ()
    results = encoder.try_encode([Text("It is raining."), *conversations])
    return [result for result in results if isinstance(result, TokenizedDocument)]


def _untrained(spec: RunSpec, encoder: ModelEncoder, rows: EmbeddingRows) -> list[str]:
    added = {number: token.content for number, token in encoder.tokenizer.get_added_tokens_decoder().items()}
    inputs, targets = set[int](), set[int]()
    for document in _typical_documents(spec, encoder):
        inputs.update(added.keys() & document.tokens.tolist())
        targets.update(added.keys() & document.tokens[document.loss_mask].tolist())
    found = rows.untrained(inputs, targets)
    if encoder.template.is_unlearned:  # A run on text has moved their rows, which then look trained.
        found |= {number for number in inputs if added[number] in encoder.template.text}
    if found and isinstance(spec.data, JsonlDataSpec):
        # The model has never seen its template, so the tokens for tools and reasoning may be new to it too.
        template = encoder.template.text + encoder.template.tool_text
        others = {number for number, text in added.items() if text.strip() and text in template} - inputs
        found |= rows.untrained(others, others)
    return [added[number] for number in sorted(found)]
