"""The models and data sets of the table, and the tasks that train on them."""

import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Literal

import msgspec
import torch
import trio
from msgspec import UNSET
from torch import Tensor

from benchmarks.quality import package_questions, python_questions
from benchmarks.quality.trials import with_overrides
from benchmarks.quality.untrained_model import TINY, model_folder
from benchmarks.quality.worth.fast_decoder import use_fast_decoder
from benchmarks.quality.worth.reduced_task import ReducedTask
from gossamer.node.base.base import model_from_hub, spec_based_on
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.tasks import Task, TaskData, build_task, init_generator
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models import huggingface
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import (
    JsonlDataSpec,
    StdlibDataSpec,
    TextDataSpec,
    TrainSpec,
)

CPU = torch.device("cpu")
HELD_OUT_BYTES = 1 << 20
"""The held-out text that evaluations sample from. It is large so that the sample covers many documents."""
COUNTED_SEQUENCES = 4096
"""The training sequences in which token frequencies are counted."""

_DATA_SPECS: dict[str, type[StdlibDataSpec | TextDataSpec | JsonlDataSpec]] = {
    "stdlib": StdlibDataSpec,
    "text": TextDataSpec,
    "jsonl": JsonlDataSpec,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A model and a data set."""

    name: str
    title: str
    model: HuggingFaceSpec | GptSpec
    source: Literal["stdlib", "jsonl", "text"]
    """The standard library's code, conversations, or the files in ``text_folder``."""
    conversations: int = 0
    """If set, the data is this many of ``package_questions``, and ``train new`` writes the spec."""
    batch: int = 2
    steps: int = 0
    """The steps of each member, unless ``train new`` chooses them."""
    vocabulary: int = 2048
    """The number of tokens that a pretrained model predicts."""
    evaluated_bytes: int = 64 << 10
    text_folder: Callable[[], Path] | None = None
    corpus: Callable[[], Corpus] | None = None
    """What the built-in GPT reads instead of the standard library."""


def _pythia(*, lora: bool) -> HuggingFaceSpec:
    return HuggingFaceSpec(
        name="EleutherAI/pythia-14m",
        revision="cf967c0a9a04383db6f7b1108d86b2962634b4ac",
        lora=LoraSpec() if lora else UNSET,
        context=64,
    )


LONG = Workload(
    name="long",
    title="pythia-14m",
    model=_pythia(lora=True),
    source="jsonl",
    conversations=1000,
    batch=1,
    evaluated_bytes=HELD_OUT_BYTES,
)
SHORT = replace(LONG, name="short", title="pythia-14m, short", conversations=300)
CODE_14M = Workload(
    name="14m-code", title="pythia-14m, LoRA, code", model=_pythia(lora=True), source="stdlib", steps=200
)
FULL = replace(CODE_14M, name="full", title="pythia-14m, all weights, code", model=_pythia(lora=False))
SCRATCH = Workload(
    name="scratch",
    title="0.37M GPT from scratch, code",
    model=GptSpec(layers=3, width=96, heads=3, context=128),
    source="stdlib",
    steps=300,
)


def miniature(workload: Workload) -> Workload:
    """Return a tiny version of ``workload`` that needs no download, to validate stored results."""
    model: HuggingFaceSpec | GptSpec = GptSpec(layers=2, width=24, heads=3, context=16)
    if isinstance(workload.model, HuggingFaceSpec):
        model = HuggingFaceSpec(lora=workload.model.lora, context=TINY.context)
    return Workload(
        name="miniature",
        title="",
        model=model,
        source="jsonl" if isinstance(model, HuggingFaceSpec) else "stdlib",
        steps=24,
        vocabulary=TINY.vocabulary // 2,
        evaluated_bytes=2048,
    )


def miniature_spec(workload: Workload, spec: RunSpec) -> RunSpec:
    """Return the optimizer and the merge rules of ``spec`` for the workload's miniature."""
    tiny = miniature(workload)
    data = reading_spec(tiny, batch=1).data
    spec = sized(msgspec.structs.replace(spec, data=data), tiny, steps=tiny.steps, seed=1)
    return with_overrides(spec, [f"exchange.every_steps={min(spec.exchange.every_steps, tiny.steps // 4)}"])


def reading_spec(workload: Workload, *, batch: int) -> RunSpec:
    """Return a spec that suffices to read batches."""
    return RunSpec(
        name="worth",
        seed=1,
        init="shared",
        model=workload.model,
        data=_DATA_SPECS[workload.source](held_out_bytes=HELD_OUT_BYTES),
        train=TrainSpec(steps=1, batch=batch),
    )


def sized(spec: RunSpec, workload: Workload, *, steps: int, seed: int) -> RunSpec:
    """Return ``spec`` with the workload's model, batch size and held-out data."""
    sizes = [f"train.steps={steps}", f"train.batch={workload.batch}", f"data.held_out_bytes={HELD_OUT_BYTES}"]
    return with_overrides(msgspec.structs.replace(spec, model=workload.model, seed=seed), sizes)


class WorthTrainer(Trainer):
    """The production trainer, evaluated on a fixed sample of the held-out data."""

    evaluated_bytes: int

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        return super().evaluate(values, bytes_max=bytes_max or self.evaluated_bytes)


def trainer_of(workload: Workload, spec: RunSpec, task: Task, *, peer: str = "") -> WorthTrainer:
    # The run's id would give every spec another order of the data, and add noise to comparisons.
    run = b"%d" % spec.seed
    trainer = WorthTrainer(spec, task, run=run, peer=peer)
    trainer.evaluated_bytes = workload.evaluated_bytes
    return trainer


def task_of(workload: Workload, spec: RunSpec, *, seed: bytes, like: Workload | None = None) -> Task:
    """Build a task on all of the workload's data, with the vocabulary of ``like``. ``seed`` orders the batches."""
    data = data_of(workload)
    if isinstance(data, Corpus):
        return build_task(spec, data, part=None, seed=seed, generator=init_generator(spec, ""), device=CPU)
    task = _language_task(ReducedTask, workload, spec, seed, vocabulary=_frequent_tokens(like or workload))
    if workload.conversations and task.model.config.model_type == "gpt_neox":
        use_fast_decoder(task.model)
    return task


def data_of(workload: Workload) -> TaskData:
    if isinstance(workload.model, GptSpec):
        return (workload.corpus or _standard_library)()
    return DataLocation(data_path(workload), cache=Path(tempfile.gettempdir()) / "gossamer-worth-tokens")


def data_path(workload: Workload) -> Path | None:
    if workload.conversations:
        folder = package_questions.cached_folder(workload.conversations, base_folder(LONG) / "tokenizer.json")
        return package_questions.as_plain_text(folder)
    if workload.text_folder:
        return workload.text_folder()
    return python_questions.cached_file() if workload.source == "jsonl" else None


def base_folder(workload: Workload) -> Path:
    assert isinstance(workload.model, HuggingFaceSpec)
    return _base_of(workload.model)[2]


def parameters_of(workload: Workload) -> int:
    """Return the size of the model before it is reduced."""
    model = workload.model
    return model.parameters if isinstance(model, GptSpec) else _base_of(model)[0].parameters


@cache
def _standard_library() -> Corpus:
    return Corpus.load("stdlib", None)


@cache
def _frequent_tokens(workload: Workload) -> Tensor:
    spec = reading_spec(workload, batch=COUNTED_SEQUENCES)
    _, targets = _language_task(LanguageTask, workload, spec, b"").batch(0)
    counts = torch.bincount(targets[targets != IGNORE_INDEX], minlength=workload.vocabulary)
    return counts.argsort(descending=True, stable=True)[: workload.vocabulary]


def _language_task(
    kind: type[LanguageTask], workload: Workload, spec: RunSpec, seed: bytes, **options: Any
) -> LanguageTask:
    location = data_of(workload)
    assert isinstance(workload.model, HuggingFaceSpec)
    assert isinstance(location, DataLocation)
    model, pretrained, folder = _base_of(workload.model)
    spec = msgspec.structs.replace(spec, model=model)
    return kind(spec, pretrained, location, part=None, seed=seed, device=CPU, folder=folder, **options)


@cache
def _base_of(model: HuggingFaceSpec) -> tuple[HuggingFaceSpec, Pretrained, Path]:
    """Return ``model`` with its hashes, its files and their folder. A model without a name is the tiny one."""
    huggingface.libraries()  # Turns progress bars off.
    spec = RunSpec(name="worth", init="shared", model=model)
    folder = model_folder(TINY, 1) if model.name is UNSET else trio.run(model_from_hub, spec, model)[1]
    based = trio.run(spec_based_on, spec, folder).model
    assert isinstance(based, HuggingFaceSpec)
    return based, Pretrained.read(folder), folder
