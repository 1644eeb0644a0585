"""Finds the tokens that surrounded texts in a model's pretraining, if its tokenizer would use others."""

import json
from contextlib import closing, suppress

from gossamer.training.data.documents import Conversation, RefusedDocument
from gossamer.training.data.files.separators import END_MARKERS
from gossamer.training.models.description import trained_context
from gossamer.training.models.pretrained import Pretrained, TextTokens
from gossamer.training.models.templates.conversation_text import ANSWER, QUESTION
from gossamer.training.tokens.tokenization import ModelEncoder


def pretraining_tokens(model: Pretrained) -> TextTokens:
    """Raises GossamerError."""
    if trained_context(model):  # A run from scratch has taught it those of its tokenizer.
        return TextTokens()
    with closing(ModelEncoder(model)) as encoder:
        added = encoder.tokenizer.get_added_tokens_decoder().values()
        special = {token.content for token in added if token.special}
        return TextTokens(_missing_start(model, encoder, special), _earlier_end(encoder, special))


def _missing_start(model: Pretrained, encoder: ModelEncoder, special: set[str]) -> str | None:
    """Gemma is far worse without its start token, which some of its tokenizers leave to the chat template."""
    start = encoder.template.special_tokens.get("bos_token")
    if start is None or start not in special or encoder.beginning(""):
        return None
    if json.loads(model.config)["model_type"].startswith("gemma"):
        return start
    if encoder.template.is_own:
        with suppress(RefusedDocument):
            text = encoder.prompt_text(Conversation((QUESTION, ANSWER, QUESTION)))
            # SmolLM2 names the start of every turn as its start token.
            return start if text.startswith(start) and text.count(start) == 1 else None
    return None


def _earlier_end(encoder: ModelEncoder, special: set[str]) -> str | None:
    """An instruct model names the end of a turn as its end token."""
    template = encoder.template
    if not template.is_own or encoder.text_end in END_MARKERS:
        return None
    return next((end for end in END_MARKERS if end in special and end not in template.text), None)
