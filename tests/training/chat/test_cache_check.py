"""A cached pass is told its positions, and a cache that disagrees with a plain pass is not used."""

import numpy as np
import pytest
import torch
import transformers

from gossamer.training.chat import decoding
from gossamer.training.chat.decoding import Decoder

SIZES = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.3}
BAMBA = {"attn_layer_indices": [1], "mamba_n_heads": 8, "mamba_d_state": 8, "mamba_chunk_size": 16}


@pytest.fixture(autouse=True)
def verdicts(monkeypatch):
    monkeypatch.setattr(decoding, "_cache_verdicts", verdicts := {})
    return verdicts


def model_of(kind, **fields):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **SIZES, **fields)
    return transformers.AutoModelForCausalLM.from_config(config).eval()


def assert_like_plain_passes(model, rows):
    decoder, tokens = Decoder(model), np.random.default_rng(0).integers(64, size=(rows, 12))
    for length in range(8, 13):
        plain = Decoder(model).next_logits(tokens[:, :length])
        torch.testing.assert_close(decoder.next_logits(tokens[:, :length]), plain, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("rows", [1, 3])
def test_a_model_that_does_not_count_positions_keeps_its_cache(verdicts, rows):
    assert_like_plain_passes(model_of("bamba", **BAMBA), rows)
    assert list(verdicts.values()) == [True]


def test_a_cache_that_is_wrong_only_in_a_batch_is_dropped_there(verdicts, log_entries):
    def forget_the_place(_, args, kwargs):
        if len(kwargs["input_ids"]) > 1 and "position_ids" in kwargs:
            kwargs["position_ids"] *= 0

    (model := model_of("llama")).register_forward_pre_hook(forget_the_place, with_kwargs=True)
    assert_like_plain_passes(model, 1)
    assert_like_plain_passes(model, 3)
    assert list(verdicts.values()) == [True, False]
    assert sum("cache" in each["event"] for each in log_entries) == 1
