"""What every quantized format of frozen layers must do, and what is particular to 8 bits."""

import json
import math

import pytest
import torch
import transformers

from benchmarks.memory.models import MODELS, spec_of
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices.agreement import sample
from gossamer.training.devices.selection import DeviceError
from gossamer.training.models.formats import format_check
from gossamer.training.models.formats.eight_bit import EightBitFormat
from gossamer.training.models.formats.table import FORMATS, dtype_of, setting_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import FrozenBase, load_frozen
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from tests.devices.runs import relative_error
from tests.training.inner.cards import card
from tests.training.streamed_runs import KINDS, gradient_of, run_on
from tests.training.tiny_models import save_model

CPU = torch.device("cpu")
TOKENS = torch.arange(10, 26)[None]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    KINDS["dense"].save(folder)
    return folder


@pytest.fixture(params=FORMATS)
def name(request):
    format_check.works_on.cache_clear()
    yield request.param
    format_check.works_on.cache_clear()


def load(folder, name):
    pretrained = Pretrained.read(folder)
    return load_frozen(pretrained.config, pretrained.weights_in(folder), FrozenBase(name), CPU)


def test_the_setting_selects_the_format(name):
    assert dtype_of(NodeConfig(base_precision=setting_of(name)).base_precision) == FORMATS[name].name == name


def test_the_size_is_that_of_the_parts(name):
    parts = FORMATS[name]((4096, 4096)).parts().values()
    assert sum(each.nbytes for each in parts) / 4096**2 == pytest.approx(
        FORMATS[name].bytes_per_value, rel=2e-3
    )


def missing(*_, **__):
    raise RuntimeError("no kernel image is available")


def with_wrong_gradient(self, inputs, parts, update, *, transposed, real):
    return real(self, inputs, parts, update, transposed=transposed) * (1.1 if transposed else 1)


def without_update(self, inputs, parts, update, *, transposed, real):
    return real(self, inputs, parts, None, transposed=transposed)


@pytest.mark.parametrize("fault", [missing, with_wrong_gradient, without_update])
def test_a_faulty_product_leads_to_another_form_with_a_warning(name, fault, base, monkeypatch, log_entries):
    real = FORMATS[name].multiply
    monkeypatch.setattr(FORMATS[name], "multiply", lambda *given, **named: fault(*given, **named, real=real))
    config = NodeConfig(device="cpu", base_precision=setting_of(name))
    plan = plan_execution(
        config, spec_of(context=64), json.dumps(MODELS["Qwen3-0.6B"] | {"num_hidden_layers": 1})
    )
    assert not plan.is_quantized
    (warning,) = [entry for entry in log_entries if entry["log_level"] == "warning"]
    assert FORMATS[name].label in warning["event"]
    with pytest.raises(DeviceError, match=FORMATS[name].label):
        load(base, name)


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
@pytest.mark.parametrize(("device", "works"), [("cpu", True), ("meta", False)])
def test_a_library_that_may_exit_is_checked_in_another_process(device, works):
    assert (format_check._fault_in_subprocess("nf4", torch.device(device)) is None) == works


@pytest.mark.parametrize("has_autocast", [False, True])
def test_a_compiled_block_is_one_graph_and_saves_no_decoded_matrix(base, name, has_autocast):
    block = load(base, name).model.layers[0].mlp
    own, shape = {each.data_ptr() for each in block.parameters()}, block.up_proj.format.shape

    def run(call):
        inputs, saved = sample(5, shape[1], seed=0).requires_grad_(), []
        with (
            torch.autocast("cpu", torch.bfloat16, enabled=has_autocast),
            torch.autograd.graph.saved_tensors_hooks(
                lambda each: saved.append(each) or each, lambda each: each
            ),
        ):
            outputs = call(inputs)
        matrices = (each for each in saved if each.data_ptr() not in own and each.shape != (64, 64))
        assert all(each.numel() < math.prod(shape) for each in matrices)
        return outputs, torch.autograd.grad(outputs.square().sum(), inputs)[0]

    torch.compiler.reset()
    compiled = torch.compile(block, backend="aot_eager_decomp_partition", fullgraph=True)
    torch.testing.assert_close(run(compiled), run(block))


@pytest.mark.parametrize("options", [{}, {"stream_from": "disk", "fast_paths": True}])
def test_adapters_are_compared_on_the_bases_that_an_export_would_have(base, name, options, tmp_path):
    run, autocast = run_on(base), "bf16" if name == "nf4" else None
    trainer = run.trainer("cpu", rows=1, base_dtype=name, autocast=autocast, **options)
    weights = trainer.layout.views(0.1 * sample(trainer.layout.total, seed=0))
    losses = trainer.scorer.compare_bases(weights)
    original = (
        run.trainer("cpu", base_dtype=autocast or "fp32", autocast=autocast).scorer.losses(weights).mean
    )
    tolerance = 0.01 if FORMATS[name].rounds_inputs else 1e-6  # An export does not round its inputs.
    assert losses.rounded == pytest.approx(trainer.scorer.losses(weights).mean, abs=tolerance)
    assert 5 * abs(losses.original - original) < abs(losses.rounded - original)


def test_8_bits_train_like_the_exact_base_resident_or_streamed(base):
    run = run_on(base)
    exact, in_4_bits, resident, streamed = (
        gradient_of(run.trainer("cpu", rows=1, fast_paths=True, **plan))[1]
        for plan in (
            {},
            {"base_dtype": "nf4"},
            {"base_dtype": "int8"},
            {"base_dtype": "int8", "stream_from": "ram"},
        )
    )
    assert 0 < relative_error(resident, exact) < relative_error(in_4_bits, exact) / 3
    assert relative_error(streamed, resident) < 1e-5


def test_an_export_on_8_bits_has_the_decoded_weights(base, tmp_path):
    trainer = run_on(base).trainer("cpu", base_dtype="int8")
    about = ModelCard(run="8-bit", run_id="ab12", data="text", tokens=1)
    write_model(
        tmp_path, trainer.task, trainer.layout.views(trainer.read()), merged=True, card=about, rounded="int8"
    )
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, local_files_only=True)
    layer = trainer.task.model.model.layers[0].mlp.up_proj.base_layer
    assert torch.equal(
        exported.model.layers[0].mlp.up_proj.weight, layer.format.decode(layer.parts, torch.float32)
    )


def test_conv1d_layers_with_biases_are_held_in_8_bits(tmp_path):
    save_model(tmp_path)
    rounded, exact = (load(tmp_path, each) for each in ("int8", "fp32"))
    assert rounded.transformer.h[0].mlp.c_fc.weight.dtype == torch.int8
    assert 0 < relative_error(rounded(TOKENS).logits, exact(TOKENS).logits) < 0.02


def test_the_rotation_keeps_an_outlier_from_drowning_the_other_inputs():
    weight, inputs = sample(96, 200, seed=0), sample(8, 200, seed=1)
    weight[:, 3], inputs[:, 3] = 0, 100
    weight_format = EightBitFormat((96, 200))
    product = weight_format.infer(inputs, weight_format.encode(weight))
    scales = inputs.abs().amax(1, keepdim=True) / 127
    unrotated = ((inputs / scales).round() * scales) @ weight.T
    assert 2 * relative_error(product, inputs @ weight.T) < relative_error(unrotated, inputs @ weight.T)


@pytest.mark.parametrize(("settings", "dtype"), [({}, "int8"), ({"fast_paths": False}, "nf4")])
def test_without_fast_paths_8_bits_are_not_chosen(settings, dtype):
    config, machine = NodeConfig(device="cpu", **settings), card(12, fast_4bit=True, fast_8bit=True)
    assert (
        plan_execution(config, spec_of(), json.dumps(MODELS["Qwen3-8B"]), machine=machine).base_dtype == dtype
    )
