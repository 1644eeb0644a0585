"""Packed documents do not attend to each other, in any supported architecture."""

from typing import Any

import pytest
import torch
import transformers

from gossamer.training.models.forward import packed_inputs
from gossamer.training.models.forward.packed_inputs import (
    PackedInputs,
    packs_documents,
    probe_packing,
    take_packed_inputs,
)

SIZES = {"vocab_size": 60, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
OTHER_NAMES = {"vocab_size": 60, "d_model": 16, "num_layers": 2, "attention_heads": 2, "ffn_dim": 32}
CONFIGS = {
    "gpt2": {"vocab_size": 60, "n_embd": 16, "n_layer": 2, "n_head": 2},
    "llama": SIZES | {"intermediate_size": 32},
    "opt": SIZES | {"ffn_dim": 32, "word_embed_proj_dim": 16},
    "falcon": SIZES,
    "xglm": OTHER_NAMES,
    "biogpt": SIZES | {"intermediate_size": 32},
}
LEAKING = {
    "bloom": {"vocab_size": 60, "hidden_size": 16, "n_layer": 2, "n_head": 2},
    "mpt": {"vocab_size": 60, "d_model": 16, "n_layers": 2, "n_heads": 2},
    "lfm2": SIZES | {"intermediate_size": 32, "num_key_value_heads": 1, "full_attn_idxs": [1]},
    "gpt_oss": SIZES | {"intermediate_size": 16, "num_key_value_heads": 1, "num_local_experts": 4},
}


def model_of(kind: str, dtype: torch.dtype = torch.float32) -> Any:
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **(CONFIGS | LEAKING)[kind])
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype).eval()
    for parameter in model.parameters():
        parameter.data.mul_(3)  # With fresh weights, tokens barely affect each other.
    take_packed_inputs(model)
    return model


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", CONFIGS | LEAKING)
def test_packed_documents_are_isolated(kind: str, dtype: torch.dtype) -> None:
    model = model_of(kind, dtype)
    assert packs_documents(model) == (kind in CONFIGS) or kind == "gpt_oss"  # It packs in transformers 5.27.
    assert all(parameter.grad is None for parameter in model.parameters())
    first, second = torch.arange(10, 16), torch.arange(40, 50)
    positions = torch.cat([torch.arange(6), torch.arange(10)])
    packed = PackedInputs(torch.cat([first, second])[None], positions[None])
    exact = {"atol": 1e-4, "rtol": 1e-4} if dtype == torch.float32 else {"atol": 0.1, "rtol": 0.1}
    with torch.no_grad():
        alone = torch.cat([model(first[None])[0], model(second[None])[0]])
        torch.testing.assert_close(model(packed)[0], alone, **exact)
        places = torch.tensor([2, 7, 15])
        torch.testing.assert_close(model(packed._replace(logit_indices=places)), alone[places], **exact)


def test_probe_finds_a_mask_that_ignores_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    mask = packed_inputs._document_mask
    monkeypatch.setattr(packed_inputs, "_document_mask", lambda positions, dtype: mask(positions + 1, dtype))
    assert not packs_documents(model_of("opt"))


def test_probe_does_not_trust_a_model_that_overflows() -> None:
    model = model_of("llama")
    weight = model.model.norm.weight
    before, weight.data = weight.data, torch.full_like(weight, torch.inf)
    probe_packing(model)
    assert not packs_documents(model)
    weight.data = before
    probe_packing(model)
    assert packs_documents(model)


@pytest.mark.parametrize("seed", range(5))
def test_separate_documents_give_the_gradients_of_packed_ones(seed: int) -> None:
    packing, separating = model_of("llama"), model_of("llama")
    separating.forward.packs = False
    torch.manual_seed(seed)
    starts = torch.where(torch.rand(3, 40) < 0.15, torch.arange(40), 0).cummax(1).values
    wanted = (torch.rand(120) < 0.2).nonzero()[:, 0]
    inputs = PackedInputs(torch.randint(60, (3, 40)), torch.arange(40) - starts, wanted if seed else None)
    processed = []
    separating.get_input_embeddings().register_forward_pre_hook(
        lambda _, args: processed.append(args[0].numel())
    )
    logits = [model(inputs) for model in (packing, separating)]
    torch.testing.assert_close(*logits, atol=1e-4, rtol=1e-4)
    for each in logits:
        each.square().mean().backward()
    for ours, theirs in zip(separating.parameters(), packing.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad, atol=1e-4, rtol=1e-3)
    assert sum(processed) <= 120 * 4 / 3, "padding is bounded"


def test_keyword_calls_reach_transformers() -> None:
    model, prompt = model_of("llama"), torch.arange(10, 16)[None]
    generated = model.generate(prompt, max_new_tokens=2, min_new_tokens=2, do_sample=False)
    assert generated.shape == (1, 8)
    assert torch.equal(model(input_ids=prompt).logits, model(prompt))


def test_recurrent_layers_separate_unequal_documents_within_one_pass() -> None:
    model, passes = model_of("lfm2"), []
    documents = [torch.arange(length) for length in (2, 30, 3, 1, 4)]
    alone = torch.cat([model(document[None] + 9)[0] for document in documents])
    model.get_input_embeddings().register_forward_pre_hook(lambda _, args: passes.append(args[0].shape))
    positions = torch.cat(documents)[None]
    torch.testing.assert_close(model(PackedInputs(positions + 9, positions))[0], alone, atol=1e-4, rtol=1e-4)
    assert passes == [positions.shape]
