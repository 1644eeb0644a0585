"""Traces the peak memory of the trainer's own step on fake tensors, which have shapes but no values.

Every tensor counts from its creation until it is freed, as it would on a device. What a kernel allocates internally,
and the rounding of an allocator, are not seen. The kernels and the autocast rules are those of the CPU.
"""

import contextlib
import json
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gossamer.training.devices import agreement
from gossamer.training.inner import batch_runner, execution
from gossamer.training.inner.execution import streaming_of
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora, token_deltas
from gossamer.training.models.definition.host_tables import lookup_tables
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.formats.table import FORMATS
from gossamer.training.models.forward import packed_attention
from gossamer.training.models.forward.output_head import OutputHead
from gossamer.training.models.forward.packed_inputs import PackedInputs, take_packed_inputs
from gossamer.training.models.streaming.layer_stream import LayerStream, placeholder
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

CPU = torch.device("cpu")
LAYERS_PATH = "model.layers"


class _MemoryCounter(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.current = self.peak = 0
        self._sizes: dict[int, int] = {}

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operator is torch.ops.aten._local_scalar_dense.default:
            return True  # No value affects the memory of a step, so any one will do.
        # In inference mode, composite operators arrive whole, which would hide their temporary tensors.
        if torch.is_inference_mode_enabled() and operator.namespace == "aten":
            with self:
                result = operator.decompose(*args, **(kwargs or {}))
            if result is not NotImplemented:
                return result
        result = operator(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if isinstance(tensor, Tensor) and tensor.device == CPU:
                self._add(tensor.untyped_storage())
        return result

    def _add(self, storage: torch.UntypedStorage) -> None:
        if id(storage) not in self._sizes:
            self._sizes[id(storage)] = storage.nbytes()
            self.current += storage.nbytes()
            self.peak = max(self.peak, self.current)
            weakref.finalize(storage, self._remove, id(storage))

    def _remove(self, key: int) -> None:
        self.current -= self._sizes.pop(key)


class _FakeReader:
    """Stands in for the checkpoint of a streamed model."""

    layers_path = LAYERS_PATH
    checkpoint = SimpleNamespace(files=[])

    def readable_parameters(self, module: nn.Module) -> list[nn.Parameter]:
        return [each for each in module.parameters() if not each.requires_grad]

    def read(self, parameters: Sequence[nn.Parameter], allocate: object = None) -> dict[nn.Parameter, Tensor]:
        return {each: torch.empty(each.shape, dtype=each.dtype) for each in parameters}

    def unpack(self, weights: dict[nn.Parameter, Tensor]) -> dict[nn.Parameter, Tensor]:
        return weights


class _ImmediateExecutor:
    """Prefetches at once, which takes the most memory. Fake tensors cannot be shared between threads."""

    def submit(self, call: Callable[..., Any], *arguments: object) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_result(call(*arguments))
        return future


def traced_peak(
    config: dict[str, Any], spec: RunSpec, plan: MemoryPlan, observer: TorchDispatchMode | None = None
) -> int:
    """Return the peak bytes on the device in a step and in the evaluation of a merge, with weights and optimizer.

    A streamed plan must stream from disk, because here the host and the device are one. ``observer`` sees the
    operators of the step.
    """
    assert isinstance(spec.model, HuggingFaceSpec)
    assert plan.stream_from != "ram"
    model = _meta_model(config, spec.model, plan)
    # With deltas, embeddings no longer count as plain lookups.
    tables = {table.weight for table in lookup_tables(model)}
    if spec.lora and spec.lora.row_ids:
        token_deltas.add_deltas(model, spec.lora.row_ids)
    take_packed_inputs(model)
    with _without_values(), FakeTensorMode(allow_non_fake_inputs=True), _MemoryCounter() as counter:
        _make_fake(model, plan, tables)
        tokens = torch.zeros(spec.train.batch, spec.model.context, dtype=torch.int64)
        task: Any = SimpleNamespace(
            model=model,
            batch=lambda _: (PackedInputs(tokens, tokens), tokens),
            batch_tokens=tokens.numel(),
            sequences=None,
            held_out=lambda _: [(PackedInputs(tokens[:1], tokens[:1]), tokens[:1])],
            held_out_bytes=1,
            device=torch.device("cpu"),
        )
        trainer = Trainer(spec, task, plan, run=b"", peer="")
        counter.peak = counter.current
        with observer or contextlib.nullcontext():
            trainer.run_slice(1)
        trainer.evaluate(torch.empty(trainer.layout.total))
    return counter.peak


def with_one_pass(spec: RunSpec, plan: MemoryPlan) -> RunSpec:
    """Shorten a step to the sequences that pass through the layers together. Its peak memory stays the same."""
    return replace(spec, train=replace(spec.train, batch=plan.pass_rows or plan.rows, accumulate=UNSET))


@contextlib.contextmanager
def _without_values() -> Iterator[None]:
    """Let all self-tests pass, and take each row for one document, which costs the most."""
    with (
        mock.patch.object(agreement, "disagreement", return_value=None),
        mock.patch.object(batch_runner, "check_streaming"),
        mock.patch.object(execution, "_with_targets", lambda targets, _: (None, targets)),
        mock.patch.object(packed_attention, "document_lengths", lambda rows: [rows.shape[1]] * len(rows)),
        mock.patch.object(
            packed_attention, "checked_kernel", return_value=packed_attention.attention_by_document
        ),
    ):
        yield


def _meta_model(config: dict[str, Any], spec: HuggingFaceSpec, plan: MemoryPlan) -> Any:
    model = huggingface.build(json.dumps(config), torch.device("meta")).eval()
    for parameter in model.parameters():
        parameter.data = parameter.data.to(torch.float32 if plan.base_dtype == "fp32" else torch.bfloat16)
    if plan.is_quantized:
        for path, layer in list(lora.linear_layers(model)):
            model.set_submodule(path, FrozenLinear.replacing(layer, FORMATS[plan.base_dtype]))
    if spec.lora is not UNSET:
        lora.add_adapters(model, spec.lora, seed=0)
    return model


def _make_fake(model: Any, plan: MemoryPlan, tables: set[Tensor]) -> None:
    """Give ``model`` fake tensors, and the results of the probes that need real values."""
    deferred = set(model.get_submodule(LAYERS_PATH).parameters() if plan.stream_from else ())
    deferred |= tables  # A GPU leaves frozen ones in host memory.

    def fake(like: Tensor) -> Tensor:
        if like in deferred and not like.requires_grad:
            return placeholder(like, CPU)
        return torch.empty(like.shape, dtype=like.dtype)

    fakes = {each: nn.Parameter(fake(each), each.requires_grad) for each in model.parameters()}
    for module in model.modules():
        module._parameters.update(
            {name: fakes[each] for name, each in module._parameters.items() if each is not None}
        )
        module._buffers.update(
            {name: fake(each) for name, each in module._buffers.items() if each is not None}
        )
    head = model.get_output_embeddings()
    model.forward.packs = True
    model.forward.isolates_documents = lambda: True
    model.forward.output_head = OutputHead(head, cap=getattr(model.config, "final_logit_softcapping", None))
    if plan.stream_from:
        reader: Any = _FakeReader()
        executor: Any = _ImmediateExecutor()
        model.layer_stream = LayerStream(model, reader, CPU)
        model.layer_stream.prefetcher._executor = executor
        model.layer_stream.load(streaming_of(plan))
