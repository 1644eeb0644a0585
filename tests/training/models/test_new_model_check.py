"""A config that cannot learn is refused with the key that is to blame."""

import json

import pytest
import torch
import transformers

from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.forward.packed_inputs import take_packed_inputs
from gossamer.training.models.new_model_check import check_new_model
from gossamer.training.models.untrained import untrained_config

SIZES = {
    "hidden_size": 32,
    "num_attention_heads": 4,
    "num_hidden_layers": 2,
    "intermediate_size": 8,
    "vocab_size": 64,
}


def config(model_type="llama", **changes):
    return untrained_config(json.dumps({"model_type": model_type} | SIZES | changes))


@pytest.mark.parametrize(
    ("changes", "blamed"),
    [
        ({"num_key_value_heads": 3}, "multiple of num_key_value_heads"),
        ({"num_attention_heads": 5}, "multiple of num_attention_heads"),
        ({"head_dim": 7}, "head_dim"),
        ({"hidden_size": "32"}, "hidden_size must"),
        ({"num_hidden_layers": 0}, "num_hidden_layers must"),
        ({"hidden_act": "sliu"}, "hidden_act"),
        ({"rms_norm_eps": "1e-5"}, "rms_norm_eps"),
        ({"rms_norm_eps": -1.0}, "not finite.*rms_norm_eps"),
        ({"initializer_range": 0.0}, "initializer_range"),
        ({"model_type": "qwen3", "layer_types": ["full_attention"]}, "layer_types"),
        ({"model_type": "bert"}, "is_decoder must be true"),
    ],
)
def test_a_refusal_names_the_key(changes, blamed):
    with pytest.raises(PretrainedError, match=blamed) as refusal:
        check_new_model(config(**changes))
    assert "config.json" in refusal.value.fixes[0]


@pytest.mark.parametrize("family", ["llama", "gpt2", "gpt_neox", "gemma3_text", "mamba", "bert"])
def test_a_causal_model_passes_without_using_random_numbers(family):
    state = torch.get_rng_state()
    check_new_model(config(family, is_decoder=True))
    assert torch.equal(state, torch.get_rng_state())


def test_weights_that_start_at_zero_hide_nothing(monkeypatch):
    initialize = transformers.BertLMHeadModel.initialize_weights

    def with_zero_outputs(model):
        initialize(model)
        for layer in model.bert.encoder.layer:
            layer.attention.output.dense.weight.data.zero_()

    monkeypatch.setattr(transformers.BertLMHeadModel, "initialize_weights", with_zero_outputs)
    with pytest.raises(PretrainedError, match="is_decoder"):
        check_new_model(config("bert"))


def test_the_trainer_refuses_an_existing_model_that_is_not_causal():
    take_packed_inputs(huggingface.build(config("bert", is_decoder=True), torch.device("cpu")).eval())
    with pytest.raises(PretrainedError, match="is_decoder must be true"):
        take_packed_inputs(huggingface.build(config("bert"), torch.device("cpu")).eval())
