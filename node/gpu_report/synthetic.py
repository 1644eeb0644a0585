"""Runs with random weights and random text, which cost as much to train as real ones. Nothing is downloaded."""

import json
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace

from gossamer.common.system.files import write_text
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.models import huggingface
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.sized_model import Shape
from gossamer.training.models.untrained import save_with_random_weights
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.pretraining import Pretraining, pretraining_context
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec

DOCUMENTS, HELD_OUT_BYTES = 300, 8192
ACCUMULATE_MAX = 2
"""Further batches of a step would only repeat the same work."""


def pretraining_spec(shape: Shape) -> RunSpec:
    """Return what ``--from-scratch --size`` plans for GPUs, apart from the number of steps."""
    model = HuggingFaceSpec(from_scratch=True, context=pretraining_context(None, for_gpus=True))
    rules = Pretraining(parameters=shape.parameters, width=shape.width, for_gpus=True)
    return rules.applied_to(tuning_spec(model))


def tuning_spec(model: HuggingFaceSpec) -> RunSpec:
    return fine_tuning_run("synthetic", model=model, source="jsonl", parameters=1, accelerated=True)


def adapter_spec(context: int) -> RunSpec:
    return tuning_spec(HuggingFaceSpec(context=context, lora=LoraSpec()))


@dataclass(frozen=True, slots=True)
class SyntheticRun:
    spec: RunSpec
    pretrained: Pretrained
    folder: Path
    """Holds the data and the weights. Only runs of one model and one context may share it."""

    @classmethod
    def of(cls, spec: RunSpec, config: dict[str, Any], folder: Path) -> SyntheticRun:
        """``config`` is the model's config.json."""
        run = cls(spec, Pretrained(json.dumps(config), _tokenizer(config["vocab_size"])), folder)
        work = run.work
        # The task checks the parameter count, which a spec accepts only together with a hash of the files.
        model = replace(spec.model, files="0" * 64, files_bytes=1, parameters=work.parameters)
        spec = replace(spec, model=model, data=JsonlDataSpec(held_out_bytes=HELD_OUT_BYTES))
        if work.accumulate > ACCUMULATE_MAX:
            spec = replace(spec, train=replace(spec.train, accumulate=ACCUMULATE_MAX))
        write_text(run.data_file, _documents(work.context, work.vocabulary))
        return cls(spec, run.pretrained, folder)

    @property
    def work(self) -> Workload:
        work = workload_of(self.spec, self.pretrained.config)
        assert work is not None
        return work

    @property
    def data_file(self) -> Path:
        return self.folder / "documents.jsonl"

    def trainer(self, device: torch.device, plan: MemoryPlan) -> Trainer:
        """Every trainer starts from the same weights, and reads the same batches."""
        base = self.folder / "base"
        if not base.exists():
            save_with_random_weights(self.pretrained, base, seed=0)
        data = DataLocation(self.data_file, cache=self.folder / "tokens")
        return Trainer.build(
            self.spec, data, device=str(device), plan=plan, pretrained=self.pretrained, folder=base
        )


def _tokenizer(vocabulary: int) -> str:
    """Each number below ``vocabulary`` is a token."""
    tokenizers = huggingface.libraries()[1]
    words = tokenizers.models.WordLevel({str(number): number for number in range(vocabulary)}, "0")
    tokenizer = tokenizers.Tokenizer(words)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return str(tokenizer.to_str())


def _documents(context: int, vocabulary: int) -> str:
    """As in web text, the average document fills half of the context."""
    rng = random.Random(0)
    lengths = [8 + int(rng.expovariate(2 / context)) for _ in range(DOCUMENTS)]
    texts = (" ".join(map(str, rng.choices(range(vocabulary), k=length))) for length in lengths)
    return "".join(json.dumps({"text": text}) + "\n" for text in texts)
