"""A Hugging Face model but for its weights: what every node must have to build it, as one shard.

Owns the files of a model's directory that are read here, and the form in which they travel: config, tokenizer, what
lies beside them (chat template, special tokens, generation config), and the list of its files of weights where the run
names them one by one. A spec names the shard by its hash, so that whoever joins needs no directory.

In the shard, what lies beside is a key of the config, because nodes of gossamer 0.1.0 take a config and a tokenizer and
nothing else. A shard that such a node wrote has no such key, and ``without_beside`` gives its form.

Relies on: ``training.models.huggingface`` for what a config means.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
import torch
from msgspec import UNSET, Meta, UnsetType
from torch import Tensor, nn

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage
from gossamer.training.models import huggingface, pretrained_weights
from gossamer.training.models.base_weights import Shapes, shapes_of
from gossamer.training.models.packed_inputs import take_packed_inputs
from gossamer.training.models.pretrained_config import (
    ASK_MEMBERS,
    CONFIG,
    COPY_AGAIN,
    PretrainedError,
    as_json,
    canonical_config,
    unreadable,
    unusable,
)
from gossamer.training.spec.models import MODEL_FILES_BYTES_MAX

TOKENIZER = "tokenizer.json"

BESIDE = (
    "added_tokens.json",
    "chat_template.jinja",
    "generation_config.json",
    "special_tokens_map.json",
    "tokenizer_config.json",
)
"""What else is kept of a directory, where it is there: all that programs need to chat with the model."""

BESIDE_KEY = "gossamer"
"""Of the config in a shard."""

PIECE_BYTES = 64 << 20
"""Files of weights travel in shards of this size, the last one shorter."""

_ABOUT_THE_MACHINE = frozenset(
    {
        "auto_map",
        "name_or_path",
        "special_tokens_map_file",
        "tokenizer_file",
        "transformers_version",
        "_commit_hash",
        "_from_model_config",
        "_name_or_path",
    }
)
"""Keys of the files beside that name code, or places on somebody's machine."""


class WeightsFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A safetensors file of a model, and the shards that it is made of."""

    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9][\w.-]*\.safetensors\Z", max_length=128)]
    size: Annotated[int, Meta(ge=8, le=1 << 46)]
    pieces: tuple[Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")], ...]
    """Their roots, hex, in order."""

    def __post_init__(self) -> None:
        if len(self.pieces) != -(-self.size // PIECE_BYTES):
            raise ValueError(f"{self.name} has {self.size:,} bytes in {len(self.pieces):,} pieces")


class _Files(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The shard."""

    config: str
    tokenizer: str
    weights: tuple[WeightsFile, ...] | UnsetType = UNSET


@dataclass(frozen=True, slots=True)
class Pretrained:
    """What a model is, but for its weights: ``config`` and ``tokenizer`` are JSON, the config in canonical form."""

    config: str
    tokenizer: str
    beside: Mapping[str, str] = field(default_factory=dict)
    """Texts by file name, of those in ``BESIDE``."""
    weights: tuple[WeightsFile, ...] = ()
    """Empty where the weights travel as one shard (``training.models.base_weights``)."""

    # --- files ----------------------------------------------------------------------------------------------------

    @classmethod
    def read(cls, directory: Path) -> Pretrained:
        """That of a model that was saved to ``directory``, without its weights. Raises PretrainedError."""
        if not directory.is_dir():
            raise PretrainedError(
                f"{directory} is not a directory",
                why="a Hugging Face model is a directory with its config, its tokenizer and its weights",
                fix="name the directory that save_pretrained wrote: --base DIRECTORY",
            )
        texts = {
            CONFIG: _read_text(
                directory / CONFIG,
                why="it says what the model is",
                fix="name the directory that save_pretrained wrote",
            ),
            TOKENIZER: _read_text(
                directory / TOKENIZER,
                why="all nodes cut text into the same tokens, and only this form of a tokenizer is the same everywhere",
                fix="write it: AutoTokenizer.from_pretrained(DIRECTORY).save_pretrained(DIRECTORY), in Python",
            ),
        }
        for name in BESIDE:
            if (directory / name).is_file():
                texts[name] = _read_text(
                    directory / name, why="it belongs to the model", fix="repair it, or take it away"
                )
        found = cls.of(texts, origin=f"{directory}")
        if len(found.to_bytes()) > MODEL_FILES_BYTES_MAX:
            raise PretrainedError(
                f"{CONFIG}, {TOKENIZER} and what lies beside them in {directory} have {len(found.to_bytes()):,} bytes",
                why=f"they are sent to everybody who joins: at most {MODEL_FILES_BYTES_MAX:,}",
                fix="choose a model with a smaller vocabulary",
            )
        return found

    @classmethod
    def of(cls, texts: Mapping[str, str], *, origin: str) -> Pretrained:
        """That of the texts by file name, as they lie in a directory; other names are ignored. Raises
        PretrainedError."""
        config, packed = _unpacked(canonical_config(texts[CONFIG], f"{origin}/{CONFIG}"))
        beside = packed | {name: texts[name] for name in BESIDE if name in texts}
        cleaned = {name: _cleaned(name, text, origin) for name, text in sorted(beside.items())}
        return cls(config, texts[TOKENIZER], cleaned)

    def files(self) -> dict[str, bytes]:
        """By name, what programs want beside the weights to make a model of them."""
        texts = {CONFIG: self.config, TOKENIZER: self.tokenizer, **self.beside}
        return {name: text.encode() for name, text in texts.items()}

    def weights_in(self, directory: Path) -> list[Path]:
        """The files of its weights in ``directory``. Raises PretrainedError where there are none."""
        if self.weights:
            return [directory / file.name for file in self.weights]
        return pretrained_weights.checkpoint_files(directory)

    # --- the shard ------------------------------------------------------------------------------------------------

    @classmethod
    def from_bytes(cls, data: bytes) -> Pretrained:
        """What ``to_bytes`` gave, which may come from anyone. Raises PretrainedError."""
        origin = "what this run names as its model"
        try:
            files = cbor.decode(data, _Files, bytes_max=MODEL_FILES_BYTES_MAX)
        except MalformedMessage as error:
            raise unusable(origin, error.what, fix=ASK_MEMBERS) from error
        if canonical_config(files.config, "the config of this run") != files.config:
            raise unusable("the config of this run", "it is not in canonical form", fix=ASK_MEMBERS)
        config, beside = _unpacked(files.config)
        for name, text in beside.items():
            if name not in BESIDE or _cleaned(name, text, origin) != text:
                reason = f"{name[:80]} has no place there, or is not in canonical form"
                raise unusable(origin, reason, fix=ASK_MEMBERS)
        weights = () if files.weights is UNSET else files.weights
        if len({file.name for file in weights}) != len(weights):
            raise unusable(origin, "two of its files have one name", fix=ASK_MEMBERS)
        return cls(config, files.tokenizer, beside, weights)

    def to_bytes(self) -> bytes:
        """The shard that a spec names."""
        config = self.config
        if self.beside:
            config = as_json(json.loads(config) | {BESIDE_KEY: dict(self.beside)})
        return cbor.encode(_Files(config=config, tokenizer=self.tokenizer, weights=self.weights or UNSET))

    def without_beside(self) -> Pretrained:
        """Config and tokenizer alone, as gossamer 0.1.0 read a directory."""
        return replace(self, beside={})

    # --- the model ------------------------------------------------------------------------------------------------

    def open_tokenizer(self) -> Any:
        """The tokenizer, of the library tokenizers. Raises PretrainedError."""
        vocabulary = json.loads(self.config).get("vocab_size")
        return huggingface.open_tokenizer(self.tokenizer, vocabulary if isinstance(vocabulary, int) else None)

    def shapes(self) -> Shapes:
        """The shapes of its parameters by name, tied ones once. Raises PretrainedError."""
        return shapes_of(huggingface.build(self.config, torch.device("meta")))

    def check(self, *, parameters: int, context: int) -> None:
        """Raise PretrainedError unless this makes a model of so many ``parameters`` that sees ``context`` tokens at
        once and knows all that the tokenizer makes."""
        sketch = huggingface.look(self.config, context)
        if sketch.parameters != parameters:
            raise unusable(
                "the config of this run",
                f"it makes {sketch.parameters:,} parameters, the run has {parameters:,}",
                fix="take the version of transformers that the other members have; there: gossamer doctor",
            )
        self.check_tokenizer(sketch.vocabulary)

    def check_tokenizer(self, vocabulary: int) -> None:
        """Raise PretrainedError unless a model with such a ``vocabulary`` knows all that the tokenizer makes."""
        largest = max(self.open_tokenizer().get_vocab().values(), default=-1)
        if not 0 <= largest < vocabulary:
            raise PretrainedError(
                f"the tokenizer makes tokens up to number {largest:,}, the model knows {vocabulary:,}",
                why="the two must have been made for each other",
                fix=f"put the model's own {TOKENIZER} beside its {CONFIG}",
            )

    def build_model(self) -> nn.Module:
        """The model in fp32, without dropout, which takes a PackedInputs; what its weights are means nothing."""
        model: nn.Module = huggingface.build(self.config, torch.device("cpu")).eval()
        take_packed_inputs(model)
        return model

    def read_weights(self, directory: Path) -> dict[str, Tensor]:
        """The weights in ``directory`` by name, in fp32, tied ones once. Raises PretrainedError."""
        model = pretrained_weights.load(self.config, self.weights_in(directory), dtype=torch.float32)
        return {name: parameter.detach() for name, parameter in model.named_parameters()}


def _unpacked(config: str) -> tuple[str, dict[str, str]]:
    """A config in canonical form without what travelled in it, and that."""
    fields = json.loads(config)
    beside = fields.pop(BESIDE_KEY, None)
    if beside is None:
        return config, {}
    if not isinstance(beside, dict) or not all(isinstance(text, str) for text in beside.values()):
        raise unusable("the config", f"its key {BESIDE_KEY} is no table of texts", fix=ASK_MEMBERS)
    return as_json(fields), beside


def _cleaned(name: str, text: str, origin: str) -> str:
    """A file beside the config without what is about somebody's machine. Raises PretrainedError."""
    if not name.endswith(".json"):
        return text
    try:
        fields = json.loads(text)
        if not isinstance(fields, dict):
            raise ValueError("no table of keys")
    except (ValueError, RecursionError) as error:
        raise unusable(f"{origin}/{name}", f"it is not JSON: {error}", fix=COPY_AGAIN) from error
    return as_json({key: value for key, value in fields.items() if key not in _ABOUT_THE_MACHINE})


def _read_text(file: Path, *, why: str, fix: str) -> str:
    try:
        with file.open("rb") as opened:
            data = opened.read(MODEL_FILES_BYTES_MAX + 1)
        if len(data) > MODEL_FILES_BYTES_MAX:
            raise PretrainedError(
                f"{file} is longer than {MODEL_FILES_BYTES_MAX:,} bytes",
                why="it is sent to everybody who joins",
                fix="choose a model with a smaller vocabulary",
            )
        return data.decode()
    except FileNotFoundError as error:
        raise PretrainedError(f"there is no {file.name} in {file.parent}", why=why, fix=fix) from error
    except OSError as error:
        raise unreadable(file, error) from error
    except ValueError as error:
        raise unusable(str(file), f"it is not text: {error}", fix=COPY_AGAIN) from error
