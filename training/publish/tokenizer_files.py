"""Tokenizer files with which transformers computes the same token ids as training.

Training follows ``tokenizer.json`` alone. transformers instead rebuilds the tokenizer from the class that its config
names, and adds every token that the other files mention. An export therefore names the generic class, and mentions
only the tokens that training had.
"""

import json
from collections.abc import Container
from typing import Any

from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import as_json
from gossamer.training.models.pretrained import PROCESSOR_TEMPLATE, TOKENIZER, Pretrained
from gossamer.training.models.templates.chat_templates import TEMPLATE_FILE, ChatTemplate
from gossamer.training.tokens.tokenization import ModelEncoder

GENERIC_CLASS = "PreTrainedTokenizerFast"
"""Both transformers 4 and 5 know this name."""

_CONFIG, _SPECIAL, _ADDED = "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"
_OVERRIDES = ("auto_map", "fix_mistral_regex", "split_special_tokens")
"""Settings that take precedence over tokenizer.json."""


def tokenizer_files(pretrained: Pretrained, encoder: ModelEncoder, *, chats: bool) -> dict[str, str]:
    """Return the files that replace the base model's. ``chats`` is true if the export needs a chat template."""
    added = encoder.tokenizer.get_added_tokens_decoder()
    ids = {token.content: number for number, token in added.items()}
    settings = _without_unknown_tokens(_settings(pretrained, encoder), ids)
    if "added_tokens_decoder" in settings:
        settings["added_tokens_decoder"] = {
            str(number): token.__getstate__() for number, token in added.items()
        }
    files = {_CONFIG: as_json(settings)}
    if _SPECIAL in pretrained.extra_files:
        named = json.loads(pretrained.extra_files[_SPECIAL])
        files[_SPECIAL] = as_json({key: value for key, value in settings.items() if key in named})
    if _ADDED in pretrained.extra_files:
        listed = json.loads(pretrained.extra_files[_ADDED])
        files[_ADDED] = as_json({text: ids[text] for text in listed if text in ids})
    if pretrained.tokens_without_embeddings():
        files[TOKENIZER] = encoder.tokenizer.to_str()
    # A template's variable for a token that training read as plain text must keep its value.
    variables = "".join(
        f"{{% set {name} = {json.dumps(text, ensure_ascii=False)} %}}\n"
        for name, text in encoder.template.special_tokens.items()
        if text not in ids and name.isidentifier() and name in encoder.template.text
    )
    text, original = variables + encoder.template.text, ChatTemplate.of(pretrained.extra_files, end=None)
    if not chats or (original.is_own and text == original.text):
        return files
    if PROCESSOR_TEMPLATE in pretrained.attachments:
        files[PROCESSOR_TEMPLATE] = as_json({"chat_template": text})
    if not original.tool_text:
        return files | {TEMPLATE_FILE: text}
    named = [
        {"name": "default", "template": text},
        {"name": "tool_use", "template": variables + original.tool_text},
    ]
    return files | {_CONFIG: as_json(settings | {"chat_template": named})}


def _settings(pretrained: Pretrained, encoder: ModelEncoder) -> dict[str, Any]:
    """Return the config for the generic class, including what the original class would have supplied."""
    own: dict[str, Any] = {}
    for name in (_SPECIAL, _CONFIG):
        own |= json.loads(pretrained.extra_files.get(name, "{}"))
    defaults = huggingface.tokenizer_defaults(
        own.get("tokenizer_class"), json.loads(pretrained.config)["model_type"]
    )
    template = encoder.template
    settings = {
        key: value for key, value in defaults.items() if key not in template.text + template.tool_text
    }
    settings |= {key: value for key, value in own.items() if key not in _OVERRIDES}
    # transformers 4 writes this setting, which is false by default, into a byte-level pre-tokenizer.
    if (prefix := getattr(encoder.tokenizer.pre_tokenizer, "add_prefix_space", None)) is not None:
        settings["add_prefix_space"] = prefix
    return {**settings, **template.special_tokens, "tokenizer_class": GENERIC_CLASS}


def _without_unknown_tokens(settings: dict[str, Any], known: Container[str]) -> dict[str, Any]:
    def is_known(token: object) -> bool:
        text = token.get("content") if isinstance(token, dict) else token
        return not isinstance(text, str) or text in known

    kept = dict(settings)
    for key, value in settings.items():
        if key.endswith("_token") and not is_known(value):
            del kept[key]
        elif key.endswith("_special_tokens") and isinstance(value, list):
            kept[key] = list(filter(is_known, value))
        elif key.endswith("_special_tokens") and isinstance(value, dict):
            kept[key] = {name: token for name, token in value.items() if is_known(token)}
    return kept
