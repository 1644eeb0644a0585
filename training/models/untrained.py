"""Makes a model with random weights from the config and the tokenizer of another."""

import json
from dataclasses import replace
from pathlib import Path

import torch
from safetensors import SafetensorError

from gossamer.training.models import huggingface
from gossamer.training.models.definition.config_faults import invalid_size
from gossamer.training.models.definition.pretrained_config import (
    TRAINABLE_CONTEXT,
    TRAINED_CONTEXT,
    PretrainedError,
    as_json,
    canonical_config,
    faulty_config,
    without_quantization,
)
from gossamer.training.models.definition.towers import is_multimodal
from gossamer.training.models.portable_normal import PortableNormal
from gossamer.training.models.pretrained import Pretrained

SENTENCEPIECE = "tokenizer.model"
DENSE_MODEL = "choose a dense model for text, such as HuggingFaceTB/SmolLM2-360M"


def untrained_config(config: str) -> str:
    """Return the text of a config.json for new weights. Raises PretrainedError if those cannot be trained."""
    fields = without_quantization(json.loads(canonical_config(config, "the config of this model")))
    if not fields.get("architectures"):  # transformers adds this key only when it saves weights.
        fields["architectures"] = huggingface.causal_architectures(fields["model_type"])
    if fields.pop(TRAINED_CONTEXT, None) and TRAINABLE_CONTEXT in fields:
        fields["max_position_embeddings"] = fields.pop(TRAINABLE_CONTEXT)
    if fault := invalid_size(fields):
        raise faulty_config(fault)
    # The inherited padding id may lie beyond a new vocabulary.
    model = huggingface.skeleton_of(as_json(fields | {"pad_token_id": 0}))
    refusal = f"{type(model).__name__} cannot be trained from scratch"
    if any("expert" in name or "router" in name for name, _ in model.named_parameters()):
        raise PretrainedError(
            f"{refusal}: it is a mixture of experts",
            why="the trainer has no load-balancing loss, so a few experts would get all tokens",
            fix=DENSE_MODEL,
        )
    if is_multimodal(model):
        raise PretrainedError(
            f"{refusal}: it has towers for images or audio",
            why="text would leave them random",
            fix=DENSE_MODEL,
        )
    return as_json(fields)


def untrained(model: Pretrained) -> Pretrained:
    """Return ``model`` without what belongs to its weights, such as their license. Raises PretrainedError."""
    attachments = {name: data for name, data in model.attachments.items() if name == SENTENCEPIECE}
    return replace(model, config=untrained_config(model.config), attachments=attachments)


def save_with_random_weights(model: Pretrained, folder: Path, *, seed: int) -> None:
    """Write ``model`` in bf16, as transformers initializes it. Raises OSError."""
    with torch.random.fork_rng(devices=[]), PortableNormal(seed):
        torch.default_generator.manual_seed(seed)
        built = huggingface.build(model.config, torch.device("cpu"))
    try:
        built.bfloat16().save_pretrained(folder)
    except SafetensorError as error:
        raise OSError(str(error)) from error
    for name, data in model.files().items():
        (folder / name).write_bytes(data)
