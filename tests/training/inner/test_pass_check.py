"""The self-test of compilation and graphs refuses wrong passes, also in 8 bits, and accepts sound ones."""

import contextlib
from unittest import mock

import pytest
import torch

from gossamer.training.models.forward import fused_layers, packed_attention
from gossamer.training.models.forward.packed_attention import Documents
from tests.devices.traced_graphs import traces as traces
from tests.training.streamed_runs import KINDS, make_run

FORMS = {
    "fp32": {},
    "8 bits": {"base_dtype": "int8"},
    "8 bits in bf16": {"base_dtype": "int8", "autocast": "bf16"},
}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("checked"), KINDS["dense"])


def with_gradient_times(factor, values):
    return values.detach() + factor * (values - values.detach())


def changing_adapters(change):
    def adapter_of(layer, original=fused_layers._adapter_of):
        return change(*original(layer))

    return mock.patch.object(fused_layers, "_adapter_of", adapter_of)


def changing_attention(change):
    def through(kernel, tensors, documents, *rest, original=packed_attention._through):
        return original(kernel, *change(tensors, documents), *rest)

    return mock.patch.object(packed_attention, "_through", through)


def without_adapters_term():
    def with_update(layer, inputs_NI, reduced_NR, *rest, original=fused_layers._with_update):
        outputs = original(layer, inputs_NI, reduced_NR, *rest)
        return outputs - (outputs - layer.base_layer(inputs_NI)).detach()

    return mock.patch.object(fused_layers, "_with_update", with_update)


def with_stale_documents():
    first = []

    def change(tensors, documents):
        first.append(documents)
        return tensors, first[0]

    return lambda: changing_attention(change)


FAULTS = {
    "the gradient of A is reversed": lambda: changing_adapters(
        lambda a, b, scale: (with_gradient_times(-1, a), b, scale)
    ),
    "the adapter's term is missing": without_adapters_term,
    "the gradients of queries and keys are reversed": lambda: changing_attention(
        lambda qkv, documents: ([*(with_gradient_times(-1, each) for each in qkv[:2]), qkv[2]], documents)
    ),
    "all gradients are 35% too small": lambda: changing_adapters(
        lambda a, b, scale: (with_gradient_times(0.65, a), with_gradient_times(0.65, b), scale)
    ),
    "the documents are stale": None,
}


def compile_with(monkeypatch, fault):
    def compiled(function, **_):
        def call(*args, **kwargs):
            with fault():
                return function(*args, **kwargs)

        return call

    monkeypatch.setattr(torch, "compile", compiled)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_compiled_layers_is_refused(run, monkeypatch, fault, form):
    trainer = run.trainer("cpu", **FORMS[form])
    before = trainer.read()
    compile_with(monkeypatch, FAULTS[fault] or with_stale_documents())
    assert "differ" in trainer.compile(only_if_faster=False)
    assert not trainer.compilation.is_on
    assert torch.equal(trainer.read(), before)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_a_graph_is_refused_with_a_warning(run, monkeypatch, traces, log_entries, fault, form):
    trainer = run.trainer("cpu", **FORMS[form])
    use_fixed_kernel(monkeypatch)
    record, planted = trainer.graphs._record, FAULTS[fault] or on_a_copy_of_the_offsets

    def faulty_record(*arguments):
        with planted():
            return record(*arguments)

    monkeypatch.setattr(trainer.graphs, "_record", faulty_record)
    assert "differ" in trainer.record(only_if_faster=False)
    assert not trainer.graphs.is_on
    assert sum(each["log_level"] == "warning" for each in log_entries) == 1


def on_a_copy_of_the_offsets():
    def change(tensors, documents):
        with torch.utils._python_dispatch._disable_current_modes():
            return tensors, Documents(None, documents.offsets.clone(), documents.row_length, list, None)

    return changing_attention(change)


def use_fixed_kernel(monkeypatch):
    """Like FlashAttention, it reads only the offsets."""

    def kernel(query, key, value, documents, scale):
        tokens = torch.arange(len(query))
        numbers = (tokens[:, None] >= documents.offsets).sum(1)
        mask = (numbers[:, None] == numbers) & (tokens[:, None] >= tokens)
        return packed_attention._attend(query, key, value, attn_mask=mask, scale=scale, enable_gqa=True)

    monkeypatch.setattr(packed_attention, "FIXED_KERNELS", (kernel,))
    monkeypatch.setattr(packed_attention, "_compilable", {})
    monkeypatch.setattr(packed_attention, "checked_kernel", lambda *_: kernel)


@contextlib.contextmanager
def with_other_roundings():
    """A compiler keeps intermediate values in fp32, which moves each product's inputs by a rounding of bf16."""

    def forward(layer, inputs_NI, *rest, original=fused_layers._with_update):
        noise = 1 + 2.0**-9 * torch.randn(inputs_NI.shape)
        return original(layer, (inputs_NI * noise).to(inputs_NI.dtype), *rest[:1])

    with mock.patch.object(fused_layers, "_with_update", forward):
        yield


@pytest.mark.sweep(every=10)
@pytest.mark.parametrize("seed", range(50))
def test_sound_passes_are_accepted(run, monkeypatch, traces, seed):
    from gossamer.training.models.adapters import random_adapters

    sample = random_adapters.sample
    monkeypatch.setattr(
        random_adapters, "sample", lambda *shape, seed, own=seed: sample(*shape, seed=seed + 99 * own)
    )
    use_fixed_kernel(monkeypatch)
    for name, form in FORMS.items():
        torch.manual_seed(seed)
        trainer = run.trainer("cpu", peer=str(seed), **form)
        assert trainer.record(only_if_faster=False) is None, name
        compile_with(monkeypatch, with_other_roundings if form else contextlib.nullcontext)
        assert trainer.compile(only_if_faster=False) is None, name
