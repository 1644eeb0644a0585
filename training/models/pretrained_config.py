"""The config of a Hugging Face model as text that all nodes agree on.

Owns its canonical form, the keys that make a model unusable here, and the errors about models. Knows no library: what
a config means is ``training.models.huggingface``'s.
"""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Any

from gossamer.common.errors import GossamerError

CONFIG = "config.json"

SAVE_ANEW = "save the model anew with the installed version of transformers, and name that directory: --base DIRECTORY"
COPY_AGAIN = "copy or download the model again, and name its directory: --base DIRECTORY"
ASK_MEMBERS = "ask the members of the run which model it is    or for an invite to another run"
"""Where a model came from others, and not from a directory here."""

_HOW_IT_WAS_RUN = frozenset(
    {
        "attn_implementation",
        "dtype",
        "experts_implementation",
        "fusion_config",
        "torch_dtype",
        "transformers_version",
    }
)
"""Keys that say how and by whom a model was run, not what it computes. Some make transformers fetch code."""

_REFUSED = {
    "auto_map": (
        "brings code of its own",
        "a node never runs code that comes with a model",
        "choose a model of an architecture that transformers ships, such as Llama, Qwen or GPT-2",
    ),
    "quantization_config": (
        "is quantised",
        "training needs its weights in fp32, bf16 or fp16",
        "choose the repository or folder with the weights from which it was quantised",
    ),
}


class PretrainedError(GossamerError):
    """A Hugging Face model that cannot be used here: missing files, another kind of model, or no transformers."""


def canonical_config(text: str, origin: str) -> str:
    """The config in ``text``, without what says nothing about the model, in one form. Raises PretrainedError."""
    try:
        fields = _essence(_without_spare_code(json.loads(text)))
    except (ValueError, RecursionError) as error:
        raise unusable(origin, f"it is not JSON: {error}", fix=COPY_AGAIN) from error
    if not isinstance(fields, dict) or not isinstance(fields.get("model_type"), str):
        raise unusable(origin, "it names no model_type", fix="name a directory that save_pretrained wrote")
    return as_json(fields)


def as_json(fields: dict[str, Any]) -> str:
    """``fields`` in the one form that hashes are made of."""
    return json.dumps(fields, sort_keys=True, indent=2) + "\n"


def unusable(what: str, reason: str, *, fix: str = SAVE_ANEW) -> PretrainedError:
    """The error for a part of a model that is damaged, or does not fit the rest."""
    return PretrainedError(
        f"cannot use {what}: {reason}",
        why="all nodes of a run build the same model and start it from the same bits",
        fix=fix,
    )


def unreadable(file: Path, error: OSError) -> PretrainedError:
    """The error for a file that the disk refuses."""
    return unusable(
        str(file), error.strerror or str(error), fix=f"see whose it is: ls -l {shlex.quote(str(file))}"
    )


def _without_spare_code(fields: Any) -> Any:
    """``fields`` without the name of code that came with a model, where transformers may have its class by now.

    That code is never run: whoever builds the model refuses it where transformers has no such class."""
    code = fields.get("auto_map") if isinstance(fields, dict) else None
    named = code.get("AutoModelForCausalLM") if isinstance(code, dict) else None
    if isinstance(named, str) and [named.rpartition(".")[2]] == fields.get("architectures"):
        return {key: value for key, value in fields.items() if key != "auto_map"}
    return fields


def _essence(value: Any) -> Any:
    """``value`` without the keys, at any depth, that are not the model; those that cannot be used are refused."""
    if isinstance(value, list):
        return [_essence(item) for item in value]
    if not isinstance(value, dict):
        return value
    for key, (what, why, fix) in _REFUSED.items():
        if value.get(key):
            raise PretrainedError(f"this model {what}: its config has the key {key}", why=why, fix=fix)
    return {
        key: _essence(item)
        for key, item in value.items()
        if key not in _HOW_IT_WAS_RUN and key not in _REFUSED and not key.startswith("_")
    }
