"""A model and a language, the specs that each plan gives them, and the production trainer for those."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import torch
import trio
from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.quality.language.cut_model import write_cut_model
from benchmarks.quality.language.texts import FOLDER, GENERAL, corpus, file_of
from benchmarks.quality.worth.fast_decoder import use_fast_decoder
from gossamer.node.base.base import spec_based_on
from gossamer.node.planning.length import with_warmup_for
from gossamer.node.planning.pretraining import adapter_pretraining
from gossamer.node.planning.teaching.token_counts import TokenCounts
from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models import huggingface
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.pretraining import Pretraining
from gossamer.training.spec.run_spec import RunSpec

KEPT_TOKENS = 2048
"""Of the new language, and as many of English."""
EVALUATED_TOKENS = 1024
"""In one batch."""


class HeldOutTask(LanguageTask):
    """Evaluates on the held-out text of ``language``, whatever it trains on, or else on the run's own."""

    language: str | None = None

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        if self.language is None:
            yield from super().held_out(bytes_max)
            return
        context = self.spec.context
        ids = torch.tensor(self._tokenizer.encode("".join(corpus(self.language).held_out)).ids)
        windows = ids.unfold(0, context + 1, context)
        for rows in windows.split(EVALUATED_TOKENS // context):
            yield PackedInputs(rows[:, :-1]), rows[:, 1:]


@dataclass(frozen=True, slots=True)
class Job:
    model: str
    language: str
    tokens: int
    context: int = 256

    @property
    def folder(self) -> Path:
        return _cut_folder(self.model, self.language)

    @property
    def info(self) -> huggingface.ModelInfo:
        return huggingface.inspect_config(Pretrained.read(self.folder).config, self.context)

    def fine_tune(self, rank: int) -> RunSpec:
        """Return the plan that conversations get."""
        return self.with_length(self._draft(defaults.adapters_of_rank(rank)))

    def adapters(self, rank: int) -> RunSpec:
        rules = adapter_pretraining(self.info, _counts(self.model, self.language), for_gpus=False, rank=rank)
        return self.with_length(rules.sized(self._draft(LoraSpec()), self.tokens))

    def full(self) -> RunSpec:
        rules = Pretraining(parameters=self.info.parameters, width=self.info.width, for_gpus=False)
        return self.with_length(rules.sized(self._draft(None), self.tokens))

    def with_length(self, spec: RunSpec) -> RunSpec:
        return with_warmup_for(spec, self.tokens // spec.step_tokens)

    def _draft(self, lora: LoraSpec | None) -> RunSpec:
        model = replace(_pinned(self.folder), lora=lora or UNSET, context=self.context)
        spec = defaults.fine_tuning_run(
            "language", model=model, source="jsonl", parameters=1, accelerated=False
        )
        return replace(spec, data=replace(spec.data, held_out_share=0.0))

    def task(self, spec: RunSpec, general_share: float = 0.0) -> HeldOutTask:
        task = self.task_on(spec, self._documents(general_share))
        task.language = self.language
        return task

    def task_on(self, spec: RunSpec, documents: Sequence[str]) -> HeldOutTask:
        data = DataLocation(file_of(documents), cache=FOLDER / "tokens")
        task = HeldOutTask(
            spec,
            Pretrained.read(self.folder),
            data,
            part=None,
            seed=b"%d" % spec.seed,
            device=torch.device("cpu"),
            folder=self.folder,
        )
        model: Any = task.model
        if model.config.model_type == "gpt_neox":
            use_fast_decoder(model)
        return task

    def trainer(self, spec: RunSpec, general_share: float = 0.0) -> Trainer:
        return Trainer(spec, self.task(spec, general_share), run=b"%d" % spec.seed, peer="")

    def _documents(self, general_share: float) -> Sequence[str]:
        """Add English documents until they have ``general_share`` of the tokens."""
        documents = list(corpus(self.language).train)
        tokenizer = Pretrained.read(self.folder).open_tokenizer()
        missing = _counts(self.model, self.language).by_id.total() * general_share / (1 - general_share)
        for document in corpus(GENERAL).train:
            if missing <= 0:
                break
            documents.append(document)
            missing -= len(tokenizer.encode(document).ids)
        random.Random(0).shuffle(documents)
        return documents


@cache
def _cut_folder(model: str, language: str) -> Path:
    huggingface.libraries()  # Turns progress bars off.
    folder = FOLDER / f"{Path(model).name}-{language}"
    if not (folder / "model.safetensors").exists():
        write_cut_model(model, [corpus(language).train, corpus(GENERAL).train], KEPT_TOKENS, folder)
    return folder


@cache
def _counts(model: str, language: str) -> TokenCounts:
    return TokenCounts.of(
        corpus(language).train, Pretrained.read(_cut_folder(model, language)).open_tokenizer()
    )


@cache
def _pinned(folder: Path) -> HuggingFaceSpec:
    spec = RunSpec(name="language", init="shared", model=HuggingFaceSpec(context=8))
    model = trio.run(spec_based_on, spec, folder).model
    assert isinstance(model, HuggingFaceSpec)
    return model
