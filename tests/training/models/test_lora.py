"""LoRA adapters: target layers, initialization and parameter counts."""

from pathlib import Path
from typing import Any

import pytest
import torch
from blake3 import blake3
from msgspec import UNSET

from gossamer.training.layout import ParameterLayout
from gossamer.training.models.adapters.lora import adapter_config, add_adapters, mergers
from gossamer.training.models.huggingface import inspect_config
from gossamer.training.models.pretrained import Pretrained, PretrainedError
from gossamer.training.spec.models import LoraSpec
from tests.training.families import FAMILIES
from tests.training.tiny_models import CONFIGS, CONTEXT, save_model

TOKENS = torch.arange(2 * CONTEXT).view(2, CONTEXT)


def adapted(directory: Path, lora: LoraSpec, *, seed: int = 0, freeze_towers: bool = False) -> Any:
    model = Pretrained.read(directory).build_model()
    add_adapters(model, lora, seed=seed, freeze_towers=freeze_towers)
    return model


def trained(model: Any) -> dict[str, torch.Tensor]:
    return {name: each for name, each in model.named_parameters() if each.requires_grad}


@pytest.mark.parametrize("kind", CONFIGS)
@pytest.mark.parametrize("freeze_a", [False, True])
def test_new_adapters_do_not_change_the_output(tmp_path: Path, kind: str, freeze_a: bool) -> None:
    theirs = save_model(tmp_path, kind)
    lora = LoraSpec(rank=4, freeze_a=freeze_a)
    torch.manual_seed(0)
    model = adapted(tmp_path, lora)
    model.load_state_dict(_below_adapters(theirs.state_dict(), model), strict=False)
    with torch.no_grad():
        assert torch.equal(model(TOKENS), theirs(TOKENS).logits)
    parts = {"lora_B"} if freeze_a else {"lora_A", "lora_B"}
    assert {name.split(".")[-3] for name in trained(model)} == parts
    config = Pretrained.read(tmp_path).config
    assert inspect_config(config, CONTEXT).trained(lora) == sum(
        each.numel() for each in trained(model).values()
    )
    assert inspect_config(config, CONTEXT).trained(UNSET) == theirs.num_parameters()


def _below_adapters(state: dict[str, torch.Tensor], model: Any) -> dict[str, torch.Tensor]:
    names = {name.replace(".base_layer", ""): name for name in model.state_dict()}
    return {names[name]: tensor for name, tensor in state.items()}


def test_adapter_initialization_is_deterministic(tmp_path: Path) -> None:
    save_model(tmp_path)
    first = trained(adapted(tmp_path, LoraSpec(rank=4)))
    torch.manual_seed(9)
    again, other = (trained(adapted(tmp_path, LoraSpec(rank=4), seed=seed)) for seed in (0, 1))
    assert all(torch.equal(first[name], again[name]) for name in first)
    a = "transformer.h.0.attn.c_attn.lora_A.default.weight"
    assert not torch.equal(first[a], other[a])
    assert first[a].abs().max() <= 1 / 4
    assert first[a].std().item() == pytest.approx(1 / (4 * 3**0.5), rel=0.2)
    # This must hold on every CPU and in every version, or members of a run would diverge.
    bits = blake3(first[a].detach().numpy().tobytes()).hexdigest()
    assert bits[:16] == "f6e16009a1571656"


def test_target_modules_selects_the_layers(tmp_path: Path) -> None:
    save_model(tmp_path, "llama")
    model = adapted(tmp_path, LoraSpec(rank=4, target_modules="q_proj,v_proj"))
    assert {name.split(".")[-4] for name in trained(model)} == {"q_proj", "v_proj"}
    with pytest.raises(PretrainedError, match="called c_attn") as caught:
        adapted(tmp_path, LoraSpec(target_modules="q_proj,c_attn"))
    assert "k_proj, o_proj, q_proj" in str(caught.value.why)


def test_targets_match_the_end_of_a_path(tmp_path: Path) -> None:
    save_model(tmp_path, "llama")
    lora = LoraSpec(target_modules="layers.1.mlp.up_proj,self_attn.q_proj")
    assert adapter_config(adapted(tmp_path, lora), lora).target_modules == {
        "model.layers.0.self_attn.q_proj",
        "model.layers.1.self_attn.q_proj",
        "model.layers.1.mlp.up_proj",
    }
    with pytest.raises(PretrainedError, match="called proj"):
        adapted(tmp_path, LoraSpec(target_modules="proj"))


def test_routed_experts_cannot_be_targets(tmp_path: Path) -> None:
    FAMILIES["Qwen3 MoE"].save(tmp_path)
    with pytest.raises(PretrainedError, match="called down_proj") as caught:
        adapted(tmp_path, LoraSpec(target_modules="q_proj,down_proj"))
    assert "routed experts" in caught.value.why


def test_existing_gemma_3_runs_keep_their_layout(tmp_path: Path) -> None:
    FAMILIES["Gemma 3"].save(tmp_path)
    layout = ParameterLayout.of(adapted(tmp_path, LoraSpec()), 1)
    assert layout.digest.hex()[:16] == "84bc7d8130e9aa67", "members on earlier releases use this layout"
    decoder = trained(adapted(tmp_path, LoraSpec(), freeze_towers=True))
    assert decoder.keys() == {span.name for span in layout.spans if "vision_tower" not in span.name}
    assert len(decoder) < len(layout.spans)


def test_adapter_on_a_4_bit_conv1d_is_merged_transposed(tmp_path: Path) -> None:
    """In 4 bits, transformers replaces GPT-2's Conv1D by a subclass of Linear that records the original class."""
    save_model(tmp_path)
    model = Pretrained.read(tmp_path).build_model()
    attention = model.transformer.h[0].attn
    original, attention.c_attn = attention.c_attn, torch.nn.Linear(16, 48)
    attention.c_attn.source_cls = type(original)
    add_adapters(model, LoraSpec(target_modules="h.0.attn.c_attn"), seed=0)
    attention.c_attn.lora_B["default"].weight.data.fill_(0.5)
    [(_, merge)] = mergers(model, {})
    inputs = torch.randn(3, 16)
    added = attention.c_attn(inputs) - attention.c_attn.base_layer(inputs)
    torch.testing.assert_close(inputs @ merge(torch.zeros_like(original.weight)), added, atol=1e-5, rtol=1e-4)
