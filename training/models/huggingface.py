"""Builds and inspects Hugging Face models from their configs.

transformers and tokenizers belong to the ``huggingface`` extra and are imported lazily. Configs are validated
on the ``meta`` device, so a model can be rejected before its weights are downloaded.

Remote code is never run: only architectures that ship with transformers are accepted. Nothing here uses the
network, because every call passes a config and weights instead of a model name. The offline environment
variables are deliberately not set, because ``node.downloads.hub`` downloads with huggingface_hub in this process.
"""

import contextlib
import functools
import importlib
import inspect
import json
import math
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from msgspec import UNSET, UnsetType
from torch import nn

from gossamer.common.errors import GossamerError
from gossamer.common.imports import large_imports
from gossamer.training.models.adapters import lora
from gossamer.training.models.definition.config_faults import blame
from gossamer.training.models.definition.extras import INSTALL, upgrade_command
from gossamer.training.models.definition.hub_kernels import disable_hub_kernels
from gossamer.training.models.definition.pretrained_config import (
    CONFIG,
    TRAINABLE_CONTEXT,
    PretrainedError,
    canonical_config,
    faulty_config,
    model_fields,
    unusable,
)
from gossamer.training.models.definition.towers import TRAINED_BY_DEFAULT, is_multimodal
from gossamer.training.models.formats.table import FORMATS, BaseDtype, stored_format
from gossamer.training.spec.models import LoraSpec

NEWER_LIBRARY = ["update gossamer", f"or try a newer version: {upgrade_command('transformers')}"]
OTHER_MODEL = "choose another model"

LAYERS_MAX = 512
"""Configs with more layers are rejected before anything is built."""


@dataclass(frozen=True, slots=True)
class ModelInfo:
    architecture: str
    parameters: int
    """The parameter count, with tied tensors counted once."""
    layers: int
    width: int
    vocabulary: int
    positions: int | None
    """The maximum context length, or None if there is no limit."""
    trainable_positions: int | None
    """The limit for a run. It is higher if an export from scratch declares only the context that it has seen."""
    skeleton: Any = field(repr=False, compare=False)
    """See ``skeleton_of``."""

    def trained(self, adapters: LoraSpec | UnsetType, *, freeze_towers: bool = False) -> int:
        """Return the adapters' parameter count, or the model's without any. Raises PretrainedError for bad targets."""
        if adapters is UNSET:
            return self.parameters
        return lora.count_trained(self.skeleton, adapters, freeze_towers=freeze_towers)

    @property
    def trains_towers_by_default(self) -> bool:
        return is_multimodal(self.skeleton) and self.skeleton.config.model_type in TRAINED_BY_DEFAULT

    def check_one_byte(self, *, freeze_towers: bool) -> None:
        """Raise PretrainedError unless one-byte mode can train the model."""
        if buffers := persistent_buffers(self.skeleton):
            reason = f"it has state besides its weights ({min(buffers)})"
        elif is_multimodal(self.skeleton) and (freeze_towers or not self.trains_towers_by_default):
            reason = "it has frozen towers for images or audio"
        else:
            return
        raise PretrainedError(
            f"one-byte mode cannot train this {self.architecture}: {reason}",
            why="that mode changes all of a model's weights, and stores nothing else",
            fix=["remove the section [one_byte] from the run spec", f"or {OTHER_MODEL}"],
        )


def inspect_config(config: str, context: int) -> ModelInfo:
    """Inspect the text of a config.json for a run with ``context`` tokens per sequence.

    Raises PretrainedError if the model is not a causal language model, needs remote code, has an unknown
    architecture or quantization, or does not support that context length.
    """
    model = skeleton_of(canonical_config(config, "the config of this model"))
    if stored := stored_format(config):
        _check_quantized(model, stored.dtype)
    fields = model.config.get_text_config()
    positions = getattr(fields, "max_position_embeddings", None)
    trainable = getattr(fields, TRAINABLE_CONTEXT, None)
    limit = max(positions, trainable) if positions and isinstance(trainable, int) else positions
    if limit and context > limit:
        raise PretrainedError(
            f"this run's model supports at most {limit:,} tokens, but model.context is {context:,}",
            why="it has no position embeddings beyond that",
            fix=f"set model.context to at most {limit} in the run spec",
        )
    embeddings = model.get_input_embeddings()
    return ModelInfo(
        architecture=type(model).__name__,
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        layers=getattr(fields, "num_hidden_layers", 1),
        width=getattr(fields, "hidden_size", embeddings.embedding_dim),
        vocabulary=embeddings.num_embeddings,
        positions=positions or None,
        trainable_positions=limit or None,
        skeleton=model,
    )


def _check_quantized(model: Any, dtype: BaseDtype) -> None:
    """Raise PretrainedError unless a checkpoint of ``model`` in this format can be read here."""
    (kind := FORMATS[dtype]).require()
    if not all(isinstance(layer, nn.Linear) for _, layer in lora.linear_layers(model)):
        raise PretrainedError(
            f"checkpoints of {type(model).__name__} in {kind.label} are not supported",
            why="bitsandbytes stores the weights of its Conv1D layers transposed",
            fix=f"choose the unquantized model, and set base_precision = {kind.setting} in config.toml",
        )


@functools.lru_cache(maxsize=8)
def skeleton_of(config: str) -> Any:
    """Return the model on the ``meta`` device. All callers share it, and must not change it."""
    return build(config, torch.device("meta"))


def build(config: str, device: torch.device) -> Any:
    """Build the class that a canonical config names, with random fp32 weights or none on ``meta``.

    Raises PretrainedError.
    """
    transformers = libraries()[0]
    fields = model_fields(config)
    architectures = ", ".join(map(str, fields.get("architectures") or ())) or fields["model_type"]
    with large_imports():
        is_known = fields["model_type"] in transformers.CONFIG_MAPPING
    if not is_known:
        raise PretrainedError(
            f"transformers {transformers.__version__} does not support {fields['model_type']}",
            why=f"that is the model_type in its {CONFIG}, and code that comes with a model is never run",
            fix=[*NEWER_LIBRARY, f"or {OTHER_MODEL}"],
        )
    try:
        with large_imports():
            model_config = transformers.CONFIG_MAPPING[fields["model_type"]].from_dict(fields)
        layers = getattr(model_config.get_text_config(), "num_hidden_layers", 0)
        if layers > LAYERS_MAX:
            raise unusable(
                "the config", f"it has {layers:,} layers; the limit is {LAYERS_MAX}", fix=OTHER_MODEL
            )
        auto_class = _auto_class(model_config)
        if auto_class is None:  # The weights may belong to a classifier, or to a bidirectional model.
            raise _not_causal(architectures)
        with device:
            return auto_class.from_config(model_config, dtype=torch.float32, trust_remote_code=False)
    except GossamerError:
        raise
    except ImportError as error:
        raise _needs_library(architectures, error) from error
    except Exception as error:  # A bad config can make transformers raise anything.
        if fault := blame(fields, error):
            raise faulty_config(fault, f"or, if it was published like this, {NEWER_LIBRARY[0]}") from error
        raise unusable("the config", first_line(error), fix=[*NEWER_LIBRARY, f"or {OTHER_MODEL}"]) from error


@large_imports()
def _auto_class(config: Any) -> Any:
    """Return the auto class that builds the architecture named in ``config``, or None unless it continues text."""
    transformers = libraries()[0]

    def named_in(mapping: Any) -> Any:
        candidate = mapping.get(type(config), None)
        return candidate if getattr(candidate, "__name__", None) in (config.architectures or ()) else None

    if named_in(transformers.MODEL_FOR_CAUSAL_LM_MAPPING):
        return transformers.AutoModelForCausalLM
    multimodal = named_in(transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING)
    if multimodal is None or config.is_encoder_decoder or config.get_text_config() is config:
        return None
    images = inspect.signature(multimodal.forward).parameters.get("pixel_values")
    needs_images = images is not None and images.default is inspect.Parameter.empty
    return None if needs_images else transformers.AutoModelForImageTextToText


def causal_architectures(model_type: str) -> list[str]:
    """Return the ``architectures`` of a config for the causal language model of this type, if there is one."""
    libraries()
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES as NAMES

    return [NAMES[model_type]] if model_type in NAMES else []


def persistent_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the tensors that a checkpoint holds besides the parameters, such as the biases of MoE routers."""
    parameters = {name for name, _ in model.named_parameters(remove_duplicate=False)}
    return {name: tensor for name, tensor in model.state_dict().items() if name not in parameters}


def open_tokenizer(text: str, vocabulary: int | None) -> Any:
    """Load a tokenizer from the text of a tokenizer.json. Raises PretrainedError.

    Special tokens with ids beyond the model's ``vocabulary`` are removed, so they are tokenized as ordinary
    text. Some text models share their tokenizer with a multimodal model.
    """
    tokenizers = libraries()[1]
    try:
        tokenizer = tokenizers.Tokenizer.from_str(text)
        added = tokenizer.get_added_tokens_decoder().items()
        unknown = {
            token.content for number, token in added if token.special and number >= (vocabulary or math.inf)
        }
        if unknown:
            fields = json.loads(text)
            fields["added_tokens"] = [
                token for token in fields["added_tokens"] if token["content"] not in unknown
            ]
            tokenizer = tokenizers.Tokenizer.from_str(json.dumps(fields))
    except Exception as error:  # The library raises plain Exception.
        raise unusable("the tokenizer", str(error)) from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    for sampling in ("dropout", "alpha"):  # These would divide a text at random.
        if getattr(tokenizer.model, sampling, None):
            setattr(tokenizer.model, sampling, None)
    return tokenizer


def tokenizer_defaults(name: object, model_type: str) -> dict[str, Any]:
    """Return the special tokens and padding side of the tokenizer class ``name``, or else of the model type's."""
    from transformers.models.auto import tokenization_auto

    defaults: dict[str, Any] = {"model_input_names": ["input_ids", "attention_mask"]}
    name = name or tokenization_auto.TOKENIZER_MAPPING_NAMES.get(model_type)
    with contextlib.suppress(ImportError, AttributeError):  # The class is unknown, or needs another library.
        kind: Any = tokenization_auto.tokenizer_class_from_name(str(name).removesuffix("Fast"))
        defaults["padding_side"] = kind.padding_side
        for key, parameter in inspect.signature(kind.__init__).parameters.items():
            if key.endswith("_token") and isinstance(parameter.default, str):
                defaults[key] = parameter.default
    return defaults


def cached_folder(name: str, revision: str | None) -> Path | None:
    """Return the folder of a model in the Hugging Face cache, which may be incomplete, or None."""
    with contextlib.suppress(ValueError):
        config = libraries()[0].utils.hub.try_to_load_from_cache(name, CONFIG, revision=revision)
        return Path(config).parent if isinstance(config, str) else None
    return None


def libraries() -> tuple[Any, Any]:
    """Import and return transformers and tokenizers. Raises PretrainedError if they are missing."""
    disable_hub_kernels()
    try:
        with large_imports():
            import tokenizers
            import transformers
    except ImportError as error:
        raise PretrainedError(
            "this run trains a Hugging Face model, but the required libraries are not installed",
            why=f"they are an optional extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    logging = transformers.utils.logging
    if logging.get_verbosity() != logging.ERROR:  # Setting it visits every logger.
        logging.set_verbosity_error()
    logging.disable_progress_bar()
    return transformers, tokenizers


def weight_conversions(model: Any) -> tuple[Any, list[Any]]:
    """Return transformers' module for converting checkpoints, and the transforms that it applies to load ``model``."""
    from transformers import conversion_mapping, core_model_loading

    return core_model_loading, conversion_mapping.get_model_conversion_mapping(model)


def llama_layers() -> Any:
    """Return the module that defines Llama's layers, which many other architectures copy."""
    from transformers.models.llama import modeling_llama

    return modeling_llama


def rms_norm_class(family: str) -> Any:
    module = importlib.import_module(f"transformers.models.{family.lower()}.modeling_{family.lower()}")
    return getattr(module, f"{family}RMSNorm")


def attention_registries() -> tuple[Any, Any]:
    """Return the registries of the functions that build attention masks, and of those that compute attention."""
    from transformers import AttentionInterface, AttentionMaskInterface

    return AttentionMaskInterface(), AttentionInterface()


def masking_module() -> Any:
    from transformers import masking_utils

    return masking_utils


def first_line(error: Exception) -> str:
    return f"{type(error).__name__}: {str(error).strip()}".splitlines()[0]


def _needs_library(architectures: str, error: ImportError) -> PretrainedError:
    named = re.search(r"requires the ([\w-]+) library", str(error))
    library = named[1] if named else error.name
    return PretrainedError(
        f"{architectures} needs {library or 'a library'}, which is not installed",
        why=first_line(error),
        fix=[f"pip install {library}", f"or {OTHER_MODEL}"] if library else OTHER_MODEL,
    )


def _not_causal(architectures: str) -> PretrainedError:
    return PretrainedError(
        f"this model is not a causal language model: its config names {architectures}",
        why="gossamer trains models that predict the next token",
        fix="pass the directory of one, such as GPT2LMHeadModel or LlamaForCausalLM: --base DIRECTORY",
    )
