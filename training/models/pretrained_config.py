"""The canonical form of a Hugging Face config, treated as plain JSON, and the errors for unusable models."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Any

from gossamer.common.errors import GossamerError

CONFIG = "config.json"

SAVE_AGAIN = "save the model again with the installed transformers, and pass that directory: --base DIRECTORY"
COPY_AGAIN = "copy or download the model again, and pass its directory: --base DIRECTORY"
ASK_MEMBERS = "ask the members of the run which model it is    or for an invite to another run"
"""The fix for a model that came from peers instead of a local directory."""

_RUNTIME_KEYS = {
    "attn_implementation",
    "dtype",
    "experts_implementation",
    "fusion_config",
    "torch_dtype",
    "transformers_version",
}
"""Keys that describe how a model was run, not what it computes. Some make transformers download code."""

_REFUSED = {
    "auto_map": (
        "needs custom code",
        "a node never runs code that comes with a model",
        "choose a model of an architecture that transformers ships, such as Llama, Qwen or GPT-2",
    ),
    "quantization_config": (
        "is quantised",
        "training needs its weights in fp32, bf16 or fp16",
        "choose the repository or folder with the original, unquantised weights",
    ),
}


class PretrainedError(GossamerError):
    """A Hugging Face model cannot be used: files are missing, its type is unsupported, or a library is missing."""


def canonical_config(text: str, origin: str) -> str:
    """Return the config in canonical form, without keys that do not affect the model. Raises PretrainedError."""
    try:
        fields = _without_runtime_keys(_without_redundant_code(json.loads(text)))
    except (ValueError, RecursionError) as error:
        raise unusable(origin, f"it is not JSON: {error}", fix=COPY_AGAIN) from error
    if not isinstance(fields, dict) or not isinstance(fields.get("model_type"), str):
        raise unusable(origin, "it has no model_type", fix="pass a directory that save_pretrained wrote")
    return as_json(fields)


def as_json(fields: dict[str, Any]) -> str:
    """Serialize ``fields`` in the canonical form that is hashed."""
    return json.dumps(fields, sort_keys=True, indent=2) + "\n"


def unusable(what: str, reason: str, *, fix: str = SAVE_AGAIN) -> PretrainedError:
    return PretrainedError(
        f"cannot use {what}: {reason}",
        why="all nodes of a run must build the same model with identical weights",
        fix=fix,
    )


def unreadable(file: Path, error: OSError) -> PretrainedError:
    return unusable(
        str(file),
        error.strerror or str(error),
        fix=f"check its owner and permissions: ls -l {shlex.quote(str(file))}",
    )


def _without_redundant_code(fields: Any) -> Any:
    """Drop ``auto_map`` if it names the same class as ``architectures``, which transformers may ship by now.

    The custom code is never run: building the model fails if transformers lacks the class.
    """
    code = fields.get("auto_map") if isinstance(fields, dict) else None
    class_name = code.get("AutoModelForCausalLM") if isinstance(code, dict) else None
    if isinstance(class_name, str) and [class_name.rpartition(".")[2]] == fields.get("architectures"):
        return {key: value for key, value in fields.items() if key != "auto_map"}
    return fields


def _without_runtime_keys(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_runtime_keys(item) for item in value]
    if not isinstance(value, dict):
        return value
    for key, (what, why, fix) in _REFUSED.items():
        if value.get(key):
            raise PretrainedError(f"this model {what}: its config has the key {key}", why=why, fix=fix)
    return {
        key: _without_runtime_keys(item)
        for key, item in value.items()
        if key not in _RUNTIME_KEYS and key not in _REFUSED and not key.startswith("_")
    }
