"""4-bit layers and checkpoints, compared with transformers and bitsandbytes."""

import json
import random
import sys

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from gossamer.training.models.definition.pretrained_config import (
    PretrainedError,
    canonical_config,
)
from gossamer.training.models.formats.checkpoint import Checkpoint
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.formats.table import stored_format
from gossamer.training.models.huggingface import inspect_config
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import FrozenBase, load_frozen
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from tests.devices.runs import relative_error
from tests.training.streamed_runs import KINDS, gradient_of, quantize, run_on
from tests.training.tiny_models import save_model

QLORA = {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
KEY = "model.layers.0.mlp.up_proj.weight"
STATE = f"{KEY}.quant_state.bitsandbytes__nf4"
TOKENS = torch.arange(10, 26)[None]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    KINDS["dense"].save(folder)
    return folder


@pytest.fixture(scope="module")
def quantized(base, tmp_path_factory):
    folder = tmp_path_factory.mktemp("quantized") / "base"
    quantize(base, folder, **QLORA)
    return folder


def load(folder):
    pretrained, cpu = Pretrained.read(folder), torch.device("cpu")
    return load_frozen(pretrained.config, pretrained.weights_in(folder), FrozenBase("nf4"), cpu)


def logits_and_gradient(model):
    embedded = model.get_input_embeddings()(TOKENS).detach().requires_grad_()
    logits = model(inputs_embeds=embedded).logits.float()
    return logits, torch.autograd.grad(logits.square().sum(), embedded)[0].float()


@pytest.mark.parametrize(
    "options",
    [
        QLORA,
        {"bnb_4bit_quant_type": "fp4"},
        QLORA | {"bnb_4bit_quant_storage": torch.bfloat16, "llm_int8_skip_modules": ["lm_head", "up_proj"]},
    ],
)
def test_a_quantized_checkpoint_computes_what_bitsandbytes_does(base, tmp_path, options):
    theirs = quantize(base, tmp_path, bnb_4bit_compute_dtype=torch.bfloat16, **options)
    ours = load(tmp_path)
    assert stored_format(Pretrained.read(tmp_path).config).dtype == "nf4"
    names = [
        {
            name
            for name, layer in model.named_modules()
            if type(layer).__name__ in ("FrozenLinear", "Linear4bit")
        }
        for model in (ours, theirs)
    ]
    assert names[0] == names[1] != set()
    for actual, expected in zip(logits_and_gradient(ours), logits_and_gradient(theirs), strict=True):
        assert relative_error(actual, expected) < 0.02


def test_quantizing_while_loading_gives_the_same_model(base, quantized):
    torch.testing.assert_close(load(base).state_dict(), load(quantized).state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("options", [QLORA, {"bnb_4bit_quant_type": "fp4"}])
def test_the_fused_product_equals_that_of_training(base, tmp_path, options):
    quantize(base, tmp_path, **options)
    layer = load(tmp_path).get_submodule(KEY.removesuffix(".weight"))
    inputs = torch.randn(6, layer.in_features, generator=torch.Generator().manual_seed(0))
    fused = layer.format.multiply_fused(inputs, layer.parts)
    assert relative_error(fused, layer(inputs)) < 1e-5


def test_the_first_rows_can_be_read_alone(quantized):
    tensor = Checkpoint([quantized / "model.safetensors"]).tensors[KEY]
    for rows in (1, 3, 32, 40):
        assert torch.equal(tensor[:rows], tensor[...][:rows])


def test_conv1d_layers_are_quantized_while_loading_but_refused_in_a_checkpoint(tmp_path):
    save_model(tmp_path / "base")
    theirs, ours = quantize(tmp_path / "base", tmp_path / "quantized", **QLORA), load(tmp_path / "base")
    assert isinstance(ours.transformer.h[0].mlp.c_fc, FrozenLinear)
    assert torch.equal(
        ours.transformer.h[0].mlp.c_fc.weight, theirs.transformer.h[0].mlp.c_fc.weight.flatten()
    )
    with pytest.raises(PretrainedError, match="checkpoints of GPT2LMHeadModel in 4 bits"):
        inspect_config((tmp_path / "quantized" / "config.json").read_text(), 16)


def test_a_missing_bitsandbytes_is_reported_from_the_config_alone(quantized, monkeypatch):
    monkeypatch.setitem(sys.modules, "bitsandbytes.functional", None)
    with pytest.raises(PretrainedError, match="needs bitsandbytes"):
        inspect_config((quantized / "config.json").read_text(), 16)


def test_a_quantized_checkpoint_is_streamed_and_merged(quantized, tmp_path):
    run, formats = run_on(quantized), {"rows": 1, "base_dtype": "nf4", "autocast": "bf16"}
    trainer = run.trainer("cpu", stream_from="disk", **formats)
    assert torch.equal(gradient_of(trainer)[1], gradient_of(run.trainer("cpu", **formats))[1])

    trainer.write(
        0.4 * trainer.read()
    )  # Larger random adapters amplify the rounding of bf16 to several percent.
    card = ModelCard(run="4-bit", run_id="ab12", data="text", tokens=1)
    write_model(tmp_path, trainer.task, trainer.layout.views(trainer.read()), merged=True, card=card)
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, local_files_only=True)
    assert {each.dtype for each in merged.parameters()} == {torch.bfloat16}
    logits = merged(TOKENS).logits.float()
    assert relative_error(logits, trainer.task.model(TOKENS).float()) < 0.05
    assert relative_error(logits, load(quantized)(TOKENS).logits.float()) > 0.2


def with_state(tensors, **changes):
    state = json.loads(tensors[STATE].numpy().tobytes()) | changes
    return tensors | {STATE: torch.tensor(list(json.dumps(state).encode()), dtype=torch.uint8)}


@pytest.mark.parametrize(
    "damage",
    [
        lambda tensors: tensors | {KEY: tensors[KEY][:-1]},
        lambda tensors: tensors | {f"{KEY}.absmax": tensors[f"{KEY}.absmax"][:-1]},
        lambda tensors: tensors | {f"{KEY}.nested_absmax": tensors[f"{KEY}.nested_absmax"].half()},
        lambda tensors: {key: each for key, each in tensors.items() if key != KEY},
        lambda tensors: tensors | {STATE: torch.zeros(4)},
        lambda tensors: with_state(tensors, shape=[-32, -32]),
        lambda tensors: with_state(tensors, blocksize=0),
        lambda tensors: with_state(tensors, quant_type="int4"),
    ],
)
def test_tensors_that_do_not_match_their_format_are_refused(quantized, tmp_path, damage):
    save_file(damage(load_file(quantized / "model.safetensors")), tmp_path / "file")
    with pytest.raises(PretrainedError, match=f"4-bit tensor {KEY} is invalid"):
        Checkpoint([tmp_path / "file"])


def test_a_mutated_format_is_read_or_refused(quantized, tmp_path):
    tensors = {key: each for key, each in load_file(quantized / "model.safetensors").items() if KEY in key}
    rng, refused = random.Random(0), 0
    for _ in range(200):
        state = tensors[STATE].clone()
        state[rng.randrange(len(state))] = rng.choice(b'0123456789-e.,"[]{}\xff')
        save_file(tensors | {STATE: state}, tmp_path / "file")
        try:
            assert Checkpoint([tmp_path / "file"]).tensors[KEY][...].shape == (32, 32)
        except PretrainedError:
            refused += 1
    assert 0 < refused < 200


@pytest.mark.parametrize(
    "quantization",
    [{"quant_method": "bitsandbytes", "load_in_8bit": True}, {"quant_method": "gptq", "bits": 4}],
)
def test_the_refusal_of_another_quantization_names_the_supported_ones(quantization):
    with pytest.raises(PretrainedError, match="is quantised") as refused:
        canonical_config(json.dumps({"model_type": "llama", "quantization_config": quantization}), "")
    assert "4-bit bitsandbytes, mxfp4 and FP8" in refused.value.why
