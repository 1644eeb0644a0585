"""The ``[model]`` section of a run spec, with one class per kind of model. Docstrings here are user documentation."""

import itertools
from typing import Annotated, ClassVar, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from gossamer.training.spec.sizes import size_text
from gossamer.training.spec.tensor_table import unpack_table
from gossamer.training.spec.token_rows import unpack_rows

PARAMETERS_MAX = 1 << 31
"""Limit on trainable parameters: 8 GiB in fp32, so that the model and every fragment fit in one blob."""

SIZE_MIN, SIZE_MAX = 10_000, 2_100_000_000
"""The range of ``model.size``. Rounding its shape must not exceed ``PARAMETERS_MAX``."""

BASE_PARAMETERS_MAX = 1 << 40
"""Limit on the frozen base model under adapters. In practice the members' memory is the limit."""

MODEL_FILES_BYTES_MAX = 64 << 20
"""Limit on the combined size of a Hugging Face model's config and tokenizer files."""

RANK_MAX, ONE_BYTE_RANK_MAX = 1024, 64
TRAIN_TOKENS_MAX = 1024
COMPARED_MAX = 64


class Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of all spec sections. Sections are immutable, reject unknown keys and bound every value."""


def _check_size(parameters: int) -> None:
    if parameters > PARAMETERS_MAX:
        raise ValueError(f"the model has {parameters:,} parameters; the limit is {PARAMETERS_MAX:,}")


class GptSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="gpt"):
    """The built-in byte-level GPT, trained on text."""

    unit: ClassVar[str] = "byte"

    vocab: Literal[256] = 256
    """Vocabulary size. Always 256, because each token is one byte."""
    layers: Annotated[int, Meta(ge=1, le=128)] = 6
    """Number of transformer blocks. The model has about 12 x `layers` x `width`^2 parameters."""
    width: Annotated[int, Meta(ge=8, le=8192)] = 144
    """Hidden size (embedding dimension). Must be a multiple of `heads`."""
    heads: Annotated[int, Meta(ge=1, le=128)] = 4
    """Number of attention heads per block."""
    context: Annotated[int, Meta(ge=8, le=65536)] = 128
    """Sequence length, in bytes."""

    def __post_init__(self) -> None:
        if self.width % self.heads:
            raise ValueError(f"width ({self.width}) must be a multiple of heads ({self.heads})")
        _check_size(self.parameters)

    @property
    def parameters(self) -> int:
        block = 12 * self.width**2 + 2 * self.width
        return self.layers * block + (self.vocab + self.context + 1) * self.width


class MlpSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="mlp"):
    """The built-in multi-layer perceptron, a classifier for labelled examples. Requires `data.source = "npz"`."""

    unit: ClassVar[str] = "example"

    inputs: Annotated[int, Meta(ge=1, le=65536)]
    """Number of features per example."""
    hidden: Annotated[tuple[Annotated[int, Meta(ge=1, le=8192)], ...], Meta(max_length=127)] = (100,)
    """Width of each hidden layer. An empty list gives a linear classifier."""
    classes: Annotated[int, Meta(ge=2, le=65536)]
    """Number of classes. Labels start at 0."""
    activation: Literal["relu", "tanh"] = "relu"
    """Activation function of the hidden layers."""

    def __post_init__(self) -> None:
        _check_size(self.parameters)

    @property
    def widths(self) -> tuple[int, ...]:
        """The widths of all layers, including input and output."""
        return (self.inputs, *self.hidden, self.classes)

    @property
    def layers(self) -> int:
        return len(self.hidden) + 1

    @property
    def parameters(self) -> int:
        return sum((fan_in + 1) * fan_out for fan_in, fan_out in itertools.pairwise(self.widths))


class LoraSpec(Section, frozen=True):
    """Low-rank adapters (LoRA) on a frozen base model. Models above 2 billion parameters need them."""

    rank: Annotated[int, Meta(ge=1, le=RANK_MAX)] = 16
    """Rank of each adapter. Merge traffic grows in proportion to it."""
    alpha: Annotated[float, Meta(gt=0, le=65536)] = 32.0
    """Scaling numerator: an adapter's output is multiplied by `alpha` / `rank`."""
    target_modules: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.,-]+\Z", max_length=1024)] = "all-linear"
    """The layers that get adapters, named as in peft: `all-linear`, or a comma-separated list such as
    `q_proj,v_proj`. A name matches the end of a layer's path.
    """
    freeze_a: bool = False
    """Train only the B matrices, which roughly halves the traffic, but learns less."""
    train_tokens: Annotated[tuple[str, ...], Meta(max_length=TRAIN_TOKENS_MAX)] | UnsetType = UNSET
    """Tokens whose embeddings and rows of the output head are trained too, such as `["<|im_end|>"]`.
    The start and end tokens and those of the chat template are added when the run starts, if the base model never
    learned them. An empty list turns that off.
    """
    from_adapter: Literal[True] | UnsetType = UNSET
    """The run starts from the peft adapters that its founder passes as `--base DIRECTORY`. `train new` sets it."""
    train_rows: str | UnsetType = UNSET
    """A packed set of further tokens whose embeddings and rows of the output head are trained. For plain text, the
    plan fills in its most frequent tokens. Remove the key to keep them frozen.
    """

    def __post_init__(self) -> None:
        if self.train_tokens and len(set(self.train_tokens)) < len(self.train_tokens):
            raise ValueError("train_tokens lists a token twice")
        if self.train_rows is not UNSET:
            unpack_rows(self.train_rows)

    @property
    def row_ids(self) -> tuple[int, ...]:
        """The ids in ``train_rows``."""
        return unpack_rows(self.train_rows) if self.train_rows else ()

    @property
    def trains_embeddings(self) -> bool:
        return bool(self.train_tokens or self.train_rows)


type HubModelName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][\w.-]*(/[\w.-]+)?\Z", max_length=128)]
type TokenText = Annotated[str, Meta(min_length=1, max_length=128)]


class HuggingFaceSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="huggingface"):
    """A causal language model from Hugging Face transformers, trained on text or conversations.

    Select the model with `name` and `revision`, or omit both and pass a local directory with `--base
    DIRECTORY`.
    """

    unit: ClassVar[str] = "token"

    name: HubModelName | UnsetType = UNSET
    """The model's repository on the Hugging Face Hub, such as `distilbert/distilgpt2`."""
    revision: Annotated[str, Meta(pattern=r"^[0-9a-f]{40}\Z")] | UnsetType = UNSET
    """The commit of that repository. Requires `name`."""
    lora: LoraSpec | UnsetType = UNSET
    """Without this section, all of the model's weights are trained."""
    files: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """Hash of the model's config and tokenizer files. Filled in when the run starts; do not set it."""
    files_bytes: Annotated[int, Meta(ge=0, le=MODEL_FILES_BYTES_MAX)] = 0
    """Size of those files, in bytes. Filled in with `files`."""
    parameters: Annotated[int, Meta(ge=0, le=BASE_PARAMETERS_MAX)] = 0
    """The model's parameter count, with tied tensors counted once. Filled in with `files`."""
    context: Annotated[int, Meta(ge=8, le=65536)] = 128
    """Sequence length, in tokens. It cannot exceed the model's own limit."""
    towers: Literal["frozen"] | UnsetType = UNSET
    """Do not merge the vision and audio towers of a multimodal model. The plan sets it where that matters."""
    attachments: bool | UnsetType = UNSET
    """Send the model's license, `tokenizer.model`, processor configs and separate chat template for tools to all
    members. The plan sets it if the model has such files.
    """
    text_start: TokenText | UnsetType = UNSET
    """The token before every plain text, instead of what the tokenizer adds. The plan sets it if the model needs one
    that its tokenizer leaves out, such as Gemma's `<bos>`.
    """
    text_end: TokenText | UnsetType = UNSET
    """The token after every plain text, instead of the tokenizer's end token. For an instruct model, the plan sets
    the one of its pretraining, such as `<|endoftext|>`.
    """
    from_scratch: Literal[True] | UnsetType = UNSET
    """Take only the model's config and tokenizer. Each member draws the same random weights from `seed`.
    It selects the defaults for training from scratch.
    """
    size: Annotated[int, Meta(ge=SIZE_MIN, le=SIZE_MAX)] | UnsetType = UNSET
    """With `from_scratch`, keep only the model's tokenizer, and train a Qwen3 with about this many parameters."""
    config_from: HubModelName | UnsetType = UNSET
    """Replaces `name` when a run from scratch starts, because the Hub does not have its weights. Do not set it."""

    def __post_init__(self) -> None:
        if self.from_scratch and self.lora:
            raise ValueError("from_scratch trains all weights: remove the section [model.lora]")
        if self.size and not self.from_scratch:
            raise ValueError("size describes a new model: set from_scratch = true, or remove it")
        if self.config_from and not self.from_scratch:
            raise ValueError("config_from is filled in automatically: remove it")
        if not bool(self.files) == bool(self.files_bytes) == bool(self.parameters):
            raise ValueError("files, files_bytes and parameters are filled in automatically: remove them")
        if self.revision is not UNSET and self.name is UNSET:
            raise ValueError("revision requires name: set both or neither")
        if self.lora is UNSET:
            _check_size(self.parameters)

    @property
    def freeze_towers(self) -> bool:
        return self.towers is not UNSET

    @property
    def layers(self) -> int:
        """The number of layer groups available for fragments. A Hugging Face model is never split."""
        return 1


FROZEN_GROUPS_MAX = 64
UNCHECKED_GROUP = "0" * 16
"""Stands for a group of frozen parameters whose projection is unknown."""


class CustomSpec(Section, frozen=True, kw_only=True, tag_field="kind", tag="custom"):
    """Any PyTorch module, trained by each member's own program. `gossamer.Swarm` writes this section, so do not
    write it by hand.
    """

    unit: ClassVar[str] = "step"

    tensors: str
    """The names and shapes of the merged parameters and buffers, compressed."""
    parameters: Annotated[int, Meta(ge=1)]
    """The number of values in those tensors."""
    frozen: Annotated[
        tuple[Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")], ...], Meta(max_length=FROZEN_GROUPS_MAX)
    ] = ()
    """Projections of the frozen parameters, in groups, so that members can check that they have the same ones."""
    compared: (
        Annotated[
            tuple[Annotated[str, Meta(max_length=256, pattern=r"^[ -<>-~]*=[ -~]+\Z")], ...],
            Meta(max_length=COMPARED_MAX),
        ]
        | UnsetType
    ) = UNSET
    """Settings that must be equal on all members, such as the labels of the classes, each as `NAME=VALUE`."""

    def __post_init__(self) -> None:
        _check_size(self.parameters)
        if sum(entry.size for entry in unpack_table(self.tensors)) != self.parameters:
            raise ValueError("parameters does not match tensors")

    @property
    def layers(self) -> int:
        """The number of layer groups available for fragments. A user's model is never split."""
        return 1


type ModelSpec = GptSpec | MlpSpec | HuggingFaceSpec | CustomSpec
"""Each has a ``unit``, which is what its loss is averaged over."""


def describe_model(model: ModelSpec) -> str:
    """Name ``model`` for users."""
    if isinstance(model, HuggingFaceSpec):
        if model.size:
            return f"a {size_text(model.size)} model from scratch"
        method = " from scratch" if model.from_scratch else " with LoRA" if model.lora else ""
        return (model.name or model.config_from or "a local model") + method
    return {"custom": "a program's model", "gpt": "GPT", "mlp": "MLP"}[str(model.__struct_config__.tag)]
