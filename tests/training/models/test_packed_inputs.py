"""Packed documents do not attend to each other, in any supported architecture."""

from __future__ import annotations

import pytest
import torch
import transformers

from gossamer.training.models.packed_inputs import PackedInputs, take_packed_inputs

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


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", CONFIGS)
def test_packed_documents_are_isolated(kind: str, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **CONFIGS[kind])
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype).eval()
    for parameter in model.parameters():
        parameter.data.mul_(3)  # With fresh weights, tokens barely affect each other.
    take_packed_inputs(model)
    first, second = torch.arange(10, 16), torch.arange(40, 50)
    positions = torch.cat([torch.arange(6), torch.arange(10)])
    packed = PackedInputs(torch.cat([first, second])[None], positions[None])
    exact = {"atol": 1e-4, "rtol": 1e-4} if dtype == torch.float32 else {"atol": 0.1, "rtol": 0.1}
    with torch.no_grad():
        alone = torch.cat([model(first[None])[0], model(second[None])[0]])
        torch.testing.assert_close(model(packed)[0], alone, **exact)
        places = torch.tensor([2, 7, 15])
        torch.testing.assert_close(model(packed._replace(logit_indices=places)), alone[places], **exact)
