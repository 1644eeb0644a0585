"""A run that starts from peft adapters computes what peft computes."""

import shutil
from dataclasses import replace

import pytest
import torch
import transformers
import trio

from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base import spec_based_on, start_ref
from gossamer.node.base.base_source import BaseSource
from gossamer.node.base.inspection import inspect_model
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.spec.defaults import fine_tuning_run
from tests.devices.runs import make_run, relative_error
from tests.gossip.world import MemoryDisk
from tests.node.downloads.hub_mock import COMMIT, NAME, open_hub
from tests.training.models.altered_models import END, TOKENS, forget_end
from tests.training.tiny_models import edit_json


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("run"), change_model=forget_end)


def save_adapter(run, folder, **settings):
    """Save random adapters with peft, and return their logits."""
    import peft

    config = peft.LoraConfig(r=4, target_modules=["q_proj", "up_proj"], **settings)
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(run.base), config)
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.normal_(0, 0.2, generator=generator)
    model.save_pretrained(folder)
    return model(TOKENS).logits


def new_spec(source):
    info = trio.run(inspect_model, source)
    model = info.spec(lora=False, context=48)
    return fine_tuning_run("more", model=model, source="jsonl", parameters=1, accelerated=False), info


def check_start(run, source, expected):
    spec, info = new_spec(source)
    spec = trio.run(spec_based_on, spec, info.adapter_folder)
    trainer = replace(run, spec=spec).trainer("cpu")
    base = BaseSource(
        path=info.adapter_folder, store=BlobStore(MemoryDisk(), quota_bytes=1 << 20), providers=None
    )
    values = trio.run(base.start, start_ref(spec, trainer.layout.total), trainer.layout, spec)
    assert all(view.any() for name, view in trainer.layout.views(values).items() if "lora_A" in name)
    trainer.write(values)
    assert relative_error(trainer.task.model(TOKENS), expected) < 1e-4
    return spec


def test_scaling_layers_and_tokens_carry_over(run, tmp_path):
    expected = save_adapter(
        run, tmp_path, use_rslora=True, layers_to_transform=[1], trainable_token_indices=[65, 64]
    )
    assert check_start(run, tmp_path, expected).model.lora.train_tokens == ("a", "b", "<|im_end|>")


def test_adapters_on_the_hub(run, tmp_path, monkeypatch):
    expected = save_adapter(run, tmp_path / "adapter")
    with open_hub(tmp_path / "adapter", tmp_path / "cache", monkeypatch):
        check_start(run, NAME, expected)


def test_base_on_the_hub(run, tmp_path, monkeypatch):
    expected = save_adapter(run, tmp_path / "adapter")
    edit_json(tmp_path / "adapter" / "adapter_config.json", base_model_name_or_path=NAME)
    with open_hub(run.base, tmp_path / "cache", monkeypatch):
        model = check_start(run, tmp_path / "adapter", expected).model
    assert (model.name, model.revision) == (NAME, COMMIT)


def test_template_of_the_adapters_replaces_the_bases(run, tmp_path):
    save_adapter(run, tmp_path)
    shutil.copy(run.base / "tokenizer.json", tmp_path)
    (tmp_path / "chat_template.jinja").write_text("mine")
    assert new_spec(tmp_path)[1].pretrained.extra_files["chat_template.jinja"] == "mine"


def test_adapters_are_never_left_out_silently(run, tmp_path):
    save_adapter(run, tmp_path)
    with pytest.raises(PretrainedError, match="their folder was not given"):
        trio.run(spec_based_on, new_spec(tmp_path)[0], run.base)
    with pytest.raises(PretrainedError, match="does not match the adapters"):
        trio.run(spec_based_on, run.spec, tmp_path)


@pytest.mark.parametrize(
    ("change", "advice"),
    [
        ({"use_dora": True}, "merge_and_unload"),
        ({"init_lora_weights": "pissa"}, "merge_and_unload"),
        ({"peft_type": "IA3"}, "merge_and_unload"),
        ({"r": 8}, "merge_and_unload"),
        ({"r": [4]}, "merge_and_unload"),
        ({"trainable_token_indices": [9999]}, "merge_and_unload"),
        ({"base_model_name_or_path": "/moved"}, "set base_model_name_or_path"),
    ],
)
def test_other_adapters_are_refused_with_advice(run, tmp_path, change, advice):
    save_adapter(run, tmp_path)
    edit_json(tmp_path / "adapter_config.json", **change)
    with pytest.raises(PretrainedError) as refused:
        new_spec(tmp_path)
    assert advice in refused.value.fix


def test_many_trained_tokens_become_rows(run, tmp_path):
    rows = list(range(1, 200, 2))
    expected = save_adapter(run, tmp_path, trainable_token_indices=[*rows, END])
    lora = check_start(run, tmp_path, expected).lora
    assert (list(lora.row_ids), lora.train_tokens) == (rows, ("<|im_end|>",))
