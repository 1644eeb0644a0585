"""Decides whether a model can chat. Base models such as Qwen3's have a template that they have not learned."""

import json
from contextlib import suppress
from pathlib import Path

from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.loading.embedding_rows import EmbeddingRows
from gossamer.training.models.pretrained import GENERATION_CONFIG, Pretrained
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.spec.run_spec import RunSpec


def chats_after(spec: RunSpec, base: Pretrained, folder: Path | None, *, has_conversations: bool) -> bool:
    """Return whether the run's model has learned a chat template, in this run or before."""
    if has_conversations or spec.is_from_scratch:
        return has_conversations
    if spec.earlier and spec.earlier.conversations:
        return ChatTemplate.of(base.extra_files, end=None).is_own
    return has_learned_template(base, folder, has_adapters=bool(spec.lora and spec.lora.from_adapter))


def has_learned_template(model: Pretrained, folder: Path | None, *, has_adapters: bool = False) -> bool:
    """Return whether ``model`` has a chat template whose tokens it knows. Raises PretrainedError.

    Without its weights in ``folder``, it is presumed to know them if it stops at one of them. Adapters are presumed
    to know them unless they are marked, because their base model does not show what they have learned.
    """
    template = ChatTemplate.of(model.extra_files, end=None)
    ends_turns = any(
        end in template.text for end in ("eos_token", template.special_tokens.get("eos_token")) if end
    )
    if ends_turns or has_adapters or not template.may_be_learned:
        return template.may_be_learned
    added = model.open_tokenizer().get_added_tokens_decoder()
    marks = {number for number, token in added.items() if token.special and token.content in template.text}
    listed = json.loads(model.extra_files.get(GENERATION_CONFIG, "{}")).get("eos_token_id")
    stops = {mark for mark in marks if mark in (listed if isinstance(listed, list) else [listed])}
    if marks and folder is not None:
        with suppress(PretrainedError):  # Adapters are exported even if their base model is lost.
            rows = EmbeddingRows(model.config, model.weights_in(folder))
            # Tuning moves the head's row for the end of a turn, but may barely move the rows of the other marks.
            return rows.untrained((), stops) != stops if stops else not rows.untrained(marks, marks)
    return bool(stops) or not marks
