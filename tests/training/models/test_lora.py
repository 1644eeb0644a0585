"""LoRA adapters: target layers, initialization and parameter counts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from blake3 import blake3
from msgspec import UNSET

from gossamer.training.models.huggingface import inspect_config
from gossamer.training.models.lora import add_adapters
from gossamer.training.models.pretrained import Pretrained, PretrainedError
from gossamer.training.spec.models import LoraSpec
from tests.training.tiny_models import CONFIGS, CONTEXT, save_model

TOKENS = torch.arange(2 * CONTEXT).view(2, CONTEXT)


def adapted(directory: Path, lora: LoraSpec, *, seed: int = 0) -> Any:
    model = Pretrained.read(directory).build_model()
    add_adapters(model, lora, seed=seed)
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
