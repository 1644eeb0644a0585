"""The section ``model`` of a run spec, for each kind of model."""

from __future__ import annotations

import itertools
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

PARAMETERS_MAX = 1 << 28
"""The most parameters that are trained: in fp32 one gibibyte, so that every fragment fits into a shard."""

BASE_PARAMETERS_MAX = 1 << 40
"""Parameters of the largest model that adapters are trained for; its members' memory is the real limit."""

MODEL_FILES_BYTES_MAX = 64 << 20
"""The largest config and tokenizer of a Hugging Face model, together."""


class Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of all sections: immutable, every key known, every value bounded."""


def _check_size(parameters: int) -> None:
    if parameters > PARAMETERS_MAX:
        raise ValueError(f"{parameters:,} parameters are more than the {PARAMETERS_MAX:,} allowed")


class GptSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="gpt"):
    """A byte-level GPT (``training.models.gpt``), which learns from text."""

    vocab: Literal[256] = 256
    """Tokens are bytes."""
    layers: Annotated[int, Meta(ge=1, le=128)] = 6
    width: Annotated[int, Meta(ge=8, le=8192)] = 144
    heads: Annotated[int, Meta(ge=1, le=128)] = 4
    context: Annotated[int, Meta(ge=8, le=65536)] = 128
    """Bytes the model sees at once."""

    def __post_init__(self) -> None:
        if self.width % self.heads:
            raise ValueError(
                f"width must be a multiple of heads, and {self.width} is not one of {self.heads}"
            )
        _check_size(self.parameters)

    @property
    def parameters(self) -> int:
        """Parameters of the model, tied tensors counted once."""
        block = 12 * self.width**2 + 2 * self.width
        return self.layers * block + (self.vocab + self.context + 1) * self.width


class MlpSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="mlp"):
    """A multi-layer perceptron (``training.models.mlp``), which learns to tell the classes of labelled examples
    apart."""

    inputs: Annotated[int, Meta(ge=1, le=65536)]
    """Features of an example."""
    hidden: Annotated[tuple[Annotated[int, Meta(ge=1, le=8192)], ...], Meta(max_length=127)] = (100,)
    """Widths of the layers between features and classes."""
    classes: Annotated[int, Meta(ge=2, le=65536)]
    activation: Literal["relu", "tanh"] = "relu"

    def __post_init__(self) -> None:
        _check_size(self.parameters)

    @property
    def widths(self) -> tuple[int, ...]:
        """Of all layers, the inputs and the classes among them."""
        return (self.inputs, *self.hidden, self.classes)

    @property
    def layers(self) -> int:
        """Layers that have weights."""
        return len(self.hidden) + 1

    @property
    def parameters(self) -> int:
        """Weights and biases of the model."""
        return sum((fan_in + 1) * fan_out for fan_in, fan_out in itertools.pairwise(self.widths))


class LoraSpec(Section, frozen=True):
    """Low-rank adapters (Hu et al., arXiv 2106.09685): they are trained, merged and sent, the model stays as it is."""

    rank: Annotated[int, Meta(ge=1, le=1024)] = 16
    alpha: Annotated[float, Meta(gt=0, le=65536)] = 32.0
    """What an adapter adds is scaled by alpha / rank."""
    target_modules: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.,-]+\Z", max_length=1024)] = "all-linear"
    """Which layers get adapters, as the library peft names them: ``all-linear``, or names such as ``q_proj,v_proj``."""
    freeze_a: bool = False
    """Train B alone, whose averages are exact: the mean of A times the mean of B is not the mean of their products."""


class HuggingFaceSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="huggingface"):
    """A causal language model of the library transformers (``training.models.huggingface``), which learns from text.

    A file says which by ``name`` and ``revision``, or leaves both out, and ``--base DIRECTORY`` names a folder. The
    hashes that all members check it by are filled in by whoever starts the run.
    """

    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9][\w.-]*(/[\w.-]+)?\Z", max_length=128)] | UnsetType = (
        UNSET
    )
    """On the Hugging Face hub, such as ``distilbert/distilgpt2``."""
    revision: Annotated[str, Meta(pattern=r"^[0-9a-f]{40}\Z")] | UnsetType = UNSET
    """Commit of its repository there."""
    lora: LoraSpec | UnsetType = UNSET
    """Train adapters and not the model itself."""
    files: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """Root of the shard of its config and tokenizer, hex."""
    files_bytes: Annotated[int, Meta(ge=0, le=MODEL_FILES_BYTES_MAX)] = 0
    """Size of that shard."""
    parameters: Annotated[int, Meta(ge=0, le=BASE_PARAMETERS_MAX)] = 0
    """Parameters of the model, tied tensors counted once."""
    context: Annotated[int, Meta(ge=8, le=65536)] = 128
    """Tokens the model sees at once."""

    def __post_init__(self) -> None:
        if not bool(self.files) == bool(self.files_bytes) == bool(self.parameters):
            raise ValueError("files, files_bytes and parameters belong together: gossamer fills them in")
        if self.revision is not UNSET and self.name is UNSET:
            raise ValueError("revision is of the model that name names: set both, or neither")
        if self.lora is UNSET:
            _check_size(self.parameters)

    @property
    def layers(self) -> int:
        """Groups of tensors that fragments may be made of."""
        return 1


ModelSpec: TypeAlias = GptSpec | MlpSpec | HuggingFaceSpec
