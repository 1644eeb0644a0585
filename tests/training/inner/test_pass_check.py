"""The self-test of compilation and graphs refuses wrong passes, also in 8 bits, and accepts sound ones."""

import contextlib
from unittest import mock

import pytest
import torch

from gossamer.training.devices import graphs
from gossamer.training.models.adapters import random_adapters
from gossamer.training.models.forward import fused_layers, packed_attention
from gossamer.training.models.forward.packed_attention import Documents
from tests.devices import atomic_sums
from tests.devices.traced_graphs import traces as traces
from tests.training.streamed_runs import KINDS, make_run, with_layers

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


@pytest.fixture(scope="module")
def deep_model(tmp_path_factory):
    run = make_run(tmp_path_factory.mktemp("deep"), with_layers("Llama 3", num_hidden_layers=36))
    return run.trainer("cpu", **FORMS["8 bits"])


@pytest.fixture
def deep_trainer(deep_model, monkeypatch, traces):
    """A trace of so many layers is slow, so its graphs just repeat their work."""
    use_fixed_kernel(monkeypatch)
    atomic_sums.add_noise(monkeypatch)
    monkeypatch.setattr(graphs, "recorded", lambda work, *_: work)
    yield deep_model
    deep_model.graphs.turn_off()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("numbers", "factor"), [(range(35), 0.65), ([18], 0.0), ([18], -1.0)], ids=["small", "none", "reversed"]
)
def test_a_fault_in_some_layers_of_a_graph_is_refused(deep_trainer, monkeypatch, numbers, factor):
    layers = deep_trainer.task.model.model.layers
    gradients = [
        each.grad for number in numbers for each in layers[number].parameters() if each.requires_grad
    ]
    monkeypatch.setattr(
        graphs, "recorded", lambda work, *_: lambda: (work(), torch._foreach_mul_(gradients, factor))[0]
    )
    assert "differ" in deep_trainer.record(only_if_faster=False)


@pytest.mark.sweep(every=50)
@pytest.mark.parametrize("seed", range(50))
def test_the_sound_graphs_of_a_deep_model_are_accepted(deep_trainer, monkeypatch, seed):
    use_seed(monkeypatch, seed)
    assert deep_trainer.record(only_if_faster=False) is None


def use_seed(monkeypatch, seed):
    sample = random_adapters.sample
    monkeypatch.setattr(
        random_adapters, "sample", lambda *shape, seed, own=seed: sample(*shape, seed=seed + 99 * own)
    )
    torch.manual_seed(seed)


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
    use_seed(monkeypatch, seed)
    atomic_sums.add_noise(monkeypatch)
    use_fixed_kernel(monkeypatch)
    for name, form in FORMS.items():
        torch.manual_seed(seed)
        trainer = run.trainer("cpu", peer=str(seed), **form)
        assert trainer.record(only_if_faster=False) is None, name
        compile_with(monkeypatch, with_other_roundings if form else contextlib.nullcontext)
        assert trainer.compile(only_if_faster=False) is None, name
