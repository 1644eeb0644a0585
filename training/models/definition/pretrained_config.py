"""The canonical form of a Hugging Face config, treated as plain JSON, and the errors for unusable models."""

import json
from pathlib import Path
from typing import Any

from gossamer.common.errors import Fix, GossamerError
from gossamer.common.system import shell

CONFIG = "config.json"

SAVE_AGAIN = "save the model again with the installed transformers, and pass that directory: --base DIRECTORY"
COPY_AGAIN = "copy or download the model again, and pass its directory: --base DIRECTORY"
ASK_MEMBERS = ["ask the members of the run which model it is", "or for an invite to another run"]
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

_MACHINE_KEYS = {
    "auto_map",
    "name_or_path",
    "special_tokens_map_file",
    "tokenizer_file",
    "transformers_version",
    "_commit_hash",
    "_from_model_config",
    "_name_or_path",
}
"""Keys in the extra files that refer to code or to the machine that saved them."""

TRAINED_CONTEXT = "trained_context"
"""A key in the export of a model from scratch: the context on which it was trained."""
TRAINABLE_CONTEXT = "trainable_context"
"""Another: the ``max_position_embeddings`` of its original config, up to which later runs may train it."""

FLOAT_TAG = "__float__"
"""JSON has no infinity, so transformers writes it as ``{"__float__": "Infinity"}``."""

FP8_BLOCK = 128
"""The side of the square blocks that share a scale in an FP8 checkpoint."""

_QUANTIZATION = "quantization_config"

_REFUSED = {
    "auto_map": (
        "needs custom code",
        "a node never runs code that comes with a model",
        "choose a model of an architecture that transformers ships, such as Llama, Qwen or GPT-2",
    ),
    _QUANTIZATION: (
        "is quantised",
        "the supported formats are 4-bit bitsandbytes, mxfp4 and FP8, but not GPTQ, AWQ, 8-bit bitsandbytes or others",
        "choose the repository or folder with the original weights, whose name may end in -BF16, or one whose name"
        " ends in -bnb-4bit",
    ),
}

OVERFLOW_IN_FP16 = ("gemma", "recurrent_gemma", "gpt_oss")
"""Prefixes of model types whose activations can exceed the range of fp16. The trainer detects any others."""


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


def canonical_file(name: str, text: str, origin: str) -> str:
    """Return one of a model's other text files in canonical form. Raises PretrainedError."""
    if not name.endswith(".json"):
        return text
    try:
        fields = json.loads(text)
        if not isinstance(fields, dict):
            raise ValueError("expected an object")
    except (ValueError, RecursionError) as error:
        raise unusable(f"{origin}/{name}", f"it is not JSON: {error}", fix=COPY_AGAIN) from error
    return as_json({key: value for key, value in fields.items() if key not in _MACHINE_KEYS})


def as_json(fields: dict[str, Any]) -> str:
    """Serialize ``fields`` in the canonical form that is hashed."""
    return json.dumps(fields, sort_keys=True, indent=2) + "\n"


def model_fields(config: str) -> dict[str, Any]:
    """Return the fields of a canonical config from which transformers builds the unquantized model."""
    return without_quantization(json.loads(config, object_hook=_decoded_float))


def bitsandbytes_fields(config: str) -> dict[str, Any]:
    """Return the ``quantization_config`` of a checkpoint that bitsandbytes wrote, and otherwise nothing."""
    quantization = json.loads(config).get(_QUANTIZATION)
    return quantization if _is_readable_bitsandbytes(quantization) else {}


def without_quantization(fields: dict[str, Any]) -> dict[str, Any]:
    return {
        key: without_quantization(value) if isinstance(value, dict) else value
        for key, value in fields.items()
        if key != _QUANTIZATION
    }


def unusable(what: str, reason: str, *, fix: Fix = SAVE_AGAIN) -> PretrainedError:
    return PretrainedError(
        f"cannot use {what}: {reason}",
        why="all nodes of a run must build the same model with identical weights",
        fix=fix,
    )


def faulty_config(fault: str, *other_fixes: str) -> PretrainedError:
    return PretrainedError(
        f"cannot use the config: {fault}",
        why="it does not describe a model that can be trained",
        fix=[f"correct that in the model's {CONFIG}", *other_fixes],
    )


def unreadable(file: Path, error: OSError) -> PretrainedError:
    return unusable(
        str(file),
        error.strerror or str(error),
        fix=f"check its owner and permissions: {shell.permissions(file)}",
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
    if _is_float_tag(value):
        return value
    kept = {_QUANTIZATION} if _can_dequantize(value.get(_QUANTIZATION)) else set()
    for key, (what, why, fix) in _REFUSED.items():
        if value.get(key) and key not in kept:
            raise PretrainedError(f"this model {what}: its config has the key {key}", why=why, fix=fix)
    return {
        key: _without_runtime_keys(item)
        for key, item in value.items()
        if key in kept or (key not in _RUNTIME_KEYS and key not in _REFUSED and not key.startswith("_"))
    }


def _can_dequantize(quantization: Any) -> bool:
    """Return whether ``training.models.checkpoint`` reads this format."""
    if not isinstance(quantization, dict):
        return False
    method, block = quantization.get("quant_method"), quantization.get("weight_block_size")
    is_fp8 = method == "fp8" and block in (None, [FP8_BLOCK, FP8_BLOCK])
    return method == "mxfp4" or is_fp8 or _is_readable_bitsandbytes(quantization)


def _is_readable_bitsandbytes(quantization: Any) -> bool:
    is_bitsandbytes = isinstance(quantization, dict) and quantization.get("quant_method") == "bitsandbytes"
    return is_bitsandbytes and quantization.get("load_in_4bit") is True


def _is_float_tag(value: dict[str, Any]) -> bool:
    return len(value) == 1 and value.get(FLOAT_TAG) in ("Infinity", "-Infinity", "NaN")


def _decoded_float(value: dict[str, Any]) -> Any:
    return float(value[FLOAT_TAG]) if _is_float_tag(value) else value
