"""Tasks: a model together with its training batches and held-out data.

This is the only place that turns the model and data kinds of a run spec into objects. Every task is
classification (of the next byte, the next token or an example), so all share one loss and one accuracy. Tasks
hold no training state: a batch is a pure function of its number, or of the numbers of its sequences.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import torch
from blake3 import blake3
from torch import nn

from gossamer.common.errors import GossamerError
from gossamer.training.data.batches.corpus import Corpus, Symbols, TextBatches, held_out_windows
from gossamer.training.data.batches.labelled import Examples, LabelledBatches, LabelledData
from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.held_out_pin import with_pinned_held_out
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.shards.documents import is_sharded
from gossamer.training.data.sharing import Integers, Sequences
from gossamer.training.data.splits.overlap import NO_OVERLAP, Overlap
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.execution import streaming_of
from gossamer.training.inner.language_task import LanguageTask, first_rows, source_of
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.models.builtin.registry import builtin_model
from gossamer.training.models.formats.table import BaseDtype
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.layer_stream import Streaming
from gossamer.training.models.streaming.loading import FrozenBase
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NpzDataSpec
from gossamer.training.tokens.dataset import PackedSequences
from gossamer.training.tokens.member_tokens import TokenRequest
from gossamer.training.tokens.run_rules import with_run_rules

EVALUATION_TOKENS = 4096
"""Tokens per evaluation forward pass, to bound memory."""

EVALUATION_ACTIVATIONS = 1 << 22
"""Limit on the activations of an MLP's widest layer in one evaluation forward pass."""

type TaskData = Corpus | LabelledData | DataLocation


class TaskError(GossamerError):
    """The run's task does not support the requested operation."""


class Task(Protocol):
    @property
    def model(self) -> nn.Module:
        """The model, on ``device``. The batches are on the host."""

    device: torch.device
    unit: str
    """The unit of one target: ``byte``, ``token`` or ``example``."""
    batch_tokens: int
    """The largest number of targets in a batch."""
    summary: str
    """A one-line description of the training data. May be empty."""
    held_out_bytes: int
    held_out_digest: bytes
    """Equal on two nodes if they evaluate on the same data."""
    overlap: Overlap

    def batch(self, number: int) -> Batch:
        """Return batch ``number``. The same number always gives the same batch."""

    @property
    def sequences(self) -> Sequences | None:
        """The training data. None if it is sampled by class weights, and so has no epochs."""

    def batch_of(self, numbers: Integers) -> Batch:
        """Return a batch of the given sequences, as a reader of ``sequences`` numbers them."""

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        """Yield the held-out data in batches: all of it, or about ``bytes_max``."""


def data_digest(task: Task) -> bytes:
    return task.held_out_digest if task.sequences is None else task.sequences.digest()


def load_data(spec: RunSpec, location: DataLocation | Path | None) -> TaskData:
    """Load this node's data. A task with a tokenizer or with shards gets only the location. Raises DataError."""
    if not isinstance(location, DataLocation):
        location = DataLocation(location)
    location = with_run_rules(location, spec)
    if isinstance(spec.model, HuggingFaceSpec):
        return location
    if isinstance(spec.model, MlpSpec):
        return LabelledData.load(location.path, inputs=spec.model.inputs, classes=spec.model.classes)
    if (source := source_of(spec.data)) == "stdlib":
        return Corpus.load(source, location)
    if is_sharded(source, location):
        return location
    return Corpus.load(source, with_pinned_held_out(source, location))


def member_task(
    spec: RunSpec,
    data: TaskData,
    *,
    device: str,
    run: bytes,
    peer: str,
    part: tuple[int, int] | None = None,
    plan: MemoryPlan | None = None,
    pretrained: Pretrained | None = None,
    folder: Path | None = None,
) -> Task:
    """Build the task of ``peer`` in ``run``, which together decide its batches. Raises DeviceError or DataError.

    With ``part = (k, n)``, it has the k-th of n parts of the data. ``folder`` holds a Hugging Face model's weights,
    and also its other files unless ``pretrained`` has them.
    """
    if pretrained is None and folder is not None and isinstance(spec.model, HuggingFaceSpec):
        pretrained = Pretrained.read(folder).for_run(spec.model)
    return build_task(
        spec,
        data,
        part=part,
        seed=run + peer.encode(),
        generator=init_generator(spec, peer),
        device=resolve_device(device),
        pretrained=pretrained,
        folder=folder,
        base_dtype=plan.base_dtype if plan else "fp32",
        streaming=streaming_of(plan),
    )


def init_generator(spec: RunSpec, peer: str) -> torch.Generator:
    author = peer if spec.init == "per-peer" else ""
    seed = blake3(f"gossamer/init/{spec.seed}/{author}".encode()).digest(length=8)
    return torch.Generator().manual_seed(int.from_bytes(seed, "little") >> 1)


def build_task(
    spec: RunSpec,
    data: TaskData,
    *,
    part: tuple[int, int] | None,
    seed: bytes,
    generator: torch.Generator,
    device: torch.device,
    pretrained: Pretrained | None = None,
    folder: Path | None = None,
    base_dtype: BaseDtype = "fp32",
    streaming: Streaming | None = None,
) -> Task:
    """Build the task for ``part`` of ``data``. Raises DataError if there is too little data.

    ``seed`` determines the batches and ``generator`` the initial weights. A Hugging Face model is instead
    built from ``pretrained``, and its weights are loaded from ``folder`` or written later by the caller. With
    adapters, the frozen weights use ``base_dtype``, and their layers are streamed according to ``streaming``.
    """
    if isinstance(spec.model, HuggingFaceSpec):
        assert isinstance(data, DataLocation), "a model with a tokenizer reads its data itself"
        assert pretrained is not None, "a run of a Hugging Face model starts from its base"
        return LanguageTask(
            spec,
            pretrained,
            data,
            part=part,
            seed=seed,
            device=device,
            folder=folder,
            frozen=FrozenBase(base_dtype, streaming),
        )
    if isinstance(spec.model, GptSpec):
        if isinstance(data, DataLocation):
            return ShardedTextTask(
                spec, spec.model, TokenRequest.of(spec, data, part, seed), generator, device
            )
        assert isinstance(data, Corpus), "a GPT learns from text"
        return TextTask(spec, spec.model, data, part, seed, generator, device)
    assert isinstance(spec.model, MlpSpec)
    assert isinstance(data, LabelledData), "an MLP learns from labelled examples"
    return LabelledTask(spec, spec.model, data, part, seed, generator, device)


class _ByteTask:
    """The built-in GPT, without its data."""

    def __init__(
        self, spec: RunSpec, model: GptSpec, generator: torch.Generator, device: torch.device
    ) -> None:
        self.model = builtin_model(model, generator).to(device)
        self.unit = "byte"
        self.batch_tokens = spec.train.batch * model.context
        self.device = device
        self._context = model.context


class TextTask(_ByteTask):
    def __init__(
        self,
        spec: RunSpec,
        model: GptSpec,
        corpus: Corpus,
        part: tuple[int, int] | None,
        seed: bytes,
        generator: torch.Generator,
        device: torch.device,
    ) -> None:
        assert not isinstance(spec.data, NpzDataSpec)
        corpus = corpus.limit_held_out(spec.data.held_out_bytes)
        super().__init__(spec, model, generator, device)
        self.summary = corpus.summary
        self.overlap = corpus.overlap
        self.held_out_bytes = len(corpus.held_out)
        self.held_out_digest = corpus.held_out_digest
        self._batches = TextBatches(
            corpus.part(part), seed=seed, batch=spec.train.batch, context=model.context
        )
        self._held_out = held_out_windows(corpus.held_out, model.context)

    def batch(self, number: int) -> Batch:
        return self._shifted(self._batches.at(number))

    @property
    def sequences(self) -> Sequences:
        return self._batches

    def batch_of(self, numbers: Integers) -> Batch:
        return self._shifted(self._batches.select(numbers))

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        windows, rows = self._held_out, max(1, EVALUATION_TOKENS // self._context)
        if bytes_max is not None:
            windows = windows[: max(1, bytes_max // self._context)]
        for start in range(0, len(windows), rows):
            yield self._shifted(windows[start : start + rows].copy())

    def _shifted(self, windows: Symbols) -> Batch:
        window_BT = torch.from_numpy(windows).long()
        return window_BT[:, :-1], window_BT[:, 1:]


class ShardedTextTask(_ByteTask):
    """Text that is too large to hold in memory. Its documents are packed into sequences."""

    def __init__(
        self,
        spec: RunSpec,
        model: GptSpec,
        request: TokenRequest,
        generator: torch.Generator,
        device: torch.device,
    ) -> None:
        super().__init__(spec, model, generator, device)
        source = source_of(spec.data)
        assert source != "stdlib"
        tokens = request.open_shards(source, None)
        self.sequences, self.summary, self._held_out = tokens.sequences, tokens.summary, tokens.held_out
        self.overlap = tokens.held_out.overlap
        self.held_out_bytes = tokens.held_out.held_out_bytes
        self.held_out_digest = tokens.held_out.held_out_digest

    def batch(self, number: int) -> Batch:
        return self._tensors(self.sequences.at(number))

    def batch_of(self, numbers: Integers) -> Batch:
        return self._tensors(self.sequences.select(numbers))

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        batches = self._held_out.held_out(
            context=self._context, rows=max(1, EVALUATION_TOKENS // self._context)
        )
        if bytes_max is not None and bytes_max < self.held_out_bytes:
            batches = first_rows(list(batches), bytes_max / self.held_out_bytes)
        return map(self._tensors, batches)

    def _tensors(self, packed: PackedSequences) -> Batch:
        return torch.from_numpy(packed.tokens).long(), torch.from_numpy(packed.targets)


class LabelledTask:
    def __init__(
        self,
        spec: RunSpec,
        model: MlpSpec,
        data: LabelledData,
        part: tuple[int, int] | None,
        seed: bytes,
        generator: torch.Generator,
        device: torch.device,
    ) -> None:
        assert isinstance(spec.data, NpzDataSpec)
        data = data.limit_held_out(spec.data.held_out_examples)
        self.model = builtin_model(model, generator).to(device)
        self.unit = "example"
        self.batch_tokens = spec.train.batch
        self.summary = data.summary
        self.overlap = NO_OVERLAP
        self.held_out_bytes = len(data.held_out) * data.held_out.example_bytes
        self.held_out_digest = data.held_out_digest
        self.device = device
        self._batches = LabelledBatches(
            data.part(part), seed=seed, batch=spec.train.batch, preference=data.preference
        )
        self.sequences = self._batches if data.preference is None else None
        self._held_out = data.held_out
        self._rows = EVALUATION_ACTIVATIONS // max(model.widths)

    def batch(self, number: int) -> Batch:
        return self._tensors(self._batches.at(number))

    def batch_of(self, numbers: Integers) -> Batch:
        return self._tensors(self._batches.select(numbers))

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        count = len(self._held_out)
        if bytes_max is not None:
            count = min(count, max(1, bytes_max // self._held_out.example_bytes))
        for start in range(0, count, self._rows):
            yield self._tensors(self._held_out.take(slice(start, min(count, start + self._rows))))

    def _tensors(self, examples: Examples) -> Batch:
        return torch.from_numpy(examples.x), torch.from_numpy(examples.y)
