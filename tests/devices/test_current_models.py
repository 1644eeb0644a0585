"""A GPU holds neither lookup tables nor towers, and runs a model with recurrent layers in one pass."""

import pytest

from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.models.definition import host_tables, towers
from tests.devices.runs import LORA, of_family, relative_error
from tests.training.chat.generating import logits_after

STREAMED = {"stream_from": "ram", "checkpoint_activations": True}


@pytest.mark.parametrize(
    ("name", "plan"),
    [
        ("Gemma 4", {}),
        ("Gemma 4", {"base_dtype": "nf4"}),
        ("Qwen3.5", STREAMED),
        ("Gemma 3", {}),
        ("Mistral 3", {}),
    ],
)
def test_spared_weights_do_not_change_a_step_or_an_answer(
    accelerator, lora_run, tmp_path, monkeypatch, name, plan
):
    monkeypatch.setattr(host_tables, "VALUES_MIN", 1)
    run = of_family(lora_run, name, tmp_path, LORA + '\ntrain_tokens = ["a"]')
    dtype = plan.get("base_dtype", "fp32")
    expected, trainer = (
        run.trainer("cpu", base_dtype=dtype, fast_paths=False),
        run.trainer(accelerator, **plan),
    )
    expected.task.model.forward.packs, model = False, trainer.task.model
    tables = [each.weight for each in model.modules() if isinstance(each, host_tables.HostEmbedding)]
    assert tables or name in ("Gemma 3", "Mistral 3")
    frozen = [each for each in towers.unused_parameters(model) if not each.requires_grad]
    assert max(each.untyped_storage().nbytes() for each in [*tables, *frozen]) <= 4
    tolerance = 1e-3 if dtype == "fp32" else 0.3
    logits = (
        logits_after(Decoder(with_weights(each.task.model, {})), [7, 8, 9]) for each in (trainer, expected)
    )
    assert relative_error(*logits) < tolerance
    assert trainer.run_slice(1).loss == pytest.approx(expected.run_slice(1).loss, rel=tolerance)
    assert relative_error(trainer._gradient.cpu(), expected._gradient) < tolerance
    assert model.forward.packs
    assert hasattr(model.get_decoder().norm, "plain_forward"), "it is fused"
