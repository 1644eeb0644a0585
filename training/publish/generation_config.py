"""The generation config of an export, which must stop at the token that training taught as the end of a turn.

A base model often has a chat template but stops only at its end-of-text token. Fine-tuned on conversations, it
would then continue past the end of its answer.
"""

import json
from typing import Any

from gossamer.training.models.definition.pretrained_config import as_json
from gossamer.training.models.pretrained import GENERATION_CONFIG, Pretrained
from gossamer.training.tokens.tokenization import ModelEncoder

_INHERITED_KEYS = ("bos_token_id", "eos_token_id", "pad_token_id")


def base_settings(pretrained: Pretrained) -> dict[str, Any]:
    """Return the base model's generation config. Without one, transformers takes the token ids from config.json."""
    if GENERATION_CONFIG in pretrained.extra_files:
        return dict(json.loads(pretrained.extra_files[GENERATION_CONFIG]))
    config = json.loads(pretrained.config)
    sections = (config.get("text_config") or {}, config)
    return {key: part[key] for part in sections for key in _INHERITED_KEYS if part.get(key) is not None}


def stop_tokens(pretrained: Pretrained, encoder: ModelEncoder, *, chats: bool) -> list[int]:
    """Return the ids that end generation: those that training taught, then the base model's own."""
    taught = encoder.end_of_turn() if chats else encoder.end_of_text()
    return list(dict.fromkeys([*taught, *_as_ids(base_settings(pretrained).get("eos_token_id"))]))


def generation_config(pretrained: Pretrained, stops: list[int]) -> str:
    """Return the text of a generation config that stops at ``stops``."""
    settings = base_settings(pretrained)
    if set(stops) != set(_as_ids(settings.get("eos_token_id"))):
        settings["eos_token_id"] = stops
    return as_json(settings)


def _as_ids(value: object) -> list[int]:
    return [
        item for item in (value if isinstance(value, list) else [value]) if type(item) is int and item >= 0
    ]
