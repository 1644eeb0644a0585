"""Cached decoding gives the logits of a full forward pass, and does not interfere with training."""

import numpy as np
import pytest
import torch
import transformers

from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.inner.model_changes import ModelChanges
from gossamer.training.models.adapters import lora
from gossamer.training.models.forward.packed_inputs import take_packed_inputs
from gossamer.training.spec.models import LoraSpec
from tests.training.chat.generating import logits_after
from tests.training.tiny_models import CONFIGS

SMALL = {"vocab_size": 64, "hidden_size": 16, "num_hidden_layers": 2, "initializer_range": 0.3}
ATTENTION = {**SMALL, "num_attention_heads": 2, "num_key_value_heads": 2, "intermediate_size": 32}
CACHES = {
    **CONFIGS,
    "sliding window": lambda: transformers.MistralConfig(**ATTENTION, sliding_window=4),
    "recurrent": lambda: transformers.MambaConfig(**SMALL),
    "long rope": lambda: transformers.Phi3Config(
        **ATTENTION,
        pad_token_id=0,
        max_position_embeddings=64,
        original_max_position_embeddings=8,
        rope_parameters={"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [4.0] * 4},
    ),
    "none": lambda: transformers.OpenAIGPTConfig(vocab_size=64, n_embd=16, n_layer=1, n_head=2),
}
TOKENS = list(range(3, 17))


def build(kind):
    torch.manual_seed(0)
    return transformers.AutoModelForCausalLM.from_config(CACHES[kind]()).eval()


def uncached(model, tokens):
    with torch.no_grad():
        return model(input_ids=torch.tensor([tokens]), use_cache=False).logits[0, -1]


@pytest.mark.parametrize("kind", CACHES)
def test_logits_match_a_full_pass_as_the_conversation_grows_and_changes(kind):
    model = build(kind)
    decoder = Decoder(model)
    growing = [TOKENS[:length] for length in range(5, 12)]
    for tokens in [*growing, TOKENS, TOKENS, [*TOKENS[:9], 40, 41], TOKENS[:3], [50], TOKENS[4:]]:
        torch.testing.assert_close(
            logits_after(decoder, tokens), uncached(model, tokens), atol=1e-4, rtol=1e-4
        )


@pytest.mark.parametrize("kind", CACHES)
def test_a_batch_has_the_logits_of_its_sequences_while_some_of_them_end(kind):
    model = build(kind)
    decoder, rows = Decoder(model), np.array([TOKENS, TOKENS[::-1], [20 + each for each in TOKENS]])
    for end in range(3, 11):
        expected = torch.stack([uncached(model, row[:end].tolist()) for row in rows])
        torch.testing.assert_close(decoder.next_logits(rows[:, :end]), expected, atol=1e-4, rtol=1e-4)
        if end == 4 and decoder.keep([0, 2]):
            rows = rows[[0, 2]]
    assert (len(rows) == 2) == (kind in ("gpt2", "llama", "long rope"))


def test_only_new_tokens_are_computed():
    model, lengths = build("llama"), []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, args: lengths.append(args[0].shape[1]))
    decoder = Decoder(model)
    for tokens in (TOKENS[:5], TOKENS[:6], TOKENS[:10], [*TOKENS[:8], 40, 41]):
        logits_after(decoder, tokens)
    assert lengths == [5, 1, 4, 2]


def test_an_interrupted_pass_leaves_no_partial_cache():
    def interrupt(*_):
        raise KeyboardInterrupt

    model = build("llama")
    decoder = Decoder(model)
    logits_after(decoder, TOKENS[:5])
    with model.model.layers[1].register_forward_pre_hook(interrupt), pytest.raises(KeyboardInterrupt):
        logits_after(decoder, TOKENS[:6])
    torch.testing.assert_close(logits_after(decoder, TOKENS[:6]), uncached(model, TOKENS[:6]))


@pytest.mark.parametrize(("kind", "adapters"), [("gpt2", False), ("llama", True)])
def test_copy_keeps_its_weights_while_the_model_trains(kind, adapters):
    model = build(kind)
    if adapters:
        lora.add_adapters(model, LoraSpec(), seed=0)
    take_packed_inputs(model)
    ModelChanges(model, stored_layers=0).apply()
    trained = {name: tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    weights = {name: torch.randn_like(tensor) / 10 for name, tensor in trained.items()}
    inputs = torch.tensor([TOKENS])
    before, expected = model(inputs), torch.func.functional_call(model, weights, (inputs,))[0, -1]

    copy = with_weights(model, weights)
    torch.testing.assert_close(model(inputs), before, atol=0, rtol=0)
    for tensor in trained.values():
        tensor.data.add_(1)
    torch.testing.assert_close(logits_after(Decoder(copy), TOKENS), expected)
    shared = {*map(id, copy.parameters())} & {*map(id, model.parameters())}
    assert shared == {id(tensor) for tensor in model.parameters() if not tensor.requires_grad}
