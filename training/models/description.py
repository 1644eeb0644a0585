"""Derives what a trained model says about itself. The config of one from scratch was written for another model."""

import json
from dataclasses import replace
from itertools import chain
from typing import Any

import torch

from gossamer.training.data.files.separators import END_MARKERS
from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import (
    TRAINABLE_CONTEXT,
    TRAINED_CONTEXT,
    PretrainedError,
    as_json,
)
from gossamer.training.models.pretrained import GENERATION_CONFIG, Pretrained
from gossamer.training.models.templates.chat_templates import TEMPLATE_FILE, UNLEARNED, ChatTemplate

_POSITIONS = "max_position_embeddings"
_DERIVED_KEYS = (
    _POSITIONS,
    TRAINED_CONTEXT,
    TRAINABLE_CONTEXT,
    "bos_token_id",
    "eos_token_id",
    "pad_token_id",
)
_RELATIVE_SCALINGS = ("dynamic", "longrope", "yarn")
"""Rotary embeddings of these types depend on ``max_position_embeddings``."""


def with_own_special_ids(model: Pretrained) -> Pretrained:
    """Return ``model`` with the special ids of its tokenizer, and no other generation settings."""
    ids = _special_ids(model)
    fields = json.loads(model.config)
    fields |= {"bos_token_id": ids["bos_token_id"], "eos_token_id": ids["eos_token_id"]}
    # The embedding of a padding token starts at zero and is never trained, even if it also starts or ends texts.
    if not _needs_padding_id(fields):
        fields["pad_token_id"] = None
    generation = as_json({key: number for key, number in ids.items() if number is not None})
    return replace(
        model, config=as_json(fields), extra_files={**model.extra_files, GENERATION_CONFIG: generation}
    )


def as_trained(model: Pretrained, *, context: int, is_new: bool, chats: bool) -> Pretrained:
    """Return the files that describe ``model`` after a run with this ``context``."""
    if is_new:
        model = with_own_special_ids(model if chats else _without_chat_template(model))
        return _with_context(model, context)
    earlier, model = trained_context(model), with_template_marked(model, is_learned=chats)
    return _with_context(model, context) if earlier and context > earlier else model


def with_template_marked(model: Pretrained, *, is_learned: bool) -> Pretrained:
    """Record whether ``model`` has learned its own chat template, if it has one."""
    template = ChatTemplate.of(model.extra_files, end=None)
    if not template.is_own or template.may_be_learned == is_learned:
        return model
    return model.with_settings({UNLEARNED: None if is_learned else True})


def with_untied_head(model: Pretrained) -> Pretrained:
    untied = {"tie_word_embeddings": False}
    fields = json.loads(model.config) | untied
    if "text_config" in fields:
        fields["text_config"] |= untied
    return replace(model, config=as_json(fields))


def trained_context(model: Pretrained) -> int | None:
    """Return None unless ``model`` comes from a run from scratch."""
    context = json.loads(model.config).get(TRAINED_CONTEXT)
    return context if isinstance(context, int) and context > 0 else None


def positions_of(model: Pretrained) -> int | None:
    """Return the longest context that ``model`` supports, or None if its config sets no limit."""
    config = json.loads(model.config)
    config = config.get("text_config") or config
    limits = (config.get(key) for key in ("max_position_embeddings", "n_positions", "max_seq_len"))
    return next((limit for limit in limits if isinstance(limit, int) and limit > 0), None)


def differ_only_in_description(one: Pretrained, other: Pretrained) -> bool:
    """Return whether both have the same shape and tokenizer, and at least one comes from a run from scratch."""
    if not (trained_context(one) or trained_context(other)):
        return False
    ignored = dict.fromkeys(_DERIVED_KEYS)
    if json.loads(one.config) | ignored != json.loads(other.config) | ignored:
        return False
    return bool(one.open_tokenizer().get_vocab() == other.open_tokenizer().get_vocab())


def _special_ids(model: Pretrained) -> dict[str, int | None]:
    """If the tokenizer does not name a token, the config's id is kept only if it is that of a special token."""
    tokenizer = model.open_tokenizer()
    added = tokenizer.get_added_tokens_decoder()
    special = [number for number, token in added.items() if token.special]
    named = ChatTemplate.of(model.extra_files, end=None).special_tokens
    fields = json.loads(model.config)

    def find(name: str, usual: tuple[str, ...] = ()) -> int | None:
        if name in named:
            number: int | None = tokenizer.token_to_id(named[name])
            return number
        inherited = fields.get(f"{name}_id")
        candidates = chain(
            inherited if isinstance(inherited, list) else [inherited], map(tokenizer.token_to_id, usual)
        )
        return next((each for each in candidates if each in special), None)

    return {
        "bos_token_id": find("bos_token"),
        "eos_token_id": find("eos_token", END_MARKERS),
        "pad_token_id": find("pad_token"),
    }


def _needs_padding_id(fields: dict[str, Any]) -> bool:
    """A few architectures require one, and those like RoBERTa count their positions from it."""
    try:
        model = _skeleton(fields | {"pad_token_id": None})
    except PretrainedError:
        return True
    return any(hasattr(module, "create_position_ids_from_input_ids") for module in model.modules())


def _without_chat_template(model: Pretrained) -> Pretrained:
    files = {name: text for name, text in model.extra_files.items() if name != TEMPLATE_FILE}
    return replace(model, extra_files=files).with_settings({"chat_template": None})


def _with_context(model: Pretrained, context: int) -> Pretrained:
    fields = json.loads(model.config) | {TRAINED_CONTEXT: context}
    if positions := _adjustable_positions(fields, context):
        fields = {TRAINABLE_CONTEXT: positions} | fields | {_POSITIONS: context}
    return replace(model, config=as_json(fields)).with_settings({"model_max_length": context})


def _adjustable_positions(fields: dict[str, Any], context: int) -> int | None:
    """Return ``max_position_embeddings`` if setting it to ``context`` leaves the model's tensors and results alone."""
    model = _skeleton(fields)
    positions: int | None = model.config.to_dict().get(_POSITIONS)
    rotary = str(getattr(model.config, "rope_parameters", ""))
    if not positions or any(kind in rotary for kind in _RELATIVE_SCALINGS):
        return None
    return positions if _shapes(model) == _shapes(_skeleton(fields | {_POSITIONS: context})) else None


def _skeleton(fields: dict[str, Any]) -> Any:
    return huggingface.skeleton_of(as_json(fields))


def _shapes(model: Any) -> list[torch.Size]:
    return [tensor.shape for tensor in chain(model.parameters(), model.buffers())]
