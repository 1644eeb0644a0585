"""What the library transformers makes of a config: a model, or a sketch of one without weights.

Owns the only imports of transformers and tokenizers. Both are of the extra ``huggingface``, and imported when a run
asks for such a model and not before. What a config asks for is checked here on the device ``meta``, which holds no
weights, so before any are downloaded.

Never runs code that comes with a model: configs are JSON for architectures that transformers itself ships. Never asks
the network for anything: every call here is given a config and weights and no name that could be looked up. It sets no
variable that says so, because ``node.model.hub`` downloads by huggingface_hub in the same process.
"""

from __future__ import annotations

import importlib.util
import json
import math
from dataclasses import dataclass, field
from typing import Any

import torch
from msgspec import UNSET, UnsetType

from gossamer.common.errors import GossamerError
from gossamer.training.models import lora
from gossamer.training.models.extras import INSTALL
from gossamer.training.models.pretrained_config import PretrainedError, canonical_config, unusable
from gossamer.training.spec.models import LoraSpec

NEWER_LIBRARY = "pip install --upgrade transformers"
OTHER_MODEL = "choose another model"

LAYERS_MAX = 512
"""A config that asks for more is refused before anything is built."""


@dataclass(frozen=True, slots=True)
class Sketch:
    """What is known of a model by its config alone."""

    architecture: str
    """Its class in transformers."""
    parameters: int
    """Tied ones once."""
    layers: int
    width: int
    """Numbers that a layer hands to the next for each token."""
    vocabulary: int
    """Tokens that it knows."""
    positions: int | None
    """Tokens that it sees at once; None where nothing limits them."""
    _model: Any = field(repr=False, compare=False)
    """On the device ``meta``."""

    def trained(self, adapters: LoraSpec | UnsetType) -> int:
        """Parameters that are trained: all, or those of ``adapters``. Raises PretrainedError where none would fit."""
        return self.parameters if adapters is UNSET else lora.count_trained(self._model, adapters)


def look(config: str, context: int) -> Sketch:
    """What the text of a config.json makes, for a run that shows it ``context`` tokens at once.

    Raises PretrainedError for whatever cannot be trained here: no causal language model, code of its own, quantised, an
    architecture that is not known, too short a context.
    """
    model = build(canonical_config(config, "the config of this model"), torch.device("meta"))
    fields = model.config.get_text_config()
    positions = getattr(fields, "max_position_embeddings", None)
    if positions and context > positions:
        raise PretrainedError(
            f"this run's model sees {positions:,} tokens at once, and model.context is {context:,}",
            why="it has no places for more",
            fix=f"set model.context to at most {positions} in the run spec",
        )
    embeddings = model.get_input_embeddings()
    return Sketch(
        architecture=type(model).__name__,
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        layers=getattr(fields, "num_hidden_layers", 1),
        width=getattr(fields, "hidden_size", embeddings.embedding_dim),
        vocabulary=embeddings.num_embeddings,
        positions=positions or None,
        _model=model,
    )


def build(config: str, device: torch.device) -> Any:
    """The model of a config in canonical form with random fp32 weights, or on the device ``meta`` with none.

    Raises PretrainedError.
    """
    transformers = libraries()[0]
    fields = json.loads(config)
    named = ", ".join(map(str, fields.get("architectures") or ())) or fields["model_type"]
    if fields["model_type"] not in transformers.CONFIG_MAPPING:
        raise PretrainedError(
            f"transformers {transformers.__version__} knows no {fields['model_type']}",
            why="that is the architecture of this model, and code that comes with a model is never run",
            fix=f"{NEWER_LIBRARY}    or {OTHER_MODEL}",
        )
    try:
        made = transformers.CONFIG_MAPPING[fields["model_type"]].from_dict(fields)
        layers = getattr(made.get_text_config(), "num_hidden_layers", 0)
        if layers > LAYERS_MAX:
            raise unusable(
                "the config", f"it has {layers:,} layers, at most {LAYERS_MAX} are allowed", fix=OTHER_MODEL
            )
        if type(made) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
            raise _not_causal(named)
        with device:
            model = transformers.AutoModelForCausalLM.from_config(
                made, dtype=torch.float32, trust_remote_code=False
            )
    except GossamerError:
        raise
    except Exception as error:  # Whatever a config makes transformers stumble over.
        raise unusable("the config", first_line(error), fix=f"{NEWER_LIBRARY}    or {OTHER_MODEL}") from error
    if type(model).__name__ not in (fields.get("architectures") or ()):
        # Its weights may be those of, say, a classifier, or were never meant to look back only.
        raise _not_causal(named)
    parameters = {name for name, _ in model.named_parameters(remove_duplicate=False)}
    for name in sorted(model.state_dict().keys() - parameters):
        reason = f"it has a state besides its weights, {name}, which nobody would send"
        raise unusable("the model", reason, fix=OTHER_MODEL)
    return model


def four_bits(dtype: torch.dtype) -> Any:
    """How transformers holds a frozen model in 4 bits and computes in ``dtype``. Raises PretrainedError."""
    if importlib.util.find_spec("bitsandbytes") is None:
        raise PretrainedError(
            "this model is to be held in 4 bits, and the library for that is not installed",
            why="bitsandbytes is for NVIDIA GPUs, and no part of gossamer",
            fix="pip install bitsandbytes",
        )
    return libraries()[0].BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=dtype,
    )


def open_tokenizer(text: str, vocabulary: int | None) -> Any:
    """The tokenizer of a tokenizer.json, of the library tokenizers. Raises PretrainedError.

    Where the model knows so many tokens, special ones beyond them are taken for the text that they are: some models of
    text have a tokenizer that also serves one of images."""
    tokenizers = libraries()[1]
    try:
        tokenizer = tokenizers.Tokenizer.from_str(text)
        added = tokenizer.get_added_tokens_decoder().items()
        spare = {
            token.content for number, token in added if token.special and number >= (vocabulary or math.inf)
        }
        if spare:
            fields = json.loads(text)
            fields["added_tokens"] = [
                token for token in fields["added_tokens"] if token["content"] not in spare
            ]
            tokenizer = tokenizers.Tokenizer.from_str(json.dumps(fields))
    except Exception as error:  # The library raises nothing more precise.
        raise unusable("the tokenizer", str(error)) from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def libraries() -> tuple[Any, Any]:
    """Transformers and tokenizers. Raises PretrainedError where they are missing."""
    try:
        import tokenizers
        import transformers
    except ImportError as error:
        raise PretrainedError(
            "this run learns a Hugging Face model, and the libraries for that are not installed",
            why=f"they are an extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    transformers.utils.logging.set_verbosity_error()
    transformers.utils.logging.disable_progress_bar()
    return transformers, tokenizers


def first_line(error: Exception) -> str:
    """What an error of a library says, in one line."""
    return f"{type(error).__name__}: {error}".splitlines()[0]


def _not_causal(named: str) -> PretrainedError:
    return PretrainedError(
        f"this model is no causal language model: its config names {named}",
        why="what is trained here tells the next token from those before it",
        fix="name the directory of one, such as GPT2LMHeadModel or LlamaForCausalLM: --base DIRECTORY",
    )
