"""Converts a folder of peft adapters into the LoRA settings and the initial weights of a run."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
import torch
from torch import Tensor

from gossamer.common.system import shell
from gossamer.training.layout import ParameterLayout
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora, token_deltas
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.formats.weight_files import WeightFile
from gossamer.training.models.loading.adapter_folder import ADAPTER_WEIGHTS, AdapterFolder
from gossamer.training.models.loading.embedding_rows import EmbeddingRows
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import TRAIN_TOKENS_MAX, HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.token_rows import pack_rows

NAMED_TOKENS_MAX = 32
"""More trained tokens of the ordinary vocabulary go into ``train_rows``."""

_VARIANTS = (
    "alora_invocation_tokens",
    "alpha_pattern",
    "layer_replication",
    "lora_bias",
    "modules_to_save",
    "rank_pattern",
    "target_parameters",
    "use_dora",
    "use_qalora",
)
"""Settings with which peft computes something other than plain LoRA."""

_PLAIN_INITS = (True, False, "gaussian", "eva", "orthogonal")
"""The others, such as PiSSA, also change the base model."""

_Ids = list[Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]]


class _Settings(msgspec.Struct, frozen=True):
    peft_type: str
    r: Annotated[int, msgspec.Meta(ge=1, le=1 << 31)] = 8
    lora_alpha: float = 8.0
    use_rslora: bool = False
    init_lora_weights: bool | str = True
    trainable_token_indices: _Ids | dict[str, _Ids] | None = None


class AdapterStart:
    """All methods raise PretrainedError. Only ``values`` needs the base model's weights."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._settings = self._plain_lora(AdapterFolder.read(folder).settings)
        if not (folder / ADAPTER_WEIGHTS).is_file():
            raise self._unsupported(f"there is no {ADAPTER_WEIGHTS}, and older formats can carry code")
        self._stored = WeightFile(folder / ADAPTER_WEIGHTS).tensors()
        self._pretrained = Pretrained.read(folder)

    def lora_spec(self) -> LoraSpec:
        """Return the ``[model.lora]`` section of a run that continues these adapters."""
        settings = self._settings
        layers = {
            key.partition(".lora_A.")[0].rpartition(".")[2] for key in self._stored if ".lora_A." in key
        }
        fields = {
            "rank": settings.r,
            "alpha": settings.lora_alpha * (math.sqrt(settings.r) if settings.use_rslora else 1),
            "target_modules": ",".join(sorted(layers)),
            "from_adapter": True,
        }
        try:
            section = msgspec.convert(fields | self._token_fields(), LoraSpec)
            model = self._skeleton(section, seed=0, freeze_towers=True)
        except msgspec.ValidationError as error:
            raise self._unsupported(str(error)) from error
        except PretrainedError as error:
            raise self._unsupported(error.what) from error
        if problem := self._mismatch(model):
            raise self._unsupported(problem)
        return section

    def values(self, spec: RunSpec) -> Tensor:
        """Return the run's flat initial weights. Layers and tokens that the folder lacks start as in any run."""
        assert isinstance(spec.model, HuggingFaceSpec)
        own, section = self.lora_spec(), spec.model.lora
        trained_ids = self._pretrained.trained_ids
        if not section or not set(trained_ids(own)) <= set(trained_ids(section)):
            raise self._other_spec("it has no [model.lora] section with their layers and tokens")
        model = self._skeleton(section, seed=spec.seed, freeze_towers=spec.model.freeze_towers)
        if problem := self._mismatch(model):
            raise self._other_spec(problem)
        layout = ParameterLayout.of(model, spec.exchange.fragments)
        values = torch.zeros(layout.total)
        for name, view in layout.views(values).items():
            if (stored := self._stored.get(lora.peft_key(name))) is None:
                if ".lora_A." in name:
                    view.copy_(lora.initial_a(spec.seed, name.partition(".lora_A.")[0], view.shape))
            elif name.endswith(token_deltas.SUFFIX):
                path, ids = name.removesuffix(token_deltas.SUFFIX), self._ids_of(name)
                base = EmbeddingRows(self._pretrained.config, self._pretrained.weights_in(self._folder))
                row_of = {each: row for row, each in enumerate(token_deltas.trained_rows(model)[path])}
                rows = [row_of[each] for each in ids]
                view[rows] = (stored[...].float() - base.read(path, ids)) / token_deltas.SCALE
            else:
                view.copy_(stored[...]).mul_(own.alpha / section.alpha if ".lora_B." in name else 1)
        return values

    def _plain_lora(self, fields: Mapping[str, Any]) -> _Settings:
        try:
            settings = msgspec.convert(fields, _Settings)
        except msgspec.ValidationError as error:
            raise self._unsupported(f"their config is invalid: {error}") from error
        if settings.peft_type != "LORA":
            raise self._unsupported(f"they are of the type {settings.peft_type[:80]!r}, not LoRA")
        if settings.init_lora_weights not in _PLAIN_INITS:
            raise self._unsupported("their init_lora_weights also changes the base model")
        for name in filter(fields.get, _VARIANTS):
            raise self._unsupported(f"they set {name}, and a run trains only plain LoRA")
        return settings

    def _token_fields(self) -> dict[str, object]:
        """Return the keys of ``[model.lora]`` for the trained tokens. Added ones are listed by name if they fit."""
        tokenizer = self._pretrained.open_tokenizer()
        ids = {each for ids in self._token_ids().values() for each in ids}
        rows = {
            each for each in ids - tokenizer.get_added_tokens_decoder().keys() if tokenizer.id_to_token(each)
        }
        if len(ids - rows if len(rows) > NAMED_TOKENS_MAX else ids) > TRAIN_TOKENS_MAX:
            rows = ids
        fields: dict[str, object] = {}
        if len(rows) > NAMED_TOKENS_MAX:
            fields["train_rows"] = pack_rows(rows)
            ids -= rows
        if ids:
            fields["train_tokens"] = list(map(tokenizer.id_to_token, sorted(ids)))
        return fields

    def _token_ids(self) -> dict[str, list[int]]:
        """Return the trained tokens by the end of their layer's path."""
        indices = self._settings.trainable_token_indices
        return indices if isinstance(indices, dict) else {"": indices or []}

    def _ids_of(self, name: str) -> Sequence[int]:
        return next(
            (ids for end, ids in self._token_ids().items() if name.endswith(end + token_deltas.SUFFIX)), ()
        )

    def _skeleton(self, section: LoraSpec, *, seed: int, freeze_towers: bool) -> Any:
        model = huggingface.build(self._pretrained.config, torch.device("meta"))
        lora.add_adapters(model, section, seed=seed, freeze_towers=freeze_towers)
        if ids := self._pretrained.trained_ids(section):
            token_deltas.add_deltas(model, ids)
        return model

    def _mismatch(self, model: Any) -> str:
        """Describe a stored tensor that has no place among the trained parameters of ``model``, if there is one."""
        shapes = {
            lora.peft_key(name): [len(self._ids_of(name) or each), each.shape[1]]
            for name, each in model.named_parameters()
            if each.requires_grad
        }
        for key, stored in self._stored.items():
            if key not in shapes:
                return f"the run would not train their tensor {key[:200]!r}"
            if stored.get_shape() != shapes[key]:
                return f"{key} has the shape {stored.get_shape()} instead of {shapes[key]}"
        return ""

    def _unsupported(self, why: str) -> PretrainedError:
        return PretrainedError(
            f"a run cannot start from the adapters in {self._folder}",
            why=why,
            fix=[
                "merge them into their base model, in Python: AutoPeftModelForCausalLM.from_pretrained(ADAPTERS)"
                '.merge_and_unload().save_pretrained("merged")',
                "then save the tokenizer there, and pass: --model merged",
            ],
        )

    def _other_spec(self, why: str) -> PretrainedError:
        return PretrainedError(
            f"the run spec does not match the adapters in {self._folder}",
            why=why,
            fix=f"write one that does: gossamer train new more.toml --model {shell.quote(str(self._folder))}",
        )
