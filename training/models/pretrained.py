"""Everything that a node needs to build a Hugging Face model, except the weights, serialized as one blob.

The blob holds the config, the tokenizer and the extra files (chat template, special tokens, generation
config). It also lists the weight files if the run transfers them individually. The run spec identifies the
blob by hash, so a joining node needs no local copy of the model.

The extra files are stored under a key of the config, if there are any.
Attachments (``training.models.attachments``) are in the blob only if the run spec sets ``model.attachments``.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
import torch
from msgspec import UNSET, Meta, UnsetType
from torch import Tensor, nn

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage
from gossamer.common.system import shell
from gossamer.common.system.files import exists
from gossamer.common.system.names import are_distinct, is_portable_name
from gossamer.training.models import huggingface
from gossamer.training.models.definition.attachments import check_attachments, read_attachments
from gossamer.training.models.definition.pretrained_config import (
    ASK_MEMBERS,
    CONFIG,
    COPY_AGAIN,
    PretrainedError,
    as_json,
    canonical_config,
    canonical_file,
    unreadable,
    unusable,
)
from gossamer.training.models.definition.towers import TRAINED_BY_DEFAULT
from gossamer.training.models.formats.base_weights import Shapes, shapes_of
from gossamer.training.models.forward.packed_inputs import take_packed_inputs
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.loading.adapter_folder import model_folder
from gossamer.training.spec.models import MODEL_FILES_BYTES_MAX, HuggingFaceSpec, LoraSpec, ModelSpec

TOKENIZER = "tokenizer.json"

GENERATION_CONFIG = "generation_config.json"
_TEMPLATE = "chat_template.jinja"
TOKENIZER_CONFIG = "tokenizer_config.json"

EXTRA_FILES = (
    "added_tokens.json",
    _TEMPLATE,
    GENERATION_CONFIG,
    "special_tokens_map.json",
    TOKENIZER_CONFIG,
)
"""Optional files that are kept from a model directory, because programs need them to chat with the model."""

PROCESSOR_TEMPLATE = "chat_template.json"
"""Some multimodal models have their chat template only in this file."""

TOOL_TEMPLATE = "additional_chat_templates/tool_use.jinja"
"""Some models have a second chat template, for conversations with tools."""

RESIZE = (
    "resize the model, in Python: model = AutoModelForCausalLM.from_pretrained(DIRECTORY); "
    "model.resize_token_embeddings(len(AutoTokenizer.from_pretrained(DIRECTORY))); model.save_pretrained(DIRECTORY)"
)

EXTRA_FILES_KEY = "gossamer"

TEXT_END = "gossamer_text_end_token"
"""A key of tokenizer_config.json: the token that ends a plain text instead of ``eos_token``."""

SEGMENT_BYTES = 64 << 20
"""Weight files are transferred in segments of this size, one blob each. The last may be shorter."""


class WeightsFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9][\w.-]*\.safetensors\Z", max_length=128)]
    size: Annotated[int, Meta(ge=8, le=1 << 46)]
    segments: tuple[Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")], ...] = msgspec.field(name="pieces")
    """The segments' root hashes in hex, in order."""

    def __post_init__(self) -> None:
        if len(self.segments) != -(-self.size // SEGMENT_BYTES):
            raise ValueError(f"{self.name} has {self.size:,} bytes in {len(self.segments):,} segments")


class TextTokens(NamedTuple):
    """The tokens around a plain text. None stands for those of the tokenizer."""

    start: str | None = None
    end: str | None = None


class _Files(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    config: str
    tokenizer: str
    weights: tuple[WeightsFile, ...] | UnsetType = UNSET
    attachments: dict[str, bytes] | UnsetType = UNSET


@dataclass(frozen=True, slots=True)
class Pretrained:
    """A model without its weights. ``config`` (in canonical form) and ``tokenizer`` are JSON text."""

    config: str
    tokenizer: str
    extra_files: Mapping[str, str] = field(default_factory=dict)
    weights: tuple[WeightsFile, ...] = ()
    """Empty if the weights are sent as a single blob (``training.models.base_weights``)."""
    attachments: Mapping[str, bytes] = field(default_factory=dict)

    @classmethod
    def read(cls, directory: Path, base: Path | None = None) -> Pretrained:
        """Read a saved model's files, except the weights. Raises PretrainedError.

        Adapters get the config of ``base``, by default the model that they name, and its tokenizer if they have none.
        """
        check_reachable(directory)
        if not directory.is_dir():
            raise PretrainedError(
                f"{directory} is not a directory",
                why="a Hugging Face model is a directory with its config, its tokenizer and its weights",
                fix="pass the directory that save_pretrained wrote: --base DIRECTORY",
            )
        base = base or model_folder(directory)
        directory = directory if (directory / TOKENIZER).is_file() else base
        texts = {
            CONFIG: _read_text(
                base / CONFIG,
                why="it describes the model's architecture",
                fix="pass the directory that save_pretrained wrote",
            ),
            TOKENIZER: _read_text(
                directory / TOKENIZER,
                why="all nodes must tokenize identically, and only this tokenizer format guarantees that",
                fix="write it: AutoTokenizer.from_pretrained(DIRECTORY).save_pretrained(DIRECTORY), in Python",
            ),
        }
        if (base / GENERATION_CONFIG).is_file():
            texts[GENERATION_CONFIG] = _read_optional(base / GENERATION_CONFIG)
        for name in (*EXTRA_FILES, PROCESSOR_TEMPLATE):
            if (directory / name).is_file():
                texts[name] = _read_optional(directory / name)
        pretrained = cls.of(texts, origin=f"{directory}")
        pretrained._check_size(directory, fix="choose a model with a smaller vocabulary")
        return pretrained

    def with_attachments(self, directory: Path) -> Pretrained:
        """Return a copy with the attachments and the template for tools in ``directory``. Raises PretrainedError."""
        extra, base = self.extra_files, model_folder(directory)
        directory = directory if (directory / TOKENIZER).is_file() else base
        if (directory / TOOL_TEMPLATE).is_file() and _TEMPLATE in extra:
            extra = _with_tool_template(extra, _read_optional(directory / TOOL_TEMPLATE))
        pretrained = replace(self, extra_files=extra, attachments=read_attachments(base))
        pretrained._check_size(directory, fix="remove model.attachments from the run spec")
        return pretrained

    def for_run(self, model: ModelSpec) -> Pretrained:
        """Return the files as the spec of a run changes them. Raises PretrainedError."""
        assert isinstance(model, HuggingFaceSpec)
        return self.with_text_tokens(TextTokens(model.text_start or None, model.text_end or None))

    def with_text_tokens(self, tokens: TextTokens) -> Pretrained:
        """Write ``tokens`` into the files, so that exports use them too. Raises PretrainedError."""
        result = self
        if tokens.start:
            tokenizer = _starting_with(self.tokenizer, tokens.start, self._id_of(tokens.start))
            result = replace(self, tokenizer=tokenizer).with_settings({"add_bos_token": None})
        if tokens.end:
            self._id_of(tokens.end)
            result = result.with_settings({TEXT_END: tokens.end})
        return result

    def with_settings(self, changes: Mapping[str, object]) -> Pretrained:
        """Change keys of tokenizer_config.json. None removes a key."""
        settings = json.loads(self.extra_files.get(TOKENIZER_CONFIG, "{}")) | dict(changes)
        kept = {key: value for key, value in settings.items() if value is not None or key not in changes}
        return replace(self, extra_files={**self.extra_files, TOKENIZER_CONFIG: as_json(kept)})

    def _id_of(self, token: str) -> int:
        number: int | None = self.open_tokenizer().token_to_id(token)
        if number is None:
            raise PretrainedError(
                f"the model has no token {token[:80]!r}",
                why="model.text_start and model.text_end each name one token",
                fix=f"spell it as in {TOKENIZER}, or remove that key from the run spec",
            )
        return number

    def _check_size(self, directory: Path, *, fix: str) -> None:
        if (size := len(self.to_bytes())) > MODEL_FILES_BYTES_MAX:
            raise PretrainedError(
                f"{CONFIG}, {TOKENIZER} and related files in {directory} have {size:,} bytes",
                why=f"they are sent to every node that joins; the limit is {MODEL_FILES_BYTES_MAX:,}",
                fix=fix,
            )

    @classmethod
    def of(cls, texts: Mapping[str, str], *, origin: str) -> Pretrained:
        """Build from file contents by name, ignoring unknown names. Raises PretrainedError."""
        config, embedded = _split_config(canonical_config(texts[CONFIG], f"{origin}/{CONFIG}"))
        extra = embedded | {name: texts[name] for name in EXTRA_FILES if name in texts}
        cleaned = {name: canonical_file(name, text, origin) for name, text in extra.items()}
        if PROCESSOR_TEMPLATE in texts and _takes_processor_template(config, cleaned):
            fields = json.loads(canonical_file(PROCESSOR_TEMPLATE, texts[PROCESSOR_TEMPLATE], origin))
            if isinstance(template := fields.get("chat_template"), str):
                cleaned[_TEMPLATE] = template
        return cls(config, texts[TOKENIZER], dict(sorted(cleaned.items())))

    def files(self) -> dict[str, bytes]:
        """Return the files, by name, that programs need in addition to the weights to load the model."""
        texts = {CONFIG: self.config, TOKENIZER: self.tokenizer, **self.extra_files}
        return {**self.attachments, **{name: text.encode() for name, text in texts.items()}}

    def weights_in(self, directory: Path) -> list[Path]:
        """Return the paths of the weight files in ``directory``. Raises PretrainedError if there are none."""
        if self.weights:
            return [model_folder(directory) / file.name for file in self.weights]
        return pretrained_weights.checkpoint_files(directory)

    @classmethod
    def from_bytes(cls, data: bytes) -> Pretrained:
        """Parse the untrusted output of ``to_bytes``. Raises PretrainedError."""
        origin = "this run's model files"
        try:
            files = cbor.decode(data, _Files, bytes_max=MODEL_FILES_BYTES_MAX)
        except MalformedMessage as error:
            raise unusable(origin, error.what, fix=ASK_MEMBERS) from error
        if canonical_config(files.config, "the config of this run") != files.config:
            raise unusable("the config of this run", "it is not in canonical form", fix=ASK_MEMBERS)
        config, extra = _split_config(files.config)
        for name, text in extra.items():
            if name not in EXTRA_FILES or canonical_file(name, text, origin) != text:
                reason = f"{name[:80]} is unexpected or not in canonical form"
                raise unusable(origin, reason, fix=ASK_MEMBERS)
        weights = () if files.weights is UNSET else files.weights
        if not are_distinct(file.name for file in weights):
            raise unusable(origin, "two of its files have the same name", fix=ASK_MEMBERS)
        if device := next((file.name for file in weights if not is_portable_name(file.name)), None):
            raise unusable(origin, f"{device} is the name of a device on Windows", fix=ASK_MEMBERS)
        attachments = {} if files.attachments is UNSET else files.attachments
        check_attachments(attachments, origin)
        return cls(config, files.tokenizer, extra, weights, attachments)

    def to_bytes(self) -> bytes:
        """Return the blob whose hash is in the run spec."""
        config = self.config
        if self.extra_files:
            config = as_json(json.loads(config) | {EXTRA_FILES_KEY: dict(self.extra_files)})
        attachments = dict(sorted(self.attachments.items())) or UNSET
        return cbor.encode(
            _Files(
                config=config,
                tokenizer=self.tokenizer,
                weights=self.weights or UNSET,
                attachments=attachments,
            )
        )

    def open_tokenizer(self) -> Any:
        fields = json.loads(self.config)
        text_fields = fields["text_config"] if isinstance(fields.get("text_config"), dict) else {}
        vocabulary = fields.get("vocab_size", text_fields.get("vocab_size"))
        return huggingface.open_tokenizer(self.tokenizer, vocabulary if isinstance(vocabulary, int) else None)

    def tokens_without_embeddings(self) -> list[str]:
        """Return the special tokens beyond the model's vocabulary, which ``open_tokenizer`` reads as plain text."""
        kept = {token.content for token in self.open_tokenizer().get_added_tokens_decoder().values()}
        added = json.loads(self.tokenizer).get("added_tokens", ())
        return [token["content"] for token in added if token["content"] not in kept]

    def trained_ids(self, lora: LoraSpec) -> list[int]:
        """Return the ids of ``train_rows``, then those of ``train_tokens``. Raises PretrainedError."""
        tokens = lora.train_tokens or ()
        ids = list(map(self.open_tokenizer().token_to_id, tokens)) if tokens else []
        if None in ids:
            raise PretrainedError(
                f"the model has no token {tokens[ids.index(None)][:80]!r}",
                why="model.lora.train_tokens lists tokens that are both in the tokenizer and in the embeddings",
                fix=[f"spell it as in {TOKENIZER}", f"or, if you added it, {RESIZE}"],
            )
        if repeated := set(ids) & set(lora.row_ids):
            raise PretrainedError(
                f"the token {tokens[ids.index(min(repeated))][:80]!r} is listed twice",
                why="model.lora.train_rows already has it",
                fix="remove it from model.lora.train_tokens",
            )
        return [*lora.row_ids, *ids]

    def shapes(self) -> Shapes:
        """Return the parameter shapes by name, listing tied parameters once. Raises PretrainedError."""
        return shapes_of(huggingface.skeleton_of(self.config))

    def check(self, *, parameters: int, context: int) -> None:
        """Raise PretrainedError unless the model matches ``parameters``, ``context`` and its tokenizer."""
        info = huggingface.inspect_config(self.config, context)
        if info.parameters != parameters:
            raise unusable(
                "the config of this run",
                f"it yields {info.parameters:,} parameters, but the run has {parameters:,}",
                fix="install the other members' version of transformers; they can see it with: gossamer doctor",
            )
        self.check_tokenizer(info.vocabulary)

    def check_tokenizer(self, vocabulary: int, *, is_new: bool = False) -> None:
        """Raise PretrainedError if the tokenizer is empty, or has ids outside a model ``vocabulary`` of this size."""
        tokenizer = self.open_tokenizer()
        ids = set(tokenizer.get_vocab().values())
        special = {number for number, token in tokenizer.get_added_tokens_decoder().items() if token.special}
        if len(ids - special) < 2:
            raise PretrainedError(
                "the tokenizer has no vocabulary, so it cannot encode any text",
                why=f"transformers writes such a {TOKENIZER} if the folder lacks the model's vocabulary files",
                fix="write it from the original, in Python: "
                'AutoTokenizer.from_pretrained("NAME ON THE HUB").save_pretrained(DIRECTORY)',
            )
        if (largest := max(ids)) >= vocabulary:
            raise PretrainedError(
                f"the tokenizer has token ids up to {largest:,}, but the model's vocabulary is {vocabulary:,}",
                why="the tokenizer must belong to the model",
                fix=self.resize_advice(is_new=True)
                if is_new
                else [
                    f"put the model's own {TOKENIZER} beside its {CONFIG}",
                    f"or, if you added tokens, {RESIZE}",
                ],
            )

    def resize_advice(self, *, is_new: bool) -> str:
        """Say how all tokens get an embedding. A new model has no weights to resize."""
        if not is_new:
            return RESIZE
        ids = huggingface.open_tokenizer(self.tokenizer, None).get_vocab().values()
        return f"set vocab_size to {max(ids) + 1} in {CONFIG}"

    def build_model(self) -> nn.Module:
        """Build the fp32 model with placeholder weights and no dropout. It takes ``PackedInputs``."""
        model: nn.Module = huggingface.build(self.config, torch.device("cpu")).eval()
        take_packed_inputs(model)
        return model

    def read_weights(self, directory: Path) -> dict[str, Tensor]:
        """Load the weights in ``directory`` as fp32, by name, listing tied ones once. Raises PretrainedError."""
        model = pretrained_weights.load(self.config, self.weights_in(directory), dtype=torch.float32)
        return {name: parameter.detach() for name, parameter in model.named_parameters()}


def _split_config(config: str) -> tuple[str, dict[str, str]]:
    fields = json.loads(config)
    extra = fields.pop(EXTRA_FILES_KEY, None)
    if extra is None:
        return config, {}
    if not isinstance(extra, dict) or not all(isinstance(text, str) for text in extra.values()):
        raise unusable(
            "the config", f"its key {EXTRA_FILES_KEY} is not a mapping of strings", fix=ASK_MEMBERS
        )
    return as_json(fields), extra


def _takes_processor_template(config: str, extra_files: Mapping[str, str]) -> bool:
    """Return whether the model is multimodal and has no other template. Existing runs must keep their ids."""
    fields = json.loads(config)
    settings = json.loads(extra_files.get(TOKENIZER_CONFIG, "{}"))
    has_template = _TEMPLATE in extra_files or settings.get("chat_template")
    return not has_template and "text_config" in fields and fields["model_type"] not in TRAINED_BY_DEFAULT


def _with_tool_template(extra_files: Mapping[str, str], template: str) -> dict[str, str]:
    """Store both templates as a list in the tokenizer's config, which transformers reads too."""
    files = dict(extra_files)
    named = [
        {"name": "default", "template": files.pop(_TEMPLATE)},
        {"name": "tool_use", "template": template},
    ]
    files[TOKENIZER_CONFIG] = as_json(
        json.loads(files.get(TOKENIZER_CONFIG, "{}")) | {"chat_template": named}
    )
    return files


def _read_optional(file: Path) -> str:
    return _read_text(file, why="it belongs to the model", fix="repair it, or remove it")


def _read_text(file: Path, *, why: str, fix: str) -> str:
    try:
        with file.open("rb") as opened:
            data = opened.read(MODEL_FILES_BYTES_MAX + 1)
        if len(data) > MODEL_FILES_BYTES_MAX:
            raise PretrainedError(
                f"{file} is longer than {MODEL_FILES_BYTES_MAX:,} bytes",
                why="it is sent to every node that joins",
                fix="choose a model with a smaller vocabulary",
            )
        return data.decode()
    except FileNotFoundError as error:
        raise PretrainedError(f"there is no {file.name} in {file.parent}", why=why, fix=fix) from error
    except OSError as error:
        raise unreadable(file, error) from error
    except ValueError as error:
        raise unusable(str(file), f"it is not text: {error}", fix=COPY_AGAIN) from error


def _starting_with(tokenizer: str, token: str, number: int) -> str:
    """Return a tokenizer that puts ``token``, and no other special token, before every text."""
    fields = json.loads(tokenizer)
    own = fields.get("post_processor") or {"processors": []}
    kept = [each for each in own.get("processors", [own]) if each["type"] == "ByteLevel"]
    start = {"SpecialToken": {"id": token, "type_id": 0}}
    first, second = ({"Sequence": {"id": name, "type_id": 0}} for name in "AB")
    template = {
        "type": "TemplateProcessing",
        "single": [start, first],
        "pair": [start, first, start, second],
        "special_tokens": {token: {"id": token, "ids": [number], "tokens": [token]}},
    }
    fields["post_processor"] = {"type": "Sequence", "processors": [*kept, template]} if kept else template
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))


def check_reachable(path: Path) -> None:
    """Raise PretrainedError if it is unknown what ``path`` is, which ``is_dir`` would take for a missing folder."""
    try:
        exists(path)
    except OSError as error:
        # In another user's working directory, the name of a model on the hub gives this error too.
        if not isinstance(error, PermissionError) or not (path.is_absolute() or os.access(".", os.X_OK)):
            return
        raise PretrainedError(
            f"cannot read {path}: {error.strerror}",
            why="it may be the folder of a model",
            fix=f"check the owner and permissions of the folders above it: {shell.permissions(path.parent)}",
        ) from error
