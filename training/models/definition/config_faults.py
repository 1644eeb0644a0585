"""Finds the key of a config.json that is to blame when a model cannot be built or run. No I/O."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

_WIDTHS = ("hidden_size", "n_embd", "d_model")
_HEADS = ("num_attention_heads", "n_head", "num_heads")
_KEY_VALUE_HEADS = ("num_key_value_heads", "num_kv_heads")
_LAYERS = ("num_hidden_layers", "n_layer", "num_layers")
SIZE_KEYS = (
    *_WIDTHS,
    *_HEADS,
    *_KEY_VALUE_HEADS,
    *_LAYERS,
    "head_dim",
    "intermediate_size",
    "max_position_embeddings",
    "n_positions",
    "vocab_size",
)
_CAUSAL_SETTINGS = {
    "use_bidirectional_attention": False,
    "is_causal": True,
    "causal": True,
    "is_decoder": True,
}
SHOWN_CHARACTERS_MAX = 200
"""The config may come from a peer, so quotations from it are bounded."""


def invalid_size(fields: Mapping[str, Any]) -> str | None:
    """Describe the first size that is not a positive integer. Some models list a size for each layer."""
    for key in SIZE_KEYS:
        value = fields.get(key)
        if value is not None and not isinstance(value, list) and (type(value) is not int or value <= 0):
            return f"{key} must be a positive integer, but is {value!r:.{SHOWN_CHARACTERS_MAX}}"
    return None


def blame(fields: Mapping[str, Any], error: Exception) -> str | None:
    """Describe the likely cause of ``error`` by its key. Not all models need these rules, so they refuse nothing."""
    return invalid_size(fields) or _named_in(error, fields) or next(_mismatches(fields), None)


def causal_setting(fields: Mapping[str, Any]) -> str | None:
    """Describe the switch that may keep a model from being causal."""
    for key, wanted in _CAUSAL_SETTINGS.items():
        if fields.get(key) is not None and bool(fields[key]) != wanted:
            return f"{key} must be {str(wanted).lower()}"
    return None


def _named_in(error: Exception, fields: Mapping[str, Any]) -> str | None:
    message = " ".join(str(error).split())
    quoted = set(re.findall(r"""['"`](\w+)['"`]""", message))
    for key, value in fields.items():
        values = value.values() if isinstance(value, dict) else [value]
        if isinstance(error, KeyError) and any(isinstance(each, str) and each in quoted for each in values):
            return f"{key} has the unknown value {message}"[:SHOWN_CHARACTERS_MAX]
    if keys := sorted(quoted & fields.keys()):
        return f"{' or '.join(keys)} is invalid: {message}"[:SHOWN_CHARACTERS_MAX]
    return None


def _mismatches(fields: Mapping[str, Any]) -> Iterator[str]:
    def find(keys: tuple[str, ...]) -> str | None:
        return next((key for key in keys if isinstance(fields.get(key), int)), None)

    width = find(_WIDTHS)
    heads = find(_HEADS)
    for whole, part in ((heads, find(_KEY_VALUE_HEADS)), (width, heads)):
        if whole and part and fields[whole] % fields[part]:
            yield f"{whole} ({fields[whole]}) must be a multiple of {part} ({fields[part]})"
    if find(("head_dim",)):
        if fields["head_dim"] % 2:
            yield f"head_dim ({fields['head_dim']}) must be even"
    elif width and heads and fields[width] // fields[heads] % 2:
        yield f"{width} ({fields[width]}) divided by {heads} ({fields[heads]}) must be even"
